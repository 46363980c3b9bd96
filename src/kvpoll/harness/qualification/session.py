"""One run of ``kvpoll doctor --hosts`` on one host.

Both hosts show the same progress and get the same report.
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
from kvpoll.harness.qualification.report import HostReport, PairReport, Report, StepResult, conclude
from kvpoll.harness.qualification.side import Call, Side
from kvpoll.runtime.system.addresses import Address
from kvpoll.spec.causes import cause_in

FORMAT: Final = 1
"""The version of the report's format."""

GPU_MIB: Final = 1024
HOST_MIB: Final = 256
"""The default sizes of a request. It must last long enough for a fault to come in its middle."""


class Session:
    """Runs this host's part.

    * print_line: prints a result.
    * status: shows what is being done.
    * report: is up to date at any moment, so an interrupted run has one too.
    """

    def __init__(
        self, setup: Setup, print_line: Callable[[str], None], status: Callable[[str], None]
    ) -> None:
        self._setup = setup
        self._print_line = print_line
        self._status = status
        self._other: Call | None = None
        self.report: Report = {
            "format": FORMAT,
            "time": datetime.now(UTC).isoformat(timespec="seconds"),
            "healthy": False,
            "complete": False,
            "problem": None,
            "hosts": {},
            "pairs": [],
        }

    def run(self, prefill_host: str, both: Setup | None, mib: int | None) -> None:
        """Play this host's role; with ``both``, prefill's too.

        Raises BadInput if the hosts do not meet.
        """
        setup = self._setup
        address = Address(prefill_host, self._setup.port("link"))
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
                self._print_line(
                    f"this host is {setup.role}; "
                    f"waiting at {address} for the same command on the other host"
                )
                if setup.role == "prefill":
                    leader = link.accept(address, setup.secret, self._print_line)
                    stack.callback(leader.close)
                    self._follow(leader, own)
                else:
                    self._other = stack.enter_context(closing(link.connect(address, setup.secret)))
                    self._lead(self._other, own, mib)
            except link.Lost:
                self.report["healthy"] = False
                self.report["problem"] = "the other host's command has ended, or is unreachable"

    def _follow(self, leader: link.Link, own: Side) -> None:
        """Serve the calls of decode's host until the report is complete."""

        def dispatch(method: str, *arguments: Any) -> Any:
            if method == "show":
                return self._show(*arguments)
            return own(method, *arguments)

        while not self.report["complete"]:
            leader.answer(dispatch)

    def _show(self, line: str = "", status: str = "", report: Report | None = None) -> None:
        """Show progress on both hosts, and give the other one the report."""
        self.report = report or self.report
        if line:
            self._print_line(line)
        if status:
            self._status(status)
        if self._other is not None:
            self._other("show", line, status, self.report)

    def _lead(self, prefill: Call, decode: Call, mib: int | None) -> None:
        sides = {"prefill": prefill, "decode": decode}
        try:
            hosts = {role: side("describe") for role, side in sides.items()}
            self.report["hosts"] = hosts
            pairs = _pairs(hosts["prefill"], hosts["decode"], is_alone=self._other is None)
            for number, devices in enumerate(pairs, 1):
                path = " to ".join(devices)
                self._show(f"{path} over {self._setup.transport} ({number} of {len(pairs)})")
                default_mib = HOST_MIB if "cpu" in devices else GPU_MIB
                self._check(sides, devices, mib or default_mib)
        except Failed as error:
            self.report["problem"] = str(error)
        self.report["complete"] = True
        self.report["healthy"] = bool(conclude(self.report))
        self._show()

    def _check(self, sides: dict[str, Call], devices: tuple[str, str], mib: int) -> None:
        """Run the checks of one pair of devices, until a rank or the path fails."""
        checks = Checks(sides["prefill"], sides["decode"], devices, mib, self._setup.limit_s)
        pair: PairReport = {
            "prefill": devices[0],
            "decode": devices[1],
            "figures": checks.figures,
            "steps": [],
        }
        self.report["pairs"].append(pair)
        for name, check in checks.steps.items():
            self._show(status=name)
            result: StepResult
            try:
                result = "ok"
                note = check()
            except Skipped as error:
                result = "unproven"
                note = str(error)
            except Failed as error:
                result = "failed"
                note = str(error)
            pair["steps"].append({"step": name, "result": result, "note": note})
            self._show(f"  {name:<15}{result:<10}{note}")
            if result == "failed" and name != "memory":  # Both ranks survive that failure.
                break
        for side in sides.values():
            side("kill")
        pair["logs"] = {role: side("log") for role, side in sides.items()}
        # Once faults have been injected, the libraries' errors are expected.
        if len(pair["steps"]) == 1:
            self._explain_logs(pair["logs"])

    def _explain_logs(self, logs: dict[str, list[str]]) -> None:
        for role, lines in logs.items():
            cause = cause_in("\n".join(lines))
            if cause is not None:
                advice = f"Check: {cause.check}. Remedy: {cause.remedy}."
                self._show(f"  From {role}'s log: {cause.means} {advice}")

    def steps(self, result: StepResult) -> list[str]:
        """The steps that had this result, each with decode's device."""
        return [
            f"{step['step']} ({pair['decode']})"
            for pair in self.report["pairs"]
            for step in pair["steps"]
            if step["result"] == result
        ]


def _pairs(prefill: HostReport, decode: HostReport, is_alone: bool) -> list[tuple[str, str]]:
    """Pairs that use every device of both hosts.

    On one host, each sends to the next. Raises Failed.
    """
    for name in ("kvpoll", "transport"):
        if prefill[name] != decode[name]:
            raise Failed(
                f"prefill has {name} {prefill[name]} and decode has {decode[name]}; "
                "use the same on both hosts"
            )
    sources = prefill["devices"]
    targets = decode["devices"]
    count = max(len(sources), len(targets))
    shift = 1 if is_alone else 0
    return [
        (sources[at % len(sources)], targets[(at + shift) % len(targets)]) for at in range(count)
    ]
