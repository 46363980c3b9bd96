"""The result of a search."""

from __future__ import annotations

from dataclasses import dataclass, field

from kvpoll.fuzzing.case import Case
from kvpoll.fuzzing.findings.finding import Finding
from kvpoll.spec.conclusion import Conclusion


@dataclass
class SweptStage:
    """How far a search has got with one stage of the sweep.

    * title: what the stage covers.
    * cases: how many it has.
    * played: those that have run.
    * refused: those that could not run, because the tested code refuses their deployment.
    * unfired: those that have run, but never made the library call that their fault waited for.
    """

    title: str
    cases: int
    played: int = 0
    refused: int = 0
    unfired: int = 0

    @property
    def is_complete(self) -> bool:
        """Whether every case has run."""
        return self.played == self.cases

    @property
    def covered(self) -> int:
        """The cases that have run with all of their faults."""
        return self.played - self.unfired


@dataclass
class Report:
    """What a search has done so far.

    * findings: the new ones, each added when it has been shrunk or when the search ends.
    * sightings: each case that has shown a new violation, or a new way to one. It is added at once,
      and is not shrunk.
    * sweep: the progress of each stage of the sweep.
    * cases: those of the sweep and the random ones. runs: also those for shrinking.
    * loaded: the cases in which decode used transferred KV.
    * unrepeatable: the findings that did not show again.
    * unexamined: the violations with a finding's symptom that there was no time to shrink.
    * refused: how often a deployment did not start, by reason.
    * gaps: those of the reasons that name a missing stand-in, which may show after the start too.
    * elapsed_s, cpu_s: since the start, including imports. CPU time is that of all processes.
    * exploring_cpu_s, shrinking_cpu_s: the CPU time for new cases, and for shrinking.
    * tested: the code and its release.
    * known: the violations that the file of known findings explains. matched: the same by entry.
    * outcomes: at the end of a search with such a file, what it records about the cases.
    * branches: how many were reached, in the "connector" and in the "scheduler".
    * functions: how many the connector has. never_ran: those that no case has run, by file.
    * untraced: why these three are empty, if they are.
    * corpus: the cases to keep, in a search that was given a corpus.

    It is true only if the search has used its budget, and has no new finding.
    """

    findings: list[Finding] = field(default_factory=list)
    cases: int = 0
    runs: int = 0
    unrepeatable: int = 0
    elapsed_s: float = 0.0
    cpu_s: float = 0.0
    interrupted: bool = False
    tested: str = ""
    known: int = 0
    unexamined: int = 0
    loaded: int = 0
    refused: dict[str, int] = field(default_factory=dict)
    matched: dict[str, int] = field(default_factory=dict)
    outcomes: dict[str, list[str]] = field(default_factory=dict, repr=False)
    branches: dict[str, int] = field(default_factory=dict)
    functions: int = 0
    never_ran: dict[str, list[str]] = field(default_factory=dict, repr=False)
    untraced: str = ""
    corpus: list[Case] = field(default_factory=list, repr=False)
    exploring_cpu_s: float = 0.0
    shrinking_cpu_s: float = 0.0
    sightings: list[Finding] = field(default_factory=list, repr=False)
    sweep: list[SweptStage] = field(default_factory=list, repr=False)
    gaps: set[str] = field(default_factory=set, repr=False)

    @property
    def conclusion(self) -> Conclusion:
        """The verdict of a search that has ended, and what is missing for one."""
        undecided = ["the search was interrupted; let it end"] if self.interrupted else []
        no_case = [] if self.cases else ["no case has run; raise the budget"]
        return Conclusion(is_broken=bool(self.findings), undecided=undecided, idle=no_case)

    def __bool__(self) -> bool:
        return bool(self.conclusion)
