"""The checks of one pair of devices: bytes, path, speed, and faults in the middle of a transfer.

After a fault, each side overwrites its pages as soon as its endpoint calls them free. Then the
paused process goes on, and whatever still arrives in decode's pages is a late write.
"""

from __future__ import annotations

import itertools
import statistics
import time
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from kvpoll.harness.peer_check import Failed, Skipped
from kvpoll.harness.qualification.side import Call
from kvpoll.runtime.transports.capabilities import FALLBACKS

ROUNDS: Final = 3
ATTEMPTS: Final = 5
"""How often a fault is tried that comes after the last byte."""

WATCH_S: Final = 0.5
"""How long decode's pages are watched for a late write, beyond the duration of a transfer."""

DECODE_PAUSE_S: Final = 2.0
TRAFFIC_SHARE_MIN: Final = 0.05

PROTECTIONS: Final = {
    "generations": "prefill writes, with a fence",
    "reads": "decode reads",
    "grants": "prefill writes, without a fence",
}


class Outcome(NamedTuple):
    """How a request has ended on decode.

    * wrong: the wrong bytes after Success.
    * is_free: its pages were freed in time.
    * arrived: the bytes that had arrived just after the fault.
    """

    failure: str | None
    wrong: int
    is_free: bool
    arrived: int
    took_s: float


class Checks:
    """The checks, which run in order.

    Each returns its note, or raises Failed, or Skipped if it has shown nothing.

    * devices: prefill's and decode's.
    * mib: the size of a request.
    * figures: what has been measured, for the report.
    """

    def __init__(
        self, prefill: Call, decode: Call, devices: tuple[str, str], mib: int, limit_s: float
    ) -> None:
        self._prefill = prefill
        self._decode = decode
        self._devices = devices
        self._mib = mib
        self._limit_s = limit_s
        self._nbytes = mib << 20
        self._rooms = itertools.count(1)
        self.figures: dict[str, float | str] = {"mib": mib}
        self.steps: dict[str, Callable[[], str]] = {
            "bytes": self._bytes,
            "path": self._path,
            "speed": self._speed,
            "abort": partial(self._fault, self._abort),
            "pause prefill": partial(self._fault, self._pause_prefill),
            "pause decode": partial(self._fault, self._pause_decode),
            "kill prefill": partial(self._fault, self._kill_prefill),
        }
        if devices[0] != "cpu":
            self.steps["memory"] = self._memory
        self.steps["kill decode"] = self._kill_decode

    def _bytes(self) -> str:
        self._start_prefill()
        self._decode("start", self._devices[1], self._mib)
        prefill = self._prefill("facts")
        decode = self._decode("facts")
        ends = " to ".join(
            f"{rank['address']} ({rank['memory']} memory)" for rank in (prefill, decode)
        )
        try:
            self._transfer()
        except Failed as error:
            problem = f"{ends}: {error}"
            if self._decode("failure"):
                problem += (
                    ". Each host must reach the other's address, "
                    "which the options host and advertise set"
                )
            raise Failed(problem) from None
        # This is measured after a transfer, because the library allocates at its first one.
        self._free_bytes = self._prefill("facts")["free"]
        return f"{ends}: {self._mib} MiB are right, and no other page has changed"

    def _path(self) -> str:
        prefill_before = self._prefill("traffic")
        decode_before = self._decode("traffic")
        self._transfer()
        sent = self._traffic_shares(self._prefill, prefill_before)
        received = self._traffic_shares(self._decode, decode_before)
        route = f"{_busy_nics(sent)} to {_busy_nics(received)}"
        is_tcp = _is_all_tcp(sent) and _is_all_tcp(received)
        protection, way, reason = self._decode("path")
        self.figures |= {"protection": protection, "way": way, "is_tcp": is_tcp}
        if protection and way in FALLBACKS:
            taken = "kvpoll's tcp" if way == "tcp" else "RDMA"
            raise Skipped(
                f"{route} over {taken}, since the library's own link is unusable: {reason}; "
                "repair that link, or name the transport that you will use"
            )
        if way == "sends":
            return f"{route} over kvpoll's tcp ({reason})"
        if not protection:
            return f"{route}; decode receives, and can refuse late bytes"
        return f"{route}; {PROTECTIONS[protection]} ({reason})"

    def _traffic_shares(self, side: Call, before: dict[str, int]) -> dict[str, float]:
        """Return the bytes that each NIC has moved since ``before``, as a share of a request."""
        return {
            nic: (count - before.get(nic, count)) / self._nbytes
            for nic, count in side("traffic").items()
        }

    def _speed(self) -> str:
        way = self.figures["way"]
        is_read = way in ("reads", "rdma_reads")
        caller = self._decode if is_read else self._prefill
        target = self._prefill if is_read else self._decode
        bare_s = []
        own_s = []
        for _ in range(ROUNDS):
            bare_s.append(caller("bare_seconds", target("bare_target", way), way))
            own_s.append(self._transfer())
        bare = self._nbytes / statistics.median(bare_s) / 1e9
        own = self._nbytes / statistics.median(own_s) / 1e9
        self.figures |= {"gb_per_s": own, "bare_gb_per_s": bare}
        baseline = "socket" if way in ("tcp", "sends") else "library"
        return f"{own:.3g} GB/s; the bare {baseline} has {bare:.3g} GB/s"

    # -- faults

    def _fault(self, inject: Callable[[], Outcome]) -> str:
        for _ in range(ATTEMPTS):
            self._begin()
            outcome = inject()
            time.sleep(WATCH_S + self._transfer_s)
            if late := self._decode("late_bytes"):
                raise Failed(
                    f"late write: about {late:,} bytes arrived in pages that were free; "
                    "do not serve on this path"
                )
            self._recover()
            if 0 < outcome.arrived < self._nbytes:
                percent = 100 * outcome.arrived // self._nbytes
                recovery = f"pages back in {outcome.took_s:.1f} s"
                return f"at {percent}% of the bytes; {recovery}; no late write"
        raise Skipped(
            f"no late write, but the fault came after the last byte {ATTEMPTS} times; raise --mib"
        )

    def _abort(self) -> Outcome:
        outcome = self._finish(aborts=True)
        self._reclaim_source()
        return outcome

    def _pause_prefill(self) -> Outcome:
        self._prefill("pause")
        outcome = self._finish(aborts=True)
        self._prefill("resume")
        self._reclaim_source()
        return outcome

    def _pause_decode(self) -> Outcome:
        """Prefill gives up and may reuse its pages.

        A decode that reads them afterwards must not report Success.
        """
        self._decode("pause")
        self._prefill("reclaim", DECODE_PAUSE_S)
        self._decode("resume")
        outcome = self._finish()
        self._reclaim_source()
        return outcome

    def _kill_prefill(self) -> Outcome:
        self._prefill("kill")
        outcome = self._finish()
        self._start_prefill()
        return outcome

    def _memory(self) -> str:
        """Check that the killed prefill's GPU memory is freed.

        A real prefill fills its GPU, so it cannot restart while decode keeps the old cache mapped.
        """
        until_s = time.monotonic() + self._limit_s
        while (lost_mib := (self._free_bytes - self._prefill("facts")["free"]) >> 20) >= self._mib:
            if time.monotonic() > until_s:
                raise Failed(
                    f"{lost_mib:,} MiB of the killed prefill's GPU memory are still allocated, so "
                    "a server could not restart before its decodes; use NIXL 1.5 or later "
                    "without UCX's cache, or give up NVLink with the transport option "
                    "keep_mappings=false; and keep other processes off this GPU"
                )
            time.sleep(0.2)
        return "the killed prefill's GPU memory is free again"

    def _kill_decode(self) -> str:
        for _ in range(ATTEMPTS):
            self._begin()
            self._decode("kill")
            began_s = time.monotonic()
            self._reclaim_source()
            took_s = time.monotonic() - began_s
            failure = self._prefill("failure")
            self._decode("start", self._devices[1], self._mib)
            self._recover()
            if failure:
                return f"prefill's pages back in {took_s:.1f} s; it serves the restarted decode"
        raise Skipped(f"the transfer succeeded before the fault, {ATTEMPTS} times; raise --mib")

    # -- requests

    def _start_prefill(self) -> None:
        self._bootstrap = self._prefill("start", self._devices[0], self._mib)

    def _send(self, waits: bool) -> float:
        room = next(self._rooms)
        for side in (self._prefill, self._decode):
            side("admit", room, self._bootstrap)
        return 0.0 if self._decode("failure") else float(self._prefill("send", waits))

    def _begin(self) -> None:
        """Start a transfer, and return in its middle."""
        self._send(waits=False)
        if not self._decode("await_first_bytes"):
            raise Failed(
                "a transfer has stopped before the fault: "
                f"{self._decode('failure') or 'no byte arrived'}"
            )

    def _transfer(self, attempts: int = 1) -> float:
        """Move one request and compare its bytes.

        Returns the seconds from prefill's ``send`` to its Success.
        """
        for _ in range(attempts):
            self._transfer_s = self._send(waits=True)
            failure = self._finish().failure
            self._reclaim_source()
            if failure is None:
                return self._transfer_s
        raise Failed(
            f"a transfer without a fault has failed: {failure}; see the logs in the report"
        )

    def _recover(self) -> None:
        """The first request after a restart may still be sent to the process that was killed."""
        self._transfer(attempts=2)

    def _finish(self, aborts: bool = False) -> Outcome:
        outcome = Outcome(**self._decode("finish", aborts))
        if outcome.wrong:
            raise Failed(
                f"{outcome.wrong:,} bytes in {self._devices[1]} are wrong after Success; "
                "do not serve on this path"
            )
        if not outcome.is_free:
            advice = "see the logs in the report"
            if self.figures.get("protection") == "grants":
                advice = "this path has no fence: leave out the options fence and reads"
            raise Failed(
                f"decode's pages are still held {self._limit_s:g} s after its failure "
                f"({outcome.failure}); {advice}"
            )
        return outcome

    def _reclaim_source(self) -> None:
        if not self._prefill("reclaim", self._limit_s):
            raise Failed(
                f"prefill's pages are still held after {self._limit_s:g} s; "
                "see the logs in the report"
            )


def _busy_nics(shares: dict[str, float]) -> str:
    busy = [nic for nic, share in shares.items() if share >= TRAFFIC_SHARE_MIN]
    return ", ".join(busy) or "no NIC"


def _is_all_tcp(shares: dict[str, float]) -> bool:
    """Return whether the counters other than RDMA's account for the whole request."""
    return sum(share for nic, share in shares.items() if not nic.endswith("(RDMA)")) >= 1
