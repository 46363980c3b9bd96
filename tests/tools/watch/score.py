"""Compares the watcher's alarms with the fuzzer's violations, in the folders that `fuzzed` wrote.

The exit status is 1 if a case without a violation has an alarm, if the watcher had an error,
or if skewed clocks change a verdict.
"""

import argparse
import json
import sys
import tempfile
from collections import Counter
from pathlib import Path

from support.recordings import copy_with_skew

from kvpoll.engines.watch.checks import Recordings

SKEW_S = 1800.0


def alarms_in(folder):
    report = Recordings([str(folder)]).finish()
    return sorted((finding.kind.name, finding.count) for finding in report.findings), report


def verdict_of(report):
    causes = sorted((group.first.result, group.first.cause, group.count) for group in report.groups)
    findings = sorted((finding.kind.name, finding.count) for finding in report.findings)
    return report.verdict, findings, causes


def changes_with_skew(folder, report):
    for skew_s in (SKEW_S, -SKEW_S):
        with tempfile.TemporaryDirectory() as copy:
            copy_with_skew(folder, Path(copy), prefill=skew_s, decode=-skew_s)
            if verdict_of(alarms_in(copy)[1]) != verdict_of(report):
                return True
    return False


def score(folder):
    """Return the counts of one connector's cases, and the problems among them."""
    counts = Counter()
    by_violation = {}
    problems = []
    for truth_path in sorted(folder.glob("*/truth.json")):
        case = truth_path.parent
        truth = json.loads(truth_path.read_text())
        counts["tested"] = truth["tested"]
        if "refused" in truth:
            counts["refused"] += 1
            continue
        alarms, report = alarms_in(case)
        kinds = {f"{each['invariant']} {each['kind']}" for each in truth["violations"]}
        counts["requests that moved KV"] += report.moved
        counts["with a violation" if kinds else "without a violation"] += 1
        counts["with a violation and an alarm"] += bool(kinds and alarms)
        for kind in kinds:
            seen = {finding.kind.invariant for finding in report.findings}
            is_seen = bool(report.wrong_kv) if "WrongData" in kind else kind.split()[0] in seen
            by_violation.setdefault(kind, {"seen": [], "missed": []})
            by_violation[kind]["seen" if is_seen else "missed"].append(case.name)
        counts["with an outage"] += bool(report.outages)
        if report.outages and not kinds:
            problems.append(f"{case}: an outage without a violation: {report.outages[0].cause}")
        if alarms and not kinds:
            counts["false alarms"] += 1
            problems.append(f"{case}: an alarm without a violation: {alarms}")
        if (case / "has-failed").exists() or not any(case.glob("*.jsonl")):
            problems.append(f"{case}: the watcher has failed")
        if changes_with_skew(case, report):
            problems.append(f"{case}: skew changes the verdict")
    return counts, by_violation, problems


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folders", nargs="+", type=Path)
    parser.add_argument("--names", action="store_true", help="name the cases of each violation")
    arguments = parser.parse_args()
    has_failed = False
    for folder in arguments.folders:
        counts, by_violation, problems = score(folder)
        print(f"{folder}: {counts.pop('tested', 'no cases')}")
        print(*(f"  {name}: {count:,}" for name, count in counts.items()), sep="\n")
        for kind, cases in sorted(by_violation.items()):
            print(f"  {kind}: {len(cases['seen'])} seen, {len(cases['missed'])} missed")
            if arguments.names:
                print(
                    *(f"    {how}: {' '.join(names[:40])}" for how, names in cases.items()),
                    sep="\n",
                )
        print(*problems, sep="\n")
        has_failed = has_failed or bool(problems) or not counts
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
