"""Runs the tools on one case, and finds where their verdicts contradict each other."""

import functools
from dataclasses import dataclass, field

from tools.verdicts.cases import Case, profile_of, protocol_of, scenario_named

from kvpoll.proof import prove
from kvpoll.sim.explorer import counterexample
from kvpoll.sim.explorer.explore import Limits, explore
from kvpoll.sim.inputs.scenario import parse_scenario
from kvpoll.sim.simulator.run import Run
from kvpoll.spec.protocol import load
from kvpoll.spec.source import BadInput, Source

STATES = 13_000
"""A search stops here. A scenario is small enough if the search of its own profile does not."""

SEEDS_OF_A_BUDGET = 3
"""The simulator draws other faults from a budget for each seed."""

LEAKS = ["R1 Leftovers", "R1 NeverIdle"]
"""Pages that only come back late also break R1, but the proof has no time limits."""

CONTRADICTED_BY = {
    "page-lifetime": ["S1", "L8"],
    "kept-promises": ["S1", "S5"],
    "freed-once": ["S8"],
    "complete-success": ["S5"],
    "own-pages": ["S5"],
    "own-prompt": ["S5"],
    "accepts-own": ["L8"],
    "poll-order": ["S3"],
    "one-request": ["S12"],
    "request-ends": ["L1", "L2", *LEAKS],
    "succeeds": ["L8", "L4"],
    "notifies-peer": ["L2"],
    "pages-return": LEAKS,
    "room-deleted": ["R2", *LEAKS],
    "acknowledges": LEAKS,
    "no-illegal-fact": ["S10"],
    "all-registered": ["O2 FalselyReady", "L4", "L8"],
    "serves-routes": ["L4", "L8"],
    "lists-ranks": ["L4", *LEAKS],
    "retries": ["L4"],
    "registers": ["L4", "L8"],
    "paced": [],  # R3 also counts lookups, and does not say which call was too frequent.
    "no-storm": [],  # Nor does it say whether the tables have sent the messages.
    "unregisters": LEAKS,
    "right-rank": ["S6"],
    "finds-rank": ["L4", "L8"],
    "least-poll": ["S7"],
    "all-free": ["S1"],
    "one-decision": ["S7"],
    "no-orphan": LEAKS,
}
"""For each property of the proof, the violations that contradict it.

An entry is an invariant, or that and the class of its evidence. If several properties name one
violation, it takes all of them to rule it out.
"""


@dataclass
class Findings:
    """What the simulator and the explorer have found in one case.

    * simulated: the invariants that some seed has broken.
    * runs: the violations of each run and of each replayed counterexample, in the words of
      ``CONTRADICTED_BY``.
    * is_explored, is_complete: there was a search, and it has ended.
    * passed: the invariants that a complete search has checked and not broken.
    * replayed, not_replayed: those that the search has broken, by what their files do.
    """

    case: Case
    simulated: set = field(default_factory=set)
    runs: list = field(default_factory=list)
    is_explored: bool = False
    is_complete: bool = False
    passed: set = field(default_factory=set)
    replayed: set = field(default_factory=set)
    not_replayed: set = field(default_factory=set)

    @property
    def broken(self):
        return self.simulated | self.replayed


def _violations(outcome):
    with_evidence = {
        f"{name} {type(violated.evidence).__name__}"
        for name, violated in outcome.violations.items()
    }
    return outcome.violations.keys() | with_evidence


def simulate(case):
    """Return what the simulator finds. Raises BadInput if it cannot run the case."""
    scenario = scenario_named(case.scenario)
    findings = Findings(case)
    has_budget = scenario.budget and not scenario.faults
    for seed in range(SEEDS_OF_A_BUDGET if has_budget else 1):
        faults = scenario.schedule(seed)
        outcome = Run(protocol_of(scenario), scenario, profile_of(case), seed, faults=faults)()
        findings.simulated |= outcome.violations.keys()
        findings.runs.append(_violations(outcome))
    return findings


def add_search(findings, states=STATES):
    """Explore the case, unless the explorer refuses it, and replay each counterexample's file."""
    scenario = scenario_named(findings.case.scenario)
    protocol = protocol_of(scenario)
    try:
        explored = explore(scenario, protocol, profile_of(findings.case), Limits(states))
    except BadInput:
        return
    findings.is_explored = True
    findings.is_complete = not explored.stopped
    if findings.is_complete:
        findings.passed = protocol.invariants.keys() - explored.unjudged.keys()
        findings.passed -= explored.broken.keys()
    for name, broken in explored.broken.items():
        text = counterexample.write(protocol, explored, broken)
        violations = _replay(text) if text else set()
        if name in violations:
            findings.replayed.add(name)
            findings.runs.append(violations)
        else:
            findings.not_replayed.add(name)


def _replay(text):
    stored = parse_scenario(Source("counterexample.toml", text), load(), "counterexample")
    protocol = protocol_of(stored)
    profile = protocol.profile(stored.profile, stored.topology.adapter)
    return _violations(Run(protocol, stored, profile)())


def disagreements(findings):
    """Return one sentence for each contradiction between the simulator and the explorer."""
    false_passes = sorted(findings.simulated & findings.passed)
    return [
        *(f"the explorer passes {name}, which the simulator breaks" for name in false_passes),
        *(
            f"the counterexample of {name} does not replay"
            for name in sorted(findings.not_replayed)
        ),
    ]


# -- the proof


@functools.cache
def proof_of(label):
    """Return the proof of a profile, or None if it has defects that only a scenario defines."""
    try:
        return prove(label)
    except BadInput:
        return None


def concerns_proof(findings):
    """Return whether some violation would contradict a property."""
    contradicting = {violation for each in CONTRADICTED_BY.values() for violation in each}
    return any(contradicting & violations for violations in findings.runs)


def _cannot_pair(case):
    """Return whether a case breaks the assumption that a reused room has numbers or a digest."""
    topology = scenario_named(case.scenario).topology
    return not topology.counts_attempts and not topology.has_digest


def false_proofs(findings, proof):
    """Return one sentence for each violation that the proof rules out.

    A run breaks an assumption if it violates an invariant that checks one and contradicts no
    property. Otherwise two violations would excuse each other.
    """
    if _cannot_pair(findings.case) and "identity" in [each.name for each in proof.assumptions]:
        return []
    properties = [each for table in proof.tables for each in table.properties]
    checks = {check for assumption in proof.assumptions for check in assumption.checked_by}
    checks -= {violation.split()[0] for each in CONTRADICTED_BY.values() for violation in each}
    sentences = set()
    for violations in findings.runs:
        for violation in violations:
            against = [
                each for each in properties if violation in CONTRADICTED_BY.get(each.name, ())
            ]
            is_ruled_out = against and all(each.verdict == "proved" for each in against)
            if is_ruled_out and not checks & violations:
                names = ", ".join(sorted({each.name for each in against}))
                sentences.add(f"the proof has {names}, but a run breaks {violation}")
    return sorted(sentences)
