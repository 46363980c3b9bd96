"""Complete handshakes of small requests: kvpoll's endpoints beside SGLang's own classes, and what
watching ours costs.

A handshake is what a request costs beside its KV: both sides admit it, decode publishes four pages
of 256 bytes in each of four planes and an aux row, prefill writes them, both learn of Success, both
release, and the pages are free again. A window of requests is kept under way. Prefill, with the
bootstrap server, is one process and decode another.

    PYTHONPATH=tests python -m tools.bench.handshakes prefill|decode [ADDRESS] [SETTINGS]

is one of ours, and ``sglang_side.py`` one of SGLang's, which `make engines` installs. Both say
``{"ready": ADDRESS}``, and answer each ``{"first": ROOM, "requests": N, "window":
N}`` with ``{"wall_s": S, "latency_s": [...]}``. Both freeze what is warm (gc.freeze), as SGLang's
server does on request.
"""

from __future__ import annotations

import gc
import itertools
import json
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from statistics import median
from typing import Any, Final

from tools.bench import children
from tools.bench.measured import ENGINES, Rounds, Row, highest_percentile, percentile

from kvpoll.runtime import (
    BootstrapServer,
    DecodeEndpoint,
    KVPoll,
    Layout,
    PrefillEndpoint,
    Settings,
)
from kvpoll.spec.protocol import load
from kvpoll.spec.source import BadInput

SHAPES: Final = {
    "small": (range(4), Layout((0, 1), pages=1024, page_tokens=1, heads=1, head_dim=128, rows=256)),
    "1.4 MB": (
        range(0, 42, 2),
        Layout(tuple(range(12)), pages=42, page_tokens=16, heads=1, head_dim=88, rows=1),
    ),
}
"""Pages of a request, and the pools. The second is a prompt of 330 tokens of a small model, no two
of whose pages lie side by side.
"""

LIMIT_S: Final = 60.0
WINDOWS: Final = {32: 3000, 1: 500}
"""Requests at once -> requests of a round."""

SIDES: Final = ("prefill", "decode")
OURS: Final = tuple(children.command(sys.executable, "handshakes"))


# -- one side of ours


class Drive:
    """``requests`` handshakes of one endpoint, from room ``first`` on, ``window`` at once, of so
    many pages each.

    is_busy: this thread computes in Python meanwhile, and never gives the interpreter's lock away
    by itself.
    """

    def __init__(
        self,
        admit: Callable[..., Any],
        pages: range,
        first: int,
        requests: int,
        window: int,
        is_busy: bool,
    ) -> None:
        self.admit, self.pages, self.requests = admit, pages, requests
        self.latency_s: list[float] = []
        self.failure = f"not within {LIMIT_S:g} s"
        self._rooms = iter(range(first, first + requests))
        self._over = threading.Event()
        began = time.perf_counter()
        for slot in range(window):
            self._start(slot)
        while is_busy and not self._over.is_set() and time.perf_counter() < began + LIMIT_S:
            pass
        self._over.wait(began + LIMIT_S - time.perf_counter())
        self.wall_s = time.perf_counter() - began
        if len(self.latency_s) < requests:
            sys.exit(f"{len(self.latency_s)} of {requests} handshakes: {self.failure}")

    def _start(self, slot: int) -> None:
        room = next(self._rooms, None)
        if room is None:
            return
        began, pages = time.perf_counter(), [slot * len(self.pages) + page for page in self.pages]

        def moved(end: Any, poll: KVPoll) -> None:
            """What an engine does: give pages when the room is ready, release it when it has
            succeeded.
            """
            if poll is KVPoll.WaitingForInput:
                end.send(pages, last=True) if hasattr(end, "send") else end.publish(pages)
            elif poll is KVPoll.Success:
                end.release()
            elif poll is KVPoll.Failed:
                self.failure = f"room {room}: {end.failure}"
                self._over.set()

        def ended(end: Any) -> None:
            self.latency_s.append(time.perf_counter() - began)
            if len(self.latency_s) == self.requests:
                self._over.set()
            self._start(slot)

        self.admit(room, on_poll=moved, on_pages_free=ended)


def serve(side: str, address: str = "", settings: str = "{}") -> None:
    """One process of ours, until its input ends."""
    more = json.loads(settings)
    more |= {"trace": Path(more["trace"]) / side} if "trace" in more else {}
    (pages, layout), is_busy = SHAPES[more.pop("shape", "small")], more.pop("is_busy", False)
    with ExitStack() as stack:
        if side == "prefill":
            protocol = load()
            server = stack.enter_context(
                BootstrapServer(protocol, protocol.profile("reference"), port=0)
            )
            address = server.address
            prefill = stack.enter_context(
                PrefillEndpoint(Settings(layout, bootstrap=address, **more))
            )
            prefill.wait_registered(LIMIT_S)
            admit: Callable[..., Any] = prefill.admit
        else:
            decode = stack.enter_context(DecodeEndpoint(Settings(layout, name="decode", **more)))

            def admit(room: int, **called: Any) -> Any:
                return decode.admit(room, address, **called)

        print(json.dumps({"ready": address}), flush=True)
        for line in sys.stdin:
            gc.collect()
            gc.freeze()
            before = threads()
            drive = Drive(admit, pages, **json.loads(line), is_busy=is_busy)
            spent = {
                name: [now - then for now, then in zip(each, before.get(name, (0, 0)), strict=True)]
                for name, each in threads().items()
            }
            print(
                json.dumps(
                    {"wall_s": drive.wall_s, "latency_s": drive.latency_s, "threads": spent}
                ),
                flush=True,
            )


def threads() -> dict[str, list[float]]:
    """Microseconds of processor time and voluntary context switches of this process, by what its
    threads are there for.
    """
    names = {thread.native_id: thread.name for thread in threading.enumerate()}
    found: dict[str, list[float]] = {}
    for task in Path("/proc/self/task").iterdir():
        with suppress(FileNotFoundError, ProcessLookupError):  # it has ended meanwhile
            spent_us = int((task / "schedstat").read_text().split()[0]) / 1e3
            status = (task / "status").read_text()
            name = names.get(int(task.name)) or (task / "comm").read_text()
            kind = next(kind for begin, kind in KINDS.items() if name.startswith(begin))
            known = found.setdefault(kind, [0.0, 0.0])
            known[0] += spent_us
            known[1] += int(status.partition("\nvoluntary_ctxt_switches:")[2].split()[0])
    return found


KINDS: Final = {
    "kvpoll ": "the protocol", "kvpoll-shm-to": "copying KV", "kvpoll-tcp-to": "sending KV", "kvpoll-tcp-lane": "placing KV",
    "ZMQ": "control messages", "": "the rest",
}  # fmt: skip
"""How the names of threads begin, and what they do."""


# -- two sides, driven


class Pair:
    """A prefill and a decode process that make handshakes with each other."""

    def __init__(self, stack: ExitStack, command: tuple[str, ...], *more: str) -> None:
        self.latency_s: dict[int, list[float]] = {window: [] for window in WINDOWS}
        self.spent: list[dict[tuple[str, str], list[float]]] = []
        self._rooms = itertools.count(1, 1_000_000)
        self._processes: list[subprocess.Popen[str]] = []
        address = ""
        for side in SIDES:
            process = subprocess.Popen(
                [*command, side, address, *more],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
                env=children.environment(),
            )
            self._processes.append(stack.enter_context(process))
            stack.callback(process.stdin.close)  # type: ignore[union-attr]  (which ends it)
            address = self._hear(process)["ready"]

    def _hear(self, process: subprocess.Popen[str]) -> dict[str, Any]:
        line = process.stdout.readline()  # type: ignore[union-attr]
        if not line:
            raise BadInput(
                f"{' '.join(map(str, process.args[-3:]))!r} has ended; its last words are above"
            )  # type: ignore[index]
        return dict(json.loads(line))

    def per_s(self, window: int, requests: int = 0) -> float:
        """Handshakes a second of one round, until both sides are through. What their threads did is
        in ``spent`` then.
        """
        requests = requests or WINDOWS[window]
        order = {"first": next(self._rooms), "requests": requests, "window": window}
        for process in self._processes:
            print(json.dumps(order), file=process.stdin, flush=True)
        answers = [self._hear(process) for process in self._processes]
        self.latency_s[window] += answers[-1]["latency_s"]
        self.spent += [
            {
                (side, kind): [each / requests for each in spent]
                for side, answer in zip(SIDES, answers, strict=True)
                for kind, spent in answer.get("threads", {}).items()
            }
        ]
        return float(requests / max(answer["wall_s"] for answer in answers))

    def note(self, window: int) -> str:
        """Latencies of all rounds, as decode saw them."""
        samples = self.latency_s[window]
        percents = filter(None, [50, highest_percentile(len(samples))])
        return ", ".join(
            f"p{percent} {1e3 * percentile(samples, percent):.2f} ms" for percent in percents
        )


def handshakes(rounds: Rounds) -> Iterator[Row]:
    """kvpoll's beside SGLang's, with many at once and one at a time."""
    with ExitStack() as stack:
        pairs = {"kvpoll": Pair(stack, OURS)}
        if ENGINES.exists():
            pairs["SGLang"] = Pair(stack, children.command(ENGINES, "sglang_side"))
        for window in WINDOWS:
            how = f"{window} at once" if window > 1 else "one at a time"
            subjects = {f"handshakes of {name}, {how}": pair for name, pair in pairs.items()}
            for pair in pairs.values():
                pair.per_s(window)  # warms up and counts for nothing
                pair.latency_s[window].clear()
            speeds = rounds.medians(
                {name: lambda pair=pair: pair.per_s(window) for name, pair in subjects.items()}  # noqa: B023
            )
            yield from (
                Row(name, speeds[name], "/s", note=pair.note(window))
                for name, pair in subjects.items()
            )
            ours, *theirs = speeds.values()
            why = "" if theirs else "`make engines` installs SGLang"
            yield Row(
                f"kvpoll beside SGLang, {how}",
                ours / theirs[0] if theirs else None,
                "x the speed",
                note=why,
            )


def costs(rounds: Rounds) -> Iterator[Row]:
    """What a hand-over of 1.4 MB costs both processes together, one at a time, and which threads it
    goes to.
    """
    for transport in ("shm", "tcp"):
        with ExitStack() as stack:
            pair = Pair(stack, OURS, json.dumps({"shape": "1.4 MB", "transport": transport}))
            pair.per_s(1)
            pair.spent.clear()
            pair.latency_s[1].clear()
            rounds.medians({transport: lambda pair=pair: pair.per_s(1)})  # type: ignore[misc]
        spent = {
            place: [median(each[place][i] for each in pair.spent) for i in (0, 1)]
            for place in pair.spent[0]
        }
        whole_us, wakes = (sum(each[i] for each in spent.values()) for i in (0, 1))
        yield Row(
            f"1.4 MB over {transport}, processor time",
            float(f"{whole_us:.4g}"),
            " us",
            note=pair.note(1),
        )
        yield Row(f"1.4 MB over {transport}, wake-ups", float(f"{wakes:.4g}"), "")
        for (side, kind), (used_us, woken) in sorted(spent.items(), key=lambda item: -item[1][0]):
            if used_us >= whole_us / 100:
                yield Row(
                    f"of it {side}, {kind}",
                    float(f"{used_us:.4g}"),
                    " us",
                    note=f"{woken:.1f} wake-ups",
                )
        with ExitStack() as stack:
            pair = Pair(
                stack,
                OURS,
                json.dumps({"shape": "1.4 MB", "transport": transport, "is_busy": True}),
            )
            pair.per_s(1, 1)
            busy_ms = rounds.medians({transport: lambda pair=pair: 1e3 / pair.per_s(1, 5)})[
                transport
            ]
        yield Row(
            f"1.4 MB over {transport}, both engines computing in Python without a pause",
            busy_ms,
            " ms",
        )


def watching(rounds: Rounds) -> Iterator[Row]:
    """What it costs to judge the invariants as it happens, and to record everything."""
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        settings = {"plain": {}, "monitored": {"monitored": True}, "traced": {"trace": folder}}
        pairs = {name: Pair(stack, OURS, json.dumps(given)) for name, given in settings.items()}
        for pair in pairs.values():
            pair.per_s(32)
        speeds = rounds.medians(
            {name: lambda pair=pair: pair.per_s(32) for name, pair in pairs.items()}
        )
        for name in ("monitored", "traced"):
            yield Row(
                f"handshakes, {name}", speeds[name] / speeds["plain"], "x the speed of plain ones"
            )


if __name__ == "__main__":
    serve(*sys.argv[1:])
