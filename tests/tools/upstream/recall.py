"""Searches released wheels for the bugs of bugs.toml, and writes reports/results/recall.md.

    recall.py SEED [WORD...]         # one default search for each release and backend
    recall.py witnesses [WORD...]    # replay each witness on the releases with and without its bug

WORD selects the bugs with this engine, group, backend or release. The fuzzer is told nothing about
them. A reported case counts if it fits a bug's `shows` and `needs`, and has no such violation in the
release with the fix.
"""

import fcntl
import json
import subprocess
import sys

import msgspec
from tools.upstream import known_bugs, measured_search
from tools.upstream.known_bugs import BUGS, ROOT, as_lines, in_release

from kvpoll.fuzzing.case import Case, count_disturbances, describe

STORE = ROOT / "reports" / "results" / "recall.json"
PAGE = ROOT / "reports" / "results" / "recall.md"
BEGIN = "<!-- written by make recall -->"
END = "<!-- end of the tables -->"
NAMES = {"sglang": "SGLang", "vllm": "vLLM"}


def replay_witnesses(bugs):
    """Store what each witness shows before and after its fix. Returns whether all are valid."""
    witnessed = [bug for bug in bugs if bug.witness]
    # An import takes longer than all cases of a release, so each is imported once.
    together = {}
    for bug in witnessed:
        for release in (bug.present, bug.absent):
            together.setdefault((bug.engine, release, bug.backend), []).append(bug)
    shown = {}
    for (engine, release, backend), group in together.items():
        print(f"replaying on {NAMES[engine]} {release}, {backend}", flush=True)
        for bug in group:
            shown[bug, release] = known_bugs.violations(engine, release, backend, bug.witness)
        known_bugs.close_replayers()

    are_valid = True
    for bug in witnessed:
        before = shown[bug, bug.present]
        after = shown[bug, bug.absent]
        store(bug, "witness", {"before": before, "after": after})
        is_valid = bug.shown_in(before or ()) and after is not None and not bug.shown_in(after)
        print(f"{bug.title}: {'valid' if is_valid else 'INVALID'}", flush=True)
        are_valid = are_valid and is_valid
    return are_valid


def search(seed, bugs):
    """Search the release on this process's path, until all of these bugs have been reported."""

    def conclude(bug, progress, case):
        result = {"seed": seed, "cpu_s": progress.cpu_s, "cases": progress.cases}
        store(bug, "search", result | {"swept": progress.swept, "case": msgspec.to_builtins(case)})
        print(f"{bug.title}: {'found' if case else 'missed'} at {progress.cpu_s} CPU s", flush=True)

    left = list(bugs)
    for progress in measured_search.search(bugs[0].backend, seed):
        for finding in progress.reported:
            for bug in list(left):
                fits = bug.shown_in(as_lines(finding.violations)) and bug.has_trigger(finding.case)
                if fits and bug.is_fixed_for(finding.case):
                    conclude(bug, progress, finding.case)
                    left.remove(bug)
        if not left:
            return
    for bug in left:
        conclude(bug, progress, None)


def store(bug, key, result):
    with STORE.open("r+") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        results = json.load(file)
        results.setdefault(bug.title, {})[key] = result
        lines = (f"{json.dumps(title)}: {json.dumps(each)}" for title, each in results.items())
        STORE.write_text("{\n" + ",\n".join(lines) + "\n}\n")
        PAGE.write_text(with_tables(PAGE.read_text(), results))


def with_tables(page, results):
    """Return the page with the tables for these results."""
    witnessed = [bug for bug in BUGS if bug.group == "known" and bug.witness]
    sections = {
        "Unscreened bugs": [bug for bug in BUGS if bug.group == "unscreened"],
        "Known bugs that need no disturbance": [
            bug for bug in witnessed if count_disturbances(bug.witness) == 0
        ],
        "Known bugs that need one disturbance": [
            bug for bug in witnessed if count_disturbances(bug.witness) == 1
        ],
        "Known bugs that need several disturbances": [
            bug for bug in witnessed if count_disturbances(bug.witness) > 1
        ],
    }
    lines = []
    for heading, bugs in sections.items():
        searches = [results.get(bug.title, {}).get("search") for bug in bugs]
        found = sum(bool(search and search["case"]) for search in searches)
        unsearched = searches.count(None)
        counts = f"Found: {found}. Missed: {len(bugs) - found - unsearched}."
        if unsearched:
            counts += f" Not searched for: {unsearched}."
        lines += [f"## {heading}", "", counts, ""]
        lines += ["| Bug | Release with it, with the fix | CPU time | Reported case |"]
        lines += ["|---|---|---|---|", *map(row, bugs, searches), ""]
    lines += ["## Unscreened bugs that show after tuning", ""]
    lines += ["| Bug | Change to the fuzzer | Witness |", "|---|---|---|"]
    lines += [
        f"| {bug.title} | {bug.tuned} | {in_words(bug.witness)} |" for bug in BUGS if bug.tuned
    ]
    lines += ["", "## Bugs without a witness", "", "| Bug | Why |", "|---|---|"]
    lines += [f"| {bug.title} | {bug.no_witness} |" for bug in BUGS if not bug.witness]
    return "\n".join(
        [page.partition(BEGIN)[0] + BEGIN, "", *lines, "", END + page.partition(END)[2]]
    )


def in_words(case):
    return "; ".join(describe(case)).replace("prefill with one rank, decode with one rank", "1P1D")


def row(bug, search):
    title = f"{bug.title} (#{bug.pr})" if bug.pr else bug.title
    releases = f"{NAMES[bug.engine]} {bug.present}, {bug.absent}; {bug.backend}"
    result = "**missed**" if search else "not searched"
    case = ""
    if search and search["case"]:
        phase = "sweep" if search["swept"] == search["cases"] else "after the sweep"
        result = f"{search['cpu_s']} s, {phase}"
        case = in_words(msgspec.convert(search["case"], Case))
    return f"| {title} | {releases} | {result} | {case} |"


def main(action, *words):
    if action == "search-here":
        seed, *titles = words
        return search(int(seed), [bug for bug in BUGS if bug.title in titles])
    bugs = [bug for bug in BUGS if set(words) <= {bug.engine, bug.group, bug.backend, bug.present}]
    if not bugs or not (action.isdigit() or action == "witnesses"):
        return __doc__
    if action == "witnesses":
        return not replay_witnesses(bugs)
    together = {}
    for bug in bugs:
        if bug.tuned:
            # Finding it now would raise the recall without measuring anything.
            continue
        # Without a witness, whatever fitted a known bug's rule would be another bug.
        if bug.witness or bug.group == "unscreened":
            together.setdefault((bug.engine, bug.present, bug.backend), []).append(bug.title)
    statuses = [
        subprocess.call(in_release(engine, release, __file__, "search-here", action, *titles))
        for (engine, release, _), titles in together.items()
    ]
    return any(statuses)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]) if sys.argv[1:] else __doc__)
