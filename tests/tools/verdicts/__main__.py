"""Compare the tools on a sample of the cases; exit status 1 if two verdicts contradict each other.

Every case is simulated. It is explored if that breaks something, and otherwise by turns.
"""

import argparse
import contextlib
import sys
from collections import Counter

from tools import sampling
from tools.verdicts import cases, compare

from kvpoll.spec.source import BadInput

GENERATED = 72
"""Two scenarios for each kind of fault."""

SHARE = 0.35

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
    "contradictions": "Contradictions",
}


class Comparison:
    """Counts the comparisons, and prints each contradiction."""

    def __init__(self):
        self.counts = Counter()

    def _report(self, subject, sentences):
        for sentence in sentences:
            self.counts["contradictions"] += 1
            print(f"\rCONTRADICTION {subject}: {sentence}", flush=True)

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


def compared(name):
    """Return the counts of one scenario."""
    comparison = Comparison()
    comparison.add_scenario(name)
    return comparison.counts


def sampled_names(sample):
    seeds = range(sample.first_seed, sample.first_seed + sample.count(GENERATED))
    bundled = sample.among([*filter(cases.may_be_small, cases.bundled())])
    generated = [f"{cases.GENERATED}{seed}" for seed in seeds]
    return list(dict.fromkeys([*sample.kept(), *bundled, *generated]))


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("scenarios", nargs="*", help="only these, such as generated-17")
    given, sample = sampling.parse(parser, "verdicts", SHARE)
    counts = Counter()
    for name, found in sample.results(compared, given.scenarios or sampled_names(sample)):
        counts += found
        if found["contradictions"]:
            sample.keep(name)
    print(f"A search stopped at {compare.STATES:,} states.")
    for key, title in ROWS.items():
        print(f"{counts[key]:>7,}  {title}")
    return 1 if counts["contradictions"] else 0


if __name__ == "__main__":
    sys.exit(main())
