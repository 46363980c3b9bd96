"""Which branches of ``statemachine/`` do the real-engine tests execute that no simulation or
exploration does?

    sameness.py measure FILE COMMAND...   run a command under coverage.py, and store the branches
                                          that it executes
    sameness.py report FILE               compare the simulations in FILE with the engines in
                                          reports/results/sameness/

``make sameness`` runs both (``tests/README.md``). The report fails for a branch without a reason in
``reasons.toml``, and for a reason without a branch.
"""

from __future__ import annotations

import json
import os
import shlex
import subprocess
import sys
import tempfile
import tomllib
from collections import defaultdict
from collections.abc import Iterable, Mapping
from importlib.metadata import version
from pathlib import Path
from typing import NamedTuple

from tools.sameness.branches import CALLED, Branch, Ran, branches

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[2]
CODE = ROOT / "statemachine"
ENGINES = ROOT / "reports" / "results" / "sameness"


class Measured(NamedTuple):
    """One measuring step: the arguments of its command, its exit status, and the branches that it
    executed.
    """

    arguments: str
    status: int
    ran: set[Branch]

    def store(self, path: Path) -> None:
        by_function = defaultdict(list)
        for function, source in sorted(self.ran):
            by_function[function].append(source)
        rows = ",\n".join(
            f"{json.dumps(function)}: {json.dumps(each)}" for function, each in by_function.items()
        )
        head = f'"arguments": {json.dumps(self.arguments)}, "status": {self.status}'
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f'{{{head}, "ran": {{\n{rows}\n}}}}\n', encoding="utf-8")

    @staticmethod
    def load(path: Path) -> Measured:
        stored = json.loads(path.read_text(encoding="utf-8"))
        ran = {
            Branch(function, source) for function, each in stored["ran"].items() for source in each
        }
        return Measured(stored["arguments"], stored["status"], ran)


def sources() -> dict[str, str]:
    return {
        path.relative_to(CODE).as_posix(): path.read_text(encoding="utf-8")
        for path in sorted(CODE.rglob("*.py"))
    }


def measure(command: list[str]) -> Measured:
    """Run a command, and collect from all its processes."""
    before = sources()
    with tempfile.TemporaryDirectory() as folder:
        path = os.pathsep.join(filter(None, [str(HERE / "startup"), os.environ.get("PYTHONPATH")]))
        status = subprocess.call(
            command, env=os.environ | {"PYTHONPATH": path, "KVPOLL_SAMENESS_ARCS": folder}
        )
        ran = _analyse(Path(folder))
    if sources() != before:
        raise SystemExit("statemachine/ was edited during the measurement; run it again")
    if not ran:
        raise SystemExit(
            f"{command[0]} executed nothing of {CODE}; is kvpoll installed there from this checkout?"
        )
    found = {branch for name, each in ran.items() for branch in branches(name, before[name], each)}
    return Measured(shlex.join(command[1:]), status, found)


def _analyse(folder: Path) -> dict[str, Ran]:
    """Have coverage.py turn the recorded arcs into statements and jumps."""
    import coverage

    arcs = defaultdict(set)
    for path in folder.glob("*.jsonl"):
        *lines, _torn = path.read_text(encoding="utf-8").split("\n")
        for name, start, end in (arc for line in lines for arc in json.loads(line)):
            if Path(name).is_relative_to(CODE):
                arcs[name].add((start, end))
    if not arcs:
        return {}
    analysis = coverage.Coverage(data_file=None, branch=True, config_file=False)
    analysis.get_data().add_arcs(arcs)
    analysis.json_report(outfile=str(folder / "report.json"))
    files = json.loads((folder / "report.json").read_text(encoding="utf-8"))["files"]
    return {
        Path(name).resolve().relative_to(CODE).as_posix(): Ran(
            set(each["executed_lines"]), each["executed_branches"]
        )
        for name, each in files.items()
    }


def only_on_engines(on_engines: set[Branch], simulated: set[Branch]) -> list[Branch]:
    """The difference. A function that no simulation calls is one entry, whatever its branches."""
    return sorted(
        each
        for each in on_engines - simulated
        if each.source == CALLED or Branch(each.function, CALLED) in simulated
    )


def read_reasons(text: str) -> dict[Branch, str]:
    """``reasons.toml``: a table for each function, with a key for each branch."""
    tables = tomllib.loads(text)
    return {
        Branch(function, source): why
        for function, table in tables.items()
        for source, why in table.items()
    }


def complaints(entries: list[Branch], reasons: Mapping[Branch, str]) -> list[str]:
    """Entries without a reason, and reasons without an entry."""
    missing = [
        ("no simulation runs this, and it has no reason", each)
        for each in entries
        if not reasons.get(each)
    ]
    stale = [("this reason has no entry", each) for each in reasons if each not in entries]
    return [
        f"{what}: [{json.dumps(each.function)}] {json.dumps(each.source)}"
        for what, each in missing + stale
    ]


def _table(head: str, rows: Iterable[Iterable[object]]) -> list[str]:
    lines = [
        "| " + " | ".join(str(cell).replace("|", "\\|") for cell in row) + " |" for row in rows
    ]
    return [head, "|---" * (head.count("|") - 1) + "|", *lines, ""]


def report(
    simulations: Measured, engines: Mapping[str, Measured], reasons: Mapping[Branch, str]
) -> tuple[str, list[str]]:
    """The page, and what is wrong."""
    present = {branch for name, text in sources().items() for branch in branches(name, text)}
    measured = {branch for each in engines.values() for branch in each.ran}
    entries = only_on_engines(measured & present, simulations.ran)
    steps = {**engines, "simulations": simulations}
    wrong = complaints(entries, reasons)
    wrong += [
        f"{name}: its command ended with status {each.status}"
        for name, each in steps.items()
        if each.status
    ]
    wrong += [] if engines else ["no engine has been measured"]
    lines = [
        "# Branches that only real engines execute",
        "",
        "The simulator and real engines run the same protocol code. This page lists the branches",
        "that ran in an engine but in no simulation, and explains each.",
        "",
        f"Generated by `make sameness` with kvpoll {version('kvpoll')}; "
        "see [the method](../../tests/tools/README.md#compare-with-real-engines).",
        "",
        f"`statemachine/` has {len(present)} branches. The real-engine tests execute {len(measured & present)}, and "
        f"simulations and explorations execute {len(measured & present & simulations.ran)} of those. "
        f"Branches that ran in an engine and no longer exist: {len(measured - present)}.",
        "",
        *_table(
            "| Measurement | Arguments of Python | Exit status | Branches |",
            (
                (name, f"`{each.arguments}`", each.status, len(each.ran & present))
                for name, each in steps.items()
            ),
        ),
        *_table(
            "| Function | Branch | Why no simulation runs it |",
            (
                (f"`{each.function}`", f"`{each.source}`", reasons.get(each) or "**No reason.**")
                for each in entries
            ),
        ),
    ]
    return "\n".join(lines), wrong


def main(arguments: list[str]) -> int:
    if len(arguments) > 2 and arguments[0] == "measure":
        measured = measure(arguments[2:])
        measured.store(Path(arguments[1]))
        print(f"{arguments[1]}: {len(measured.ran)} branches")
        return measured.status
    if len(arguments) != 2 or arguments[0] != "report":
        raise SystemExit(__doc__)
    if not Path(arguments[1]).is_file():
        raise SystemExit(f"{arguments[1]} does not exist; run make sameness-simulations first")
    engines = {path.stem: Measured.load(path) for path in sorted(ENGINES.glob("*.json"))}
    if not engines:
        raise SystemExit(f"{ENGINES} has no measurement; run make sameness-vllm or -sglang first")
    reasons = read_reasons((HERE / "reasons.toml").read_text(encoding="utf-8"))
    page, wrong = report(Measured.load(Path(arguments[1])), engines, reasons)
    ENGINES.with_suffix(".md").write_text(page, encoding="utf-8")
    print(*wrong, f"reports/results/sameness.md: {len(wrong)} to fix", sep="\n")
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
