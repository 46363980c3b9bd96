"""One run of ``kvpoll doctor --hosts`` on one host. Both hosts show the same progress and get the
same report.
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable
from contextlib import ExitStack, closing
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

from kvpoll.harness.peer_check import Failed, Skipped
from kvpoll.harness.qualification import link
from kvpoll.harness.qualification.checks import Checks
from kvpoll.harness.qualification.rank import Setup
from kvpoll.harness.qualification.side import Call, Side
from kvpoll.runtime.system.addresses import Address
from kvpoll.spec.causes import cause_in

FORMAT: Final = 1
"""Of the report."""

GPU_MIB: Final = 1024
HOST_MIB: Final = 256
"""The default sizes of a request. It must last long enough for a fault to come in its middle."""


class Session:
    """say: prints a line. status: shows what is being done. report: is up to date at any moment."""

    def __init__(
        self, setup: Setup, say: Callable[[str], None], status: Callable[[str], None]
    ) -> None:
        self._setup, self._say, self._status = setup, say, status
        self._other: Call | None = None
        self.report: dict[str, Any] = {
            "format": FORMAT,
            "time": datetime.now(UTC).isoformat(timespec="seconds"),
            "healthy": False,
            "complete": False,
            "problem": None,
            "hosts": {},
            "pairs": [],
        }

    def run(self, prefill_host: str, both: Setup | None, mib: int | None) -> None:
        """Play this host's role; with ``both``, prefill's too. Raises BadInput if the hosts do not
        meet.
        """
        setup, address = self._setup, Address(prefill_host, self._setup.port("link"))
        with ExitStack() as stack:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="kvpoll-doctor-")))
            own = Side(setup, folder)
            stack.callback(own.kill)
            try:
                if both is not None:
                    prefill = Side(both, folder)
                    stack.callback(prefill.kill)
                    self._lead(prefill, own, mib)
                    return
                self._say(
                    f"this host is {setup.role}; "
                    f"waiting at {address} for the same command on the other host"
                )
                if setup.role == "prefill":
                    self._follow(
                        stack.enter_context(closing(link.accept(address, setup.secret, self._say))),
                        own,
                    )
                else:
                    self._other = stack.enter_context(closing(link.connect(address, setup.secret)))
                    self._lead(self._other, own, mib)
            except link.Lost:
                self.report |= {
                    "healthy": False,
                    "problem": "the other host's command has ended, or is unreachable",
                }

    def _follow(self, leader: link.Link, own: Side) -> None:
        while not self.report["complete"]:
            leader.answer(
                lambda method, *rest: self._show(*rest) if method == "show" else own(method, *rest)
            )

    def _show(self, line: str = "", status: str = "", report: dict[str, Any] | None = None) -> None:
        """Show progress on both hosts, and give the other one the report."""
        self.report = report or self.report
        if line:
            self._say(line)
        if status:
            self._status(status)
        if self._other is not None:
            self._other("show", line, status, self.report)

    def _lead(self, prefill: Call, decode: Call, mib: int | None) -> None:
        sides = {"prefill": prefill, "decode": decode}
        try:
            hosts = self.report["hosts"] = {role: side("describe") for role, side in sides.items()}
            pairs = _pairs(hosts["prefill"], hosts["decode"], is_alone=self._other is None)
            for number, devices in enumerate(pairs, 1):
                self._show(
                    f"{' to '.join(devices)} over {self._setup.transport} ({number} of "
                    f"{len(pairs)})"
                )
                self._check(sides, devices, mib or (HOST_MIB if "cpu" in devices else GPU_MIB))
        except Failed as error:
            self.report["problem"] = str(error)
        self.report |= {
            "complete": True,
            "healthy": not (self.report["problem"] or self.steps("failed")),
        }
        self._show()

    def _check(self, sides: dict[str, Call], devices: tuple[str, str], mib: int) -> None:
        """Run the checks of one pair of devices, until a rank or the path fails."""
        checks = Checks(sides["prefill"], sides["decode"], devices, mib, self._setup.limit_s)
        pair: dict[str, Any] = {
            "prefill": devices[0],
            "decode": devices[1],
            "figures": checks.figures,
            "steps": [],
        }
        self.report["pairs"].append(pair)
        for name, check in checks.steps.items():
            self._show(status=name)
            try:
                result, note = "ok", check()
            except Skipped as error:
                result, note = "unproven", str(error)
            except Failed as error:
                result, note = "failed", str(error)
            pair["steps"].append({"step": name, "result": result, "note": note})
            self._show(f"  {name:<15}{result:<10}{note}")
            if result == "failed" and name != "memory":  # after which both ranks still work
                break
        for side in sides.values():
            side("kill")
        pair["logs"] = {role: side("log") for role, side in sides.items()}
        # Once faults have been injected, the libraries' errors are expected.
        for role, lines in pair["logs"].items() if len(pair["steps"]) == 1 else ():
            if (cause := cause_in("\n".join(lines))) is not None:
                self._show(
                    f"  From {role}'s log: {cause.means} Check: {cause.check}. Remedy: "
                    f"{cause.remedy}."
                )

    def steps(self, result: str) -> list[str]:
        """The steps that had this result, each with decode's device."""
        found = ((pair["decode"], step) for pair in self.report["pairs"] for step in pair["steps"])
        return [f"{step['step']} ({device})" for device, step in found if step["result"] == result]


def _pairs(
    prefill: dict[str, Any], decode: dict[str, Any], is_alone: bool
) -> list[tuple[str, str]]:
    """Pairs that use every device of both hosts. On one host, each sends to the next. Raises
    Failed.
    """
    for name in ("kvpoll", "transport"):
        if prefill[name] != decode[name]:
            raise Failed(
                f"prefill has {name} {prefill[name]} and decode has {decode[name]}; "
                "use the same on both hosts"
            )
    sources, targets = prefill["devices"], decode["devices"]
    count = max(len(sources), len(targets))
    return [
        (sources[at % len(sources)], targets[(at + is_alone) % len(targets)]) for at in range(count)
    ]
