"""The live display of ``kvpoll up``: every process, the states of its requests, and its faults."""

from __future__ import annotations

import argparse
import io
import re
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, nullcontext
from pathlib import Path
from typing import Any, Final

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.table import Table
from rich.text import Text

from kvpoll.commands import run
from kvpoll.commands.options import open_to_write
from kvpoll.commands.real import staged
from kvpoll.commands.screen import Screen
from kvpoll.harness.cluster.launcher import Launcher, Member
from kvpoll.harness.cluster_metrics import ClusterMetrics
from kvpoll.harness.supervised import Supervised
from kvpoll.moved import forward
from kvpoll.sim.campaigns.plan import Prepared
from kvpoll.sim.outcomes.results import as_object, by_count
from kvpoll.sim.outcomes.symptoms import symptom
from kvpoll.spec.invariants import PAUSE
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.trace import FaultBegan, FaultEnded, NodeStopped
from kvpoll.spec.vocabulary import POLL_NUMBERS

REFRESH_S, LINE_S = 0.25, 3.0
"""Seconds between redraws of the table and, without a terminal, between summary lines."""

ZERO: Final = "\u00b7" if (sys.stdout.encoding or "utf").lower().startswith("utf") else "."
"""Stands for a count of zero."""

STATES: Final = {"up": "green", "starting": "yellow", "stopped": "yellow", "down": "bold red"}
POLLS: Final = sorted(POLL_NUMBERS, key=lambda poll: POLL_NUMBERS[poll] or len(POLL_NUMBERS))
COLUMNS: Final = (
    "\nprocess", "\npid", "\nepoch", "\nstate", "poll 1\nboot", "2\nwait", "3\nmove", "4\nok",
    "0\nfail", "\nMB", "pages\nfree", "\nheld", "quaran-\ntined",
)  # fmt: skip
"""The table's headings. MB: what this prefill instance has written, or what decode has read back
and verified.
"""


class Watched(Supervised):
    """A supervised cluster that prints its events and draws a table of its processes."""

    def __init__(
        self, tell: Callable[[str], None], live: Live | None, launcher: Launcher, *staged: Any
    ) -> None:
        """tell: receives one line for each event. live: where the table is drawn. staged: as in
        ``Stage``.
        """
        super().__init__(launcher, *staged)
        self.look = self._look
        self.live = live
        self._tell = tell
        self._looked_s = 0.0
        self.observers: list[Callable[[Watched], None]] = []
        for kind in (FaultBegan, FaultEnded, NodeStopped):
            launcher.stream.subscribe(kind, self._happened)

    def _happened(self, event: FaultBegan | FaultEnded | NodeStopped) -> None:
        if isinstance(event, NodeStopped):
            self.tell(f"{event.node} is down (epoch {event.epoch} ended)")
        else:
            self.tell(
                f"{event.node}: {event.kind} "
                f"{'begins' if isinstance(event, FaultBegan) else 'ends'}"
            )

    def tell(self, text: str) -> None:
        """Report an event to the user."""
        self._tell(f"{max(self.launcher.now, 0.0):8.1f} s  {text}")

    def _look(self) -> None:
        for observe in self.observers:
            observe(self)
        if time.monotonic() - self._looked_s < (LINE_S if self.live is None else REFRESH_S):
            return
        self._looked_s = time.monotonic()
        for text in self.restart_killed():
            self.tell(text)
        for found in self.new_violations():
            self.tell(
                f"violated: {symptom(found.invariant)} at {found.t:.1f} s on {found.node}: "
                f"{found.text}"
            )
        if self.live is None:
            self.tell(self.summary())
        else:
            self.live.update(self.picture(), refresh=True)

    def summary(self) -> str:
        """Phase and requests, in one line."""
        router = self.launcher.router
        causes = ", ".join(f"{cause} {count:,}" for cause, count in by_count(router.causes).items())
        return (
            f"{'load stopped' if self.is_ending else self.phase}; {router.admitted:,} requests: "
            f"{router.succeeded:,} ok, {len(router.active):,} in flight, "
            f"{sum(router.causes.values()):,} failed" + (f" ({causes})" if causes else "")
        )

    def picture(self) -> RenderableType:
        """One row a process, and the summary."""
        table = Table(box=None, header_style="bold", pad_edge=False, padding=(0, 1, 0, 0))
        for name in COLUMNS:
            table.add_column(
                name,
                justify="left" if name in ("\nprocess", "\nstate") else "right",
                vertical="bottom",
            )
        for member in self.launcher.members.values():
            table.add_row(*self._cells(member))
        return Group(
            Text(), table, Text(f"\n{max(self.launcher.now, 0.0):.1f} s  {self.summary()}")
        )

    def _cells(self, member: Member) -> list[str | Text]:
        paused = [
            fault.target for fault, _ in self.injector.active.values() if fault.kind.name == PAUSE
        ]
        is_stopped = any(member in self.launcher.below(target) for target in paused)
        state = (
            "down"
            if member.pid is None
            else "stopped"
            if is_stopped
            else "up"
            if member.has_begun
            else "starting"
        )
        life: list[str | Text] = [
            member.node,
            str(member.pid or "-"),
            str(max(member.epoch, 0)),
            Text(state, STATES[state]),
        ]
        stats = member.stats
        if "polls" not in stats or member.pid is None:
            return life
        counts = [stats["polls"].get(poll, 0) for poll in POLLS]
        moved = stats["bytes" if NodeName.parse(member.node).is_prefill else "verified"]
        pages = (
            stats["free"],
            stats["size"] - stats["free"] - stats["quarantined"],
            stats["quarantined"],
        )
        return [
            *life,
            *(str(count or ZERO) for count in counts),
            f"{moved / 1e6:,.0f}",
            *map(str, pages),
        ]


def watch(prepared: Prepared, arguments: argparse.Namespace, line: str, screen: Screen) -> int:
    """Run the cluster, and print the verdict as ``kvpoll run`` does."""
    staging = staged(prepared, arguments)
    staging.line = line
    live = (
        None
        if screen.out is None or arguments.json
        else Live(console=screen.out, auto_refresh=False)
    )
    record = None if arguments.record is None else Path(arguments.record)
    with ExitStack() as stack:
        observers = _observers(prepared, arguments, stack)

        def stage(*staged: Any) -> Watched:
            watched = Watched((lambda text: None) if arguments.json else screen.say, live, *staged)
            watched.observers = observers
            return watched

        staging.stage = stage
        with (
            nullcontext() if record is None else open_to_write(record) as staging.trace,
            live or nullcontext(),
        ):
            outcome = staging()
    if arguments.json:
        screen.json(as_object(outcome, prepared.expectation))
    else:
        run.show(prepared, outcome, record, screen)
    screen.warn(*outcome.caveats)
    return run.status(outcome)


def _observers(
    prepared: Prepared, arguments: argparse.Namespace, stack: ExitStack
) -> list[Callable[[Watched], None]]:
    """The callbacks that implement --metrics and --picture on the running cluster.
    Raises BadInput.
    """
    observers: list[Callable[[Watched], None]] = []
    if getattr(arguments, "metrics", None) is not None:
        metrics = ClusterMetrics()
        port = stack.enter_context(metrics.serving(arguments.metrics))
        print(f"metrics at http://127.0.0.1:{port}/metrics", file=sys.stderr, flush=True)
        observers.append(lambda watched: metrics.update(watched.launcher))
    if getattr(arguments, "picture", None) is not None:
        file = stack.enter_context(open_to_write(Path(arguments.picture)))
        kills_s = [
            fault.at_s + 1.0 for fault in prepared.scenario.faults if fault.id.startswith("kill")
        ]
        moment_s = max(kills_s, default=prepared.scenario.timing.hostile_s)

        def photograph(watched: Watched) -> None:
            if not file.tell() and (watched.launcher.now >= moment_s or watched.is_ending):
                file.write(as_svg(watched.picture()))

        observers.append(photograph)
    return observers


def as_svg(picture: RenderableType) -> str:
    """The table as it looks in a terminal. The SVG fetches no font."""
    console = Console(
        record=True, width=100, file=io.StringIO(), force_terminal=True, legacy_windows=False
    )
    console.print(picture)
    drawn = console.export_svg(title="kvpoll up", unique_id="kvpoll-up")
    return re.sub(r"@font-face \{.*?\}", "", drawn, flags=re.DOTALL)


__getattr__ = forward(__name__)
