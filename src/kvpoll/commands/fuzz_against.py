"""``kvpoll fuzz --against``: prints and saves what two source trees do differently."""

from __future__ import annotations

import argparse
import math
import re
import shlex
from collections import Counter
from pathlib import Path
from typing import Any, Final

import msgspec

from kvpoll.commands.fuzz_files import unused_path
from kvpoll.commands.options import folder_to_write
from kvpoll.commands.screen import INTERRUPTED, Screen, plural
from kvpoll.commands.status import exit_status
from kvpoll.fuzzing import api
from kvpoll.fuzzing.comparing.result import Comparison, Difference, LabelledHunk
from kvpoll.fuzzing.findings import markdown
from kvpoll.fuzzing.findings.finding import FORMATS
from kvpoll.fuzzing.named import Named

HUNKS_SHOWN: Final = 60
NAMES_SHOWN: Final = 3
DIFFERENCE_KEYS: Final = (
    "kind", "what", "before", "after", "case", "cases", "found_cpu_s", "is_shrunk",
)  # fmt: skip

TEST: Final = '''"""Fails while the two source trees differ in this case."""

from pathlib import Path

from kvpoll.testing import compare


def test_{name}():
    case = Path(__file__).with_name({file!r})
    result = compare({arguments}, case=case)
    assert result.differences == []
    assert result.gaps == []
'''


def compare(named: Named, arguments: argparse.Namespace, screen: Screen) -> int:
    """Compare, print the result, and return the exit status."""
    is_replay = arguments.replay is not None
    folder = None
    if arguments.out or not is_replay:
        folder = folder_to_write(Path(arguments.out or "findings"))
    budget_s = math.inf if arguments.sweep else arguments.budget or api.COMPARISON_CPU_S
    announced: set[str] = set()
    with screen.status("importing both trees", in_logs=True) as show_status:

        def progress(result: Comparison) -> None:
            show_status(_totals(result))
            for difference in result.differences:
                if difference.title not in announced and not arguments.json:
                    announced.add(difference.title)
                    screen.say(f"seen after {result.cpu_s:,.0f} s of CPU: {difference.title}")

        result = api.compare(
            against=arguments.against,
            case=arguments.replay,
            budget_s=budget_s,
            cases=arguments.cases,
            progress=progress,
            log=arguments.log,
            **named._asdict(),
        )
    paths = [
        folder and _save(each, folder, named, arguments.against) for each in result.differences
    ]
    if arguments.json:
        screen.json(_as_json(result, paths))
    else:
        for difference, path in zip(result.differences, paths, strict=True):
            _show_difference(difference, path, named, arguments, screen)
        _show_summary(result, screen)
    return INTERRUPTED if result.interrupted else exit_status(result.conclusion, screen)


def _save(difference: Difference, folder: Path, named: Named, against: Path) -> Path:
    """Save the case with its trace, its test, and for a new violation a bug report."""
    finding = difference.finding
    words = re.findall(r"\w+", f"{difference.kind} {difference.what}")
    path = unused_path(folder, "-".join(words[:6]))
    target = shlex.join(named.words())
    if finding is None:  # The comparison was interrupted.
        path.write_bytes(msgspec.json.encode({"kvpoll_fuzz": FORMATS[-1], "case": difference.case}))
    else:
        finding.save(path, target)
        if difference.kind == "new" and finding.violations:
            path.with_suffix(".md").write_text(markdown.report(finding, target), encoding="utf-8")
    settings = named._asdict().items() - Named(named.backend)._asdict().items()
    given = [repr(named.backend), repr(str(against))]
    given += [f"{name}={value!r}" for name, value in sorted(settings)]
    name = _test_of(path).stem.removeprefix("test_")
    text = TEST.format(name=name, file=path.name, arguments=", ".join(given))
    _test_of(path).write_text(text, encoding="utf-8")
    return path


def _test_of(path: Path) -> Path:
    return path.with_name(f"test_{path.stem.replace('-', '_')}.py")


def _show_difference(
    difference: Difference,
    path: Path | None,
    named: Named,
    arguments: argparse.Namespace,
    screen: Screen,
) -> None:
    screen.say(f"\n{difference!r}")
    if arguments.replay is None:
        remark = "" if difference.is_shrunk else "; not fully shrunk"
        screen.say(f"  seen in {plural(difference.cases, 'case')}{remark}")
    if path:
        words = [*named.words(), "--against", str(arguments.against), "--replay", str(path)]
        screen.say(f"  {shlex.join(['kvpoll', 'fuzz', *words])}")
        screen.say(f"  {shlex.join(['pytest', str(_test_of(path))])}")


def _show_summary(result: Comparison, screen: Screen) -> None:
    screen.say()
    screen.say(f"old: {result.old_title}, from {_places(result, 0)}")
    screen.say(f"new: {result.new_title}, from {_places(result, 1)}")
    order = ["differs", "not reached", "reached"]
    hunks = sorted(result.hunks, key=lambda each: (not each.is_own, order.index(each.label)))
    for labelled in hunks[:HUNKS_SHOWN]:
        screen.say(f"  {_label(labelled):<19}{labelled.hunk}{_extent(labelled)}")
    if hunks[HUNKS_SHOWN:]:
        screen.say(f"  and {len(hunks) - HUNKS_SHOWN:,} more, which --json lists")
    if hunks:
        counts = Counter(map(_label, hunks))
        parts = "; ".join(f"{label}: {count:,}" for label, count in counts.items())
        screen.say(f"{plural(len(hunks), 'changed hunk')} ({parts})")
    elif not (result.gaps or result.interrupted):
        screen.say("no file that the target loads has changed, apart from comments and layout")
    if result.unloaded:
        screen.say(f"changed, but not loaded by the target: {_some(result.unloaded)}")
    if result.standing:
        invariants = ", ".join(sorted({name.partition(",")[0] for name in result.standing}))
        screen.say(f"left out, because both trees have them: violations of {invariants}")
    screen.say(_totals(result), "bold")


def _places(result: Comparison, tree: int) -> str:
    return _some([str(pair[tree]) for pair in result.packages.values()])


def _some(names: list[str]) -> str:
    more = f" and {len(names) - NAMES_SHOWN:,} more" if names[NAMES_SHOWN:] else ""
    return ", ".join(names[:NAMES_SHOWN]) + more


def _label(labelled: LabelledHunk) -> str:
    return "reached, no effect" if labelled.label == "reached" else labelled.label


def _extent(labelled: LabelledHunk) -> str:
    ran, statements = labelled.statements_run, labelled.hunk.statements
    return f"; only {ran} of its {statements} statements ran" if 0 < ran < statements else ""


def _totals(result: Comparison) -> str:
    new = len(result.new_violations)
    others = plural(len(result.differences) - new, "other difference")
    played = f"{result.cases:,} of {plural(result.total, 'case')}"
    return f"{plural(new, 'new violation')} and {others} in {played} ({result.cpu_s:,.0f} s of CPU)"


def _as_json(result: Comparison, paths: list[Path | None]) -> dict[str, Any]:
    differences = [
        {name: msgspec.to_builtins(getattr(difference, name)) for name in DIFFERENCE_KEYS}
        | {"file": path and str(path), "test": path and str(_test_of(path))}
        for difference, path in zip(result.differences, paths, strict=True)
    ]
    hunks = [
        {name: getattr(each.hunk, name) for name in ("file", "line", "function", "is_deletion")}
        | {"label": each.label, "statements": each.hunk.statements}
        | {"statements_run": each.statements_run}
        for each in result.hunks
    ]
    packages = {
        name: {"old": str(pair.old), "new": str(pair.new)} for name, pair in result.packages.items()
    }
    converted = {"differences": differences, "hunks": hunks, "packages": packages}
    return vars(result) | converted | result.conclusion.as_json()
