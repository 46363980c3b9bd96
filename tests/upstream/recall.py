"""Searches released wheels for the bugs of bugs.toml, and writes reports/recall.md.

    recall.py SEED [WORD...]

WORD selects the bugs with this engine, half, backend or release. Bugs with the same release and
backend share a search. The fuzzer is told nothing about them. A finding or its variant counts if it
fits a bug's `shows` and `needs`, and its case has no such violation in the release with the fix.

With BASELINE=FOLDER, the fuzzer of that checkout runs instead, and its results are stored beside
ours.
With GUIDED=1, each search has a new corpus.
"""

import fcntl
import itertools
import json
import os
import re
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

import msgspec

from kvpoll.fuzzing.case import Case, describe, ingredients
from kvpoll.fuzzing.playing.runner import Runner, prepare
from kvpoll.fuzzing.system.namespace import isolated
from kvpoll.fuzzing.targets import driver_of
from kvpoll.reports.pages.invariant_names import named
from kvpoll.spec.source import BadInput
from kvpoll.testing import fuzz

ROOT = Path(__file__).resolve().parents[2]
STORE, PAGE = ROOT / "reports" / "recall.json", ROOT / "reports" / "recall.md"
BUGS = {
    each["title"]: each
    for each in tomllib.loads(Path(__file__).with_name("bugs.toml").read_text())["bug"]
}
CPU_S = 300
BASELINE, GUIDED = os.environ.get("BASELINE"), os.environ.get("GUIDED")
BEGIN, END = "<!-- written by make recall -->", "<!-- end of the tables -->"
NAMES = {"sglang": "SGLang", "vllm": "vLLM"}


def in_release(engine, release, *words):
    """Run this script on one release, and return its exit status."""
    folder = Path(f".venv-{engine}", "releases", release)
    if not (ROOT / folder / ".unpacked").exists():
        subprocess.run(["make", "-C", ROOT, folder / ".unpacked"], check=True)
    path = os.pathsep.join([str(ROOT / folder), str(Path(BASELINE or ROOT, "src").resolve())])
    variables = {
        "PYTHONPATH": path,
        "PYTHONHASHSEED": "0",
        "TRITON_INTERPRET": "1",
        "PYTHONWARNINGS": "ignore",
    }
    command = [ROOT / f".venv-{engine}" / "bin" / "python", __file__, *words]
    return subprocess.run(command, env=os.environ | variables).returncode


def shows(bug, finding):
    return [
        each
        for each in finding.violations
        if re.search(bug["shows"], f"{each.invariant} {each.node}: {each.text}")
    ]


def fits(bug, finding):
    has = ", ".join(sorted(ingredients(finding.case)))
    return shows(bug, finding) and all(re.search(each, has) for each in bug.get("needs", ()))


def confirmed(titles, findings):
    """For each bug, the first finding that fits it, and that the release with the fix does not
    show.
    """
    found = {}
    for release, group in itertools.groupby(sorted(titles, key=fixed_in), fixed_in):
        if pairs := [
            (title, each) for title in group for each in findings if fits(BUGS[title], each)
        ]:
            with tempfile.NamedTemporaryFile() as file:
                Path(file.name).write_bytes(
                    msgspec.json.encode([(title, each.case) for title, each in pairs])
                )
                if in_release(*release, "recheck", file.name):
                    sys.exit(f"the replay on {release} has failed")
                found |= dict(reversed(list(itertools.compress(pairs, json.load(file)))))
    return found


def fixed_in(title):
    return BUGS[title]["engine"], BUGS[title]["absent"]


def recheck(name):
    """Replace each pair of a bug and a case in this file by whether the bug is gone. The engine is
    imported once.
    """
    pairs = msgspec.json.decode(Path(name).read_bytes(), type=list[tuple[str, Case]])
    driver = driver_of(BUGS[pairs[0][0]]["backend"])

    def replay():
        prepare(driver)
        runner = Runner(driver)
        for title, case in pairs:
            try:
                yield not shows(BUGS[title], runner.play(case))
            except BadInput:  # a case that cannot run there proves nothing
                yield False

    Path(name).write_text(json.dumps(list(isolated(replay))))


def search(seed, *titles):
    """The limit is CPU time, so that a busy machine changes nothing. It includes the engine's
    import.
    """
    findings = []

    def note(finding):
        print(f"at {finding.found_cpu_s:.0f} s: {finding!r}", file=sys.stderr, flush=True)
        findings.extend([finding] * (finding.found_cpu_s <= CPU_S))

    def stop_when_spent(report):
        if report.cpu_s > CPU_S:
            raise KeyboardInterrupt  # ends the search, and keeps its report

    with tempfile.TemporaryDirectory() as folder:
        more = {"seed": int(seed)} | ({"corpus": Path(folder, "corpus.json")} if GUIDED else {})
        report = fuzz(
            BUGS[titles[0]]["backend"], budget_s=1e6, until=note, progress=stop_when_spent, **more
        )
    if report.interrupted and report.cpu_s <= CPU_S:
        raise KeyboardInterrupt
    found = confirmed(titles, findings)
    for title in titles:
        result = {"cpu_s": round(report.cpu_s), "cases": report.cases, "branches": report.branches}
        if finding := found.get(title):
            broken = shows(BUGS[title], finding)[0].invariant
            result |= {
                "cpu_s": round(finding.found_cpu_s),
                "broken": broken,
                "case": msgspec.to_builtins(finding.case),
            }
        store(title, seed + ", baseline" * bool(BASELINE) + ", guided" * bool(GUIDED), result)
        print(
            f"{title}: {'found' if finding else 'not found'} after {result['cpu_s']} CPU s",
            flush=True,
        )


def store(title, seed, result):
    with STORE.open("r+") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        results = json.load(file)
        results.setdefault(title, {})[seed] = result
        STORE.write_text(
            "{\n"
            + ",\n".join(f"{json.dumps(key)}: {json.dumps(each)}" for key, each in results.items())
            + "\n}\n"
        )
        PAGE.write_text(with_tables(PAGE.read_text(), results))


def with_tables(page, results):
    lines = []
    for half in ("unscreened", "held out", "tuning"):
        bugs = [each for each in BUGS.values() if each["half"] == half]
        lines += [
            f"## {half.capitalize()}",
            "",
            "| Bug | Kind | Release with the bug, with the fix | Seed: CPU time | Smallest case |",
            "|---|---|---|---|---|",
        ]
        lines += [*(row(bug, results.get(bug["title"], {})) for bug in bugs), ""]
        lines += [*branch_table(bugs, results), ""] if half == "held out" else []
    return "\n".join([page.partition(BEGIN)[0] + BEGIN, "", *lines, END + page.partition(END)[2]])


def branch_table(bugs, results):
    yield "| Search | Seed | Cases | Branches of the connector | Of the scheduler |"
    yield "|---|---|---:|---:|---:|"
    searches = {
        f"{NAMES[bug['engine']]} {bug['present']}; {bug.get('connector', bug['backend'])}": bug
        for bug in bugs
    }
    for name, bug in searches.items():
        for seed, each in sorted(results.get(bug["title"], {}).items()):
            yield f"| {name} | {seed} | {each['cases']} | {' | '.join(map(str, each['branches'].values()))} |"


def row(bug, results):
    times = [
        f"{seed}: {each['cpu_s']} s" if "case" in each else f"{seed}: **missed**"
        for seed, each in results.items()
    ]
    cases = [
        f"{each['broken']}: {'; '.join(describe(msgspec.convert(each['case'], Case)))}"
        for each in results.values()
        if "case" in each
    ]
    smallest = named(min(cases, key=len, default="")).replace(
        "prefill with one rank, decode with one rank", "1P1D"
    )
    title = bug["title"] + (f" (#{bug['pr']})" if "pr" in bug else "")
    releases = f"{NAMES[bug['engine']]} {bug['present']}, {bug['absent']}; {bug.get('connector', bug['backend'])}"
    return (
        f"| {title} | {bug['kind']} | {releases} | {'; '.join(times) or 'not run'} | {smallest} |"
    )


def main(seed, *words):
    groups = {}
    for title, bug in BUGS.items():
        if set(words) <= {bug[key] for key in ("engine", "half", "backend", "present")}:
            groups.setdefault((bug["engine"], bug["present"], bug["backend"]), []).append(title)
    return max(
        in_release(engine, release, "search", seed, *titles)
        for (engine, release, _), titles in groups.items()
    )


if __name__ == "__main__":
    action = {"search": search, "recheck": recheck}.get(sys.argv[1])
    sys.exit(action(*sys.argv[2:]) if action else main(*sys.argv[1:]))
