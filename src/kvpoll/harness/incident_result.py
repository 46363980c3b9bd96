"""What a scenario on two real servers has shown. The fields are the keys of ``--json``."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from kvpoll.harness.servers.server import ANSWER_S

LOOKS_S: Final = (1, 15, 60)
"""Seconds after the last answer at which the held memory is measured."""

RIGHT: Final = "the right answer"
TIE: Final = "a right answer, with another token at a tie"
WRONG: Final = "WRONG TOKENS"
LEFT: Final = "the client has left"
NOTHING: Final = f"no answer in {ANSWER_S:g} s"
SERVED: Final = (RIGHT, TIE)


@dataclass(frozen=True)
class Answer:
    """What a client got. ``told`` is one of the constants above, or the server's error message."""

    rid: str
    asked_s: float
    took_s: float
    told: str


@dataclass
class Result:
    """The result of one incident.

    * held: for each server, the tokens of its KV cache that requests held at each of ``LOOKS_S``,
      or None if it did not report them.
    * ended: the servers that exited by themselves.
    * fired, unfired: the faults that acted, and those that did not.
    * broken: the protocol violations in the traces of kvpoll's endpoints.
    * marks: the notable events in those traces.
    * untested: what the servers did not run as the scenario asks, one sentence each.
    """

    scenario: str
    engine: str
    connector: str
    answers: list[Answer] = field(default_factory=list)
    probes: list[Answer] = field(default_factory=list)
    held: dict[str, list[int | None]] = field(default_factory=dict)
    ended: list[str] = field(default_factory=list)
    unfired: list[str] = field(default_factory=list)
    broken: list[str] = field(default_factory=list)
    marks: list[str] = field(default_factory=list)
    fired: list[str] = field(default_factory=list)
    untested: list[str] = field(default_factory=list)

    @property
    def problems(self) -> list[str]:
        """One sentence for each thing that went wrong, or never happened."""
        return [*self.failures, *(f"fault {fault} never did anything" for fault in self.unfired)]

    @property
    def failures(self) -> list[str]:
        """One sentence for each thing that went wrong."""
        problems = []
        for answer in self.answers:
            if answer.told in (WRONG, NOTHING):
                problems.append(f"{answer.rid}: {answer.told}")
        for probe in self.probes:
            if probe.told not in SERVED:
                problems.append(f"{probe.rid}, after all faults: {probe.told}")
        for name, held in self.held.items():
            if held[-1]:
                problems.append(f"{name} still holds {held[-1]:,} tokens")
        problems += [f"{name} ended by itself" for name in self.ended]
        return problems + self.broken
