"""Compare the tools on every case; exit status 1 if two verdicts contradict each other.

Every case is simulated. It is explored if that breaks something, and otherwise by turns.
"""

import argparse
import contextlib
import sys
import time
from collections import Counter

from tools.verdicts import cases, compare, defects

from kvpoll.spec.protocol import load
from kvpoll.spec.source import BadInput

GENERATED = 72
"""Two scenarios for each kind of fault."""

TURNS = 29
"""Of the cases that hold in the simulator, one in so many is explored."""

ROWS = {
    "bundled": "Bundled scenarios that are small enough",
    "generated": "Generated scenarios that are small enough",
    "too large": "Scenarios with few ranks and chunks that are still too large, or cannot be explored",
    "simulated": "Cases (a scenario with a profile) in the simulator",
    "explored": "Cases also in the explorer",
    "complete": "Comparisons of a complete search with the simulator",
    "violations": "Invariants that the simulator breaks in those",
    "found": "... that the search breaks too",
    "unchecked": "... that the search lists as not checked",
    "replayed": "Counterexamples replayed from their files",
    "proofs": "Comparisons with the proof, in cases that break an invariant that it speaks of",
    "proved": "... in which it proves any property",
    "listed": "Invariants that a defect's file lists",
    "contradictions": "Contradictions",
}


class Comparison:
    """Counts the comparisons, and prints each contradiction."""

    def __init__(self):
        self.counts = Counter()

    def _report(self, subject, sentences):
        for sentence in sentences:
            self.counts["contradictions"] += 1
            print(f"CONTRADICTION {subject}: {sentence}", flush=True)

    def add_scenario(self, name):
        own, *others = cases.cases_of(name)
        findings = compare.simulate(own)
        compare.add_search(findings)
        self._add(findings)
        if not findings.is_complete:
            self.counts["too large"] += 1
            return
        self.counts["generated" if name.startswith(cases.GENERATED) else "bundled"] += 1
        for case in others:
            with contextlib.suppress(BadInput):  # A profile may need another topology.
                findings = compare.simulate(case)
                if findings.simulated or self.counts["simulated"] % TURNS == 0:
                    compare.add_search(findings)
                self._add(findings)

    def _add(self, findings):
        counts = self.counts
        counts["simulated"] += 1
        counts["explored"] += findings.is_explored
        counts["replayed"] += len(findings.replayed)
        if findings.is_complete:
            counts["complete"] += 1
            counts["violations"] += len(findings.simulated)
            counts["found"] += len(findings.simulated & findings.replayed)
            counts["unchecked"] += len(findings.simulated - findings.replayed - findings.passed)
        self._report(findings.case, compare.disagreements(findings))
        proof = compare.proof_of(findings.case.label) if compare.concerns_proof(findings) else None
        if proof is not None:
            properties = [each for table in proof.tables for each in table.properties]
            counts["proofs"] += 1
            counts["proved"] += any(each.verdict == "proved" for each in properties)
            self._report(findings.case, compare.false_proofs(findings, proof))

    def add_defect(self, defect):
        self.counts["listed"] += len(defect.breaks)
        self._report(defect.name, [f"it does not break {name}" for name in defects.unshown(defect)])


def summary(counts, first_seed, cpu_s):
    lines = [
        f"The generated scenarios had the seeds {first_seed} to {first_seed + GENERATED - 1}. "
        f"A search stopped at {compare.STATES:,} states. It all took {cpu_s / 60:.0f} CPU minutes.",
        "",
        *(f"{counts[key]:>7,}  {title}" for key, title in ROWS.items()),
    ]
    return "\n".join(lines)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("scenarios", nargs="*", help="only these, such as generated-17")
    parser.add_argument("--first-seed", type=int, default=1000, help="of the generated scenarios")
    given = parser.parse_args()
    seeds = range(given.first_seed, given.first_seed + GENERATED)
    names = given.scenarios or [
        *filter(cases.may_be_small, cases.bundled()),
        *(f"{cases.GENERATED}{seed}" for seed in seeds),
    ]
    comparison = Comparison()
    for number, name in enumerate(names, 1):
        print(f"{number}/{len(names)} {name}, after {time.process_time():.0f} CPU s", flush=True)
        comparison.add_scenario(name)
    if not given.scenarios:
        for defect in load().defects.values():
            comparison.add_defect(defect)
    print(summary(comparison.counts, given.first_seed, time.process_time()))
    return 1 if comparison.counts["contradictions"] else 0


if __name__ == "__main__":
    sys.exit(main())
