"""The live display of ``kvpoll up``: every process, the states of its requests, and its faults."""

from __future__ import annotations

import argparse
import io
import re
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.table import Table
from rich.text import Text

from kvpoll.commands import run
from kvpoll.commands.real import real_run_of
from kvpoll.commands.screen import INTERRUPTED, Screen
from kvpoll.commands.status import exit_status
from kvpoll.commands.verdict import most_frequent_first
from kvpoll.harness.cluster.channel import pages_by_state
from kvpoll.harness.cluster.launcher import Launcher, Member
from kvpoll.harness.cluster_metrics import ClusterMetrics
from kvpoll.harness.supervised import Supervised
from kvpoll.sim.campaigns.plan import Prepared
from kvpoll.sim.outcomes.results import as_object
from kvpoll.sim.outcomes.run_checks import conclude_run
from kvpoll.sim.outcomes.symptoms import symptom
from kvpoll.spec.file_access import create_text
from kvpoll.spec.invariants import PAUSE
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.trace import FaultBegan, FaultEnded, NodeStopped
from kvpoll.spec.vocabulary import POLL_NUMBERS

REFRESH_S: Final = 0.25
LINE_S: Final = 3.0
"""Seconds between redraws of the table and, without a terminal, between summary lines."""

ZERO: Final = "\u00b7" if (sys.stdout.encoding or "utf").lower().startswith("utf") else "."
"""Stands for a count of zero."""

STATES: Final = {"up": "green", "starting": "yellow", "stopped": "yellow", "down": "bold red"}
POLLS: Final = sorted(POLL_NUMBERS, key=lambda poll: POLL_NUMBERS[poll] or len(POLL_NUMBERS))
"""The poll states in the order in which they occur. Failed, whose number is 0, comes last."""
COLUMNS: Final = (
    "\nprocess", "\npid", "\nepoch", "\nstate", "poll 1\nboot", "2\nwait", "3\nmove", "4\nok",
    "0\nfail", "\nMB", "pages\nfree", "\nheld", "quaran-\ntined",
)  # fmt: skip
"""The table's headings.

MB: what this prefill instance has written, or what decode has read back and verified.
"""


class Watched(Supervised):
    """A supervised cluster that prints its events and draws a table of its processes."""

    def __init__(
        self,
        print_line: Callable[[str], None],
        live: Live | None,
        launcher: Launcher,
        *arguments: Any,
    ) -> None:
        """``live`` is where the table is drawn. ``arguments`` are the others of ``Phases``."""
        super().__init__(launcher, *arguments)
        self.on_tick = self._refresh
        self.live = live
        self.observers: list[Callable[[Watched], None]] = []
        self._print_line = print_line
        self._refreshed_s = 0.0
        for kind in (FaultBegan, FaultEnded, NodeStopped):
            launcher.stream.subscribe(kind, self._log_event)

    def _log_event(self, event: FaultBegan | FaultEnded | NodeStopped) -> None:
        if isinstance(event, NodeStopped):
            self._log(f"{event.node} is down (epoch {event.epoch} ended)")
        elif isinstance(event, FaultBegan):
            self._log(f"{event.node}: {event.kind} begins")
        else:
            self._log(f"{event.node}: {event.kind} ends")

    def _log(self, text: str) -> None:
        self._print_line(f"{max(self.launcher.now, 0.0):8.1f} s  {text}")

    def _refresh(self) -> None:
        for observe in self.observers:
            observe(self)
        interval_s = LINE_S if self.live is None else REFRESH_S
        if time.monotonic() - self._refreshed_s < interval_s:
            return
        self._refreshed_s = time.monotonic()
        for killed in self.restart_killed():
            self._log(str(killed))
        for found in self.new_violations():
            self._log(
                f"violated: {symptom(found.invariant)} at {found.t:.1f} s on {found.node}: "
                f"{found.text}"
            )
        if self.live is None:
            self._log(self.summary())
        else:
            self.live.update(self.picture(), refresh=True)

    def summary(self) -> str:
        """Phase and requests, in one line."""
        router = self.launcher.router
        causes = most_frequent_first(router.causes)
        phase = "load stopped" if self.is_ending else self.phase
        line = (
            f"{phase}; {router.admitted:,} requests: {router.succeeded:,} ok, "
            f"{len(router.active):,} in flight, {sum(router.causes.values()):,} failed"
        )
        return f"{line} ({causes})" if causes else line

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

    def _state(self, member: Member) -> str:
        """Return one of ``STATES``."""
        if member.pid is None:
            return "down"
        for fault, _ in self.injector.active.values():
            if fault.kind.name == PAUSE and member in self.launcher.members_of(fault.target):
                return "stopped"
        return "up" if member.has_begun else "starting"

    def _cells(self, member: Member) -> list[str | Text]:
        state = self._state(member)
        cells: list[str | Text] = [
            member.node,
            str(member.pid or "-"),
            str(max(member.epoch, 0)),
            Text(state, STATES[state]),
        ]
        stats = member.stats
        if "polls" not in stats or member.pid is None:
            return cells
        cells += [str(stats["polls"].get(poll) or ZERO) for poll in POLLS]
        is_prefill = NodeName.parse(member.node).is_prefill
        moved_bytes = stats["bytes"] if is_prefill else stats["verified"]
        cells.append(f"{moved_bytes / 1e6:,.0f}")
        cells += [str(pages) for pages in pages_by_state(stats).values()]
        return cells


def watch(prepared: Prepared, arguments: argparse.Namespace, line: str, screen: Screen) -> int:
    """Run the cluster, and print the verdict as ``kvpoll run`` does."""
    real_run = real_run_of(prepared, arguments)
    real_run.line = line
    live = None
    if screen.out is not None and not arguments.json:
        live = Live(console=screen.out, auto_refresh=False)
    print_line = (lambda text: None) if arguments.json else screen.say
    record = None if arguments.record is None else Path(arguments.record)
    with ExitStack() as stack:
        observers = _observers(prepared, arguments, stack)

        def make_phases(*phase_arguments: Any) -> Watched:
            watched = Watched(print_line, live, *phase_arguments)
            watched.observers = observers
            return watched

        real_run.make_phases = make_phases
        if record is not None:
            real_run.trace = stack.enter_context(create_text(record))
        if live is not None:
            stack.enter_context(live)
        outcome = real_run()
    conclusion = conclude_run(prepared, outcome, "real")
    if arguments.json:
        screen.json(as_object(outcome, prepared.expectation) | conclusion.as_json())
    else:
        run.show(prepared, outcome, conclusion, record, screen)
    return INTERRUPTED if outcome.interrupted else exit_status(conclusion, screen)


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
        file = stack.enter_context(create_text(Path(arguments.picture)))
        kills_s = [
            fault.at_s + 1.0 for fault in prepared.scenario.faults if fault.id.startswith("kill")
        ]
        moment_s = max(kills_s, default=prepared.scenario.timing.hostile_s)

        def write_picture(watched: Watched) -> None:
            is_written = file.tell() > 0
            if not is_written and (watched.launcher.now >= moment_s or watched.is_ending):
                file.write(as_svg(watched.picture()))

        observers.append(write_picture)
    return observers


def as_svg(picture: RenderableType) -> str:
    """The table as it looks in a terminal. The SVG fetches no font."""
    console = Console(
        record=True, width=100, file=io.StringIO(), force_terminal=True, legacy_windows=False
    )
    console.print(picture)
    drawn = console.export_svg(title="kvpoll up", unique_id="kvpoll-up")
    return re.sub(r"@font-face \{.*?\}", "", drawn, flags=re.DOTALL)
