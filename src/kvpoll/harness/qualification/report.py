"""The report of ``kvpoll doctor --hosts``.

Its parts are dictionaries, because they travel between the hosts as MessagePack and are written as
JSON without a conversion.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal, NotRequired, TypedDict

from kvpoll.spec.conclusion import Conclusion

StepResult = Literal["ok", "unproven", "failed"]
"""How a check has ended. It is "unproven" if these hosts cannot show what it tests."""


class HostReport(TypedDict):
    """The set-up of one host.

    * kvpoll: its release.
    * options: the transport's. server_options: all of kvpoll's options in the server.
    * devices: those that are tested. gpus: the properties of all.
    * rdma: "up" or "down", for each NIC.
    * leads: what the checks of the set-up have observed, by the name of its cause.
    * packages: the releases of the installed packages that matter to a transfer.
    """

    host: str
    kvpoll: str
    transport: str
    options: Mapping[str, object]
    engine: str
    server_options: Mapping[str, object]
    devices: list[str]
    gpus: list[str]
    rdma: dict[str, str]
    leads: dict[str, str]
    system: str
    packages: dict[str, str]
    environment: dict[str, str]


class StepReport(TypedDict):
    """One check: its name, its result, and what it has measured or why it has not passed."""

    step: str
    result: StepResult
    note: str


class PairReport(TypedDict):
    """The checks between one device of prefill and one of decode.

    logs: by role, the end of what its test processes have printed. It is added after the last step.
    """

    prefill: str
    decode: str
    figures: dict[str, float | str]
    steps: list[StepReport]
    logs: NotRequired[dict[str, list[str]]]


class Report(TypedDict):
    """The whole file.

    * complete: the run was not interrupted.
    * problem: what has failed outside any step.
    * hosts: by role.
    """

    format: int
    time: str
    healthy: bool
    complete: bool
    problem: str | None
    hosts: dict[str, HostReport]
    pairs: list[PairReport]


def conclude(report: Report) -> Conclusion:
    """Return the verdict on the path. An unproven step leaves it open."""
    steps = [step for pair in report["pairs"] for step in pair["steps"]]
    undecided = [
        f"{step['step']} is unproven: {step['note']}"
        for step in steps
        if step["result"] == "unproven"
    ]
    if not report["complete"]:
        undecided.append("the checks did not end; run them again")
    has_failed = any(step["result"] == "failed" for step in steps)
    return Conclusion(is_broken=bool(report["problem"]) or has_failed, undecided=undecided)
