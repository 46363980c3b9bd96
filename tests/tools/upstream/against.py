"""Measures `kvpoll fuzz --against` on the changes of changes.toml, into reports/results/against.md.

    against.py [WORD...]    # WORD selects the changes with this engine, kind, release or number
                            # "compared" or "blind" selects one of the two measurements

Each change is applied to a copy of a released wheel, which is then compared with the release.
"""

import contextlib
import functools
import json
import os
import re
import subprocess
import sys
import tempfile
import time
import tomllib
import zipfile
from pathlib import Path
from typing import Literal

import msgspec

import kvpoll
from kvpoll.fuzzing.comparing.differences import changes_between
from kvpoll.fuzzing.comparing.reach import Reach
from kvpoll.fuzzing.comparing.session import Limits, Session
from kvpoll.fuzzing.comparing.side import Order, Side
from kvpoll.fuzzing.comparing.trees import trees_of
from kvpoll.fuzzing.named import Named

ROOT = Path(__file__).resolve().parents[3]
STORE = ROOT / "reports" / "results" / "against.json"
PAGE = STORE.with_suffix(".md")
BEGIN = "<!-- written by make recall-against -->"
END = "<!-- end of the tables -->"
BUDGET_S = 120
NAMES = {"sglang": "SGLang", "vllm": "vLLM"}
TARGETS = {"sglang": "mooncake", "vllm": "NixlConnector"}


class Change(msgspec.Struct, forbid_unknown_fields=True):
    """One entry. The head of changes.toml explains the keys."""

    kind: Literal["fix", "harmless"]
    engine: Literal["sglang", "vllm"]
    title: str
    release: str
    pr: int | None = None
    older: str = ""
    edits: dict[str, list[list[int]]] = {}
    folder: str = ""
    renames: dict[str, str] = {}


CHANGES = msgspec.convert(
    tomllib.loads(Path(__file__).with_name("changes.toml").read_text())["change"], list[Change]
)


def python_of(engine):
    return ROOT / f".venv-{engine}" / "bin" / "python"


def folder_of(change):
    """Return the folder that has a change's release, which is unpacked unless it is installed."""
    venv = ROOT / f".venv-{change.engine}"
    for found in venv.glob(f"lib/*/site-packages/{change.engine}*-{change.release}.dist-info"):
        return found.parent
    stamp = venv / "releases" / change.release / ".unpacked"
    if not stamp.exists():
        subprocess.run(["make", "-C", ROOT, stamp.relative_to(ROOT)], check=True)
    return stamp.parent


def older_lines(change, file):
    folder = ROOT / f".venv-{change.engine}" / "wheels" / change.older
    if not any(folder.glob("*.whl")):
        pip = [
            python_of(change.engine),
            "-m",
            "pip",
            "download",
            "-qq",
            "--no-deps",
            "--only-binary",
            ":all:",
        ]
        subprocess.run([*pip, "-d", folder, f"{change.engine}=={change.older}"], check=True)
    with zipfile.ZipFile(next(folder.glob("*.whl"))) as wheel:
        return wheel.read(f"{change.engine}/{file}").decode().split("\n")


def changed_texts(change, package):
    """Yield each file that a change alters, with its new text."""
    for file, edits in change.edits.items():
        lines = (package / file).read_text().split("\n")
        for first, removed, *source in reversed(edits):
            inserted = older_lines(change, file)[source[0] - 1 :][: source[1]] if source else []
            lines[first - 1 : first - 1 + removed] = inserted
        yield file, "\n".join(lines)
    for path in (package / change.folder).rglob("*.py") if change.renames else ():
        names = rf"\b({'|'.join(change.renames)})\b"
        text, count = re.subn(names, lambda found: change.renames[found[0]], path.read_text())
        if count:
            yield path.relative_to(package), text


def link_tree(package, copy):
    """Copy a package with hard links. It shares the compiled files, so neither tree compiles."""
    for folder, subfolders, files in os.walk(package):
        subfolders[:] = set(subfolders) - {"__pycache__"}
        target = copy / Path(folder).relative_to(package)
        target.mkdir(parents=True)
        Path(folder, "__pycache__").mkdir(exist_ok=True)
        (target / "__pycache__").symlink_to(Path(folder, "__pycache__"))
        for name in files:
            (target / name).hardlink_to(Path(folder, name))


def measure_in_copy(change, way):
    release = folder_of(change)
    compile_release(change.engine, release)
    package = release / change.engine
    with tempfile.TemporaryDirectory(dir=python_of(change.engine).parents[1]) as scratch:
        old, new = Path(scratch, "old"), Path(scratch, "new")
        for tree in (old, new):
            link_tree(package, tree / change.engine)
        for file, text in changed_texts(change, package):
            (new / change.engine / file).unlink()
            (new / change.engine / file).write_text(text)
        arguments = [__file__, "--measure", TARGETS[change.engine], old, way]
        return json.loads(run_on(change.engine, [new, release], arguments))


def run_on(engine, folders, arguments):
    """Return the output of the engine's Python, with these folders first on its path."""
    path = os.pathsep.join(map(str, [Path(kvpoll.__file__).parents[1], *folders]))
    variables = {"PYTHONPATH": path, "PYTHONWARNINGS": "ignore", "PYTHONDONTWRITEBYTECODE": ""}
    command = [python_of(engine), "-P", *arguments]
    return subprocess.check_output(command, env=os.environ | variables, cwd=command[0].parent)


@functools.cache
def compile_release(engine, release):
    """Play one request, so that no measurement pays for compiling the engine."""
    # With this option, SGLang also builds its C++ extension.
    setup = {"options": ["decode_offload"] if engine == "sglang" else []}
    saved = {"kvpoll_fuzz": 6, "case": {"setup": setup, "steps": [{"step": "request"}]}}
    with tempfile.NamedTemporaryFile("w") as case:
        print(json.dumps(saved), file=case, flush=True)
        run_on(engine, [release], ["-m", "kvpoll", "fuzz", TARGETS[engine], "--replay", case.name])


def measure(target, old_folder, way):
    """Compare the engine on this process's path with a folder, until a violation is new."""
    began_s = time.process_time()
    trees = trees_of(Path(old_folder))
    orders = (Order(Named(target), trees, age, None, True) for age in ("old", "new"))
    with contextlib.ExitStack() as stack:
        old, new = (stack.enter_context(contextlib.closing(Side(order))) for order in orders)
        if way == "blind":
            return {"blind": sweep_blindly(old, new, Reach(trees, old.ready, new.ready).hunks)}
        session = Session(trees, old, new, began_s)
        import_s = session.cpu_s
        session.search(Limits(cpu_s=BUDGET_S), lambda so_far: so_far.new_violations)
        result = session.conclude()
        differences = sorted(result.differences, key=lambda each: each.found_cpu_s)
        return {
            "differences": [[round(d.found_cpu_s), d.kind, d.title] for d in differences],
            "import_s": round(import_s),
            "cases": result.cases,
            "hunks": [labelled.label for labelled in result.hunks],
            "status": int(result.conclusion.status()),
        }


def sweep_blindly(old, new, hunks):
    """Play the sweep in its own order until a violation is new. Only the changed tree's time counts."""
    for count, case in enumerate(new.ready.sweep, 1):
        run = new.play(case)
        if new.cpu_s > BUDGET_S:
            break
        if run.violations or run.refusal:
            changes = changes_between(case, old.play(case), run, hunks)
            if any(change.kind == "new" for change in changes):
                return {"cases": count, "cpu_s": round(new.cpu_s)}
    return {"cases": count, "cpu_s": None}


def first_of(result, kinds=None):
    """Return the time and the title of the first difference within the budget, or None."""
    for cpu_s, kind, title in result["differences"]:
        if cpu_s <= BUDGET_S and kind != "renamed" and (kinds is None or kind in kinds):
            return cpu_s, title
    return None


def with_tables(page, results):
    """Return the page with the tables for these results."""
    measured = [
        (change, results[change.title])
        for change in CHANGES
        if "cases" in results.get(change.title, {})
    ]
    fixes = [pair for pair in measured if pair[0].kind == "fix"]
    differing = sum(bool(first_of(result)) for _, result in fixes)
    violating = sum(bool(first_of(result, ["new"])) for _, result in fixes)
    sweeps = [result["blind"] for _, result in fixes if "blind" in result]
    blind = sum(sweep["cpu_s"] is not None for sweep in sweeps)
    lines = [
        "## Reverted fixes",
        "",
        f"Of {len(fixes)}, {differing} showed a difference, and {violating} a new violation. "
        f"The blind sweep ran on {len(sweeps)} of them{f', and found {blind}' if sweeps else ''}.",
        "",
        "| Bug | Release | First difference | Cases | Hunks reached | Status | Blind sweep |",
        "|---|---|---|--:|--:|--:|---|",
    ]
    for change, result in fixes:
        first = first_of(result)
        found = f"{first[0]} s: {first[1]}" if first else "**none**"
        swept = "not measured"
        if sweep := result.get("blind"):
            swept = f"{sweep['cpu_s']} s" if sweep["cpu_s"] else f"none in {sweep['cases']} cases"
        lines.append(row(change, found, result, swept))
    lines += ["", "## Harmless changes", ""]
    lines += ["| Change | Release | Differences | Cases | Hunks reached | Status |"]
    lines += ["|---|---|---|--:|--:|--:|"]
    for change, result in measured:
        if change.kind == "harmless":
            titles = "; ".join(title for _, _, title in result["differences"])
            lines.append(row(change, titles or "none", result))
    if missing := [change.title for change in CHANGES if change not in (c for c, _ in measured)]:
        lines += ["", "## Not measured", "", *(f"- {title}" for title in missing)]
    head, tail = page.partition(BEGIN)[0], page.partition(END)[2]
    return "\n".join([head + BEGIN, "", *lines, "", END + tail])


def row(change, found, result, *more):
    title = f"{change.title} (#{change.pr})" if change.pr else change.title
    hunks = result["hunks"]
    reached = f"{len(hunks) - hunks.count('not reached')} of {len(hunks)}"
    release = f"{NAMES[change.engine]} {change.release}"
    cells = [title, release, found, result["cases"], reached, result["status"], *more]
    return f"| {' | '.join(map(str, cells))} |"


def main(*words):
    if words[:1] == ("--measure",):
        return print(json.dumps(measure(*words[1:])))
    runs = [
        (c, way)
        for way, kinds in (("compared", ["fix", "harmless"]), ("blind", ["fix"]))
        for c in CHANGES
        if c.kind in kinds and set(words) <= {way, c.engine, c.kind, c.release, str(c.pr)}
    ]
    for change, way in runs:
        result = measure_in_copy(change, way)
        print(f"{change.title}: {result}", flush=True)
        results = json.loads(STORE.read_text())
        results[change.title] = results.get(change.title, {}) | result
        lines = (f"{json.dumps(title)}: {json.dumps(each)}" for title, each in results.items())
        STORE.write_text("{\n" + ",\n".join(lines) + "\n}\n")
        PAGE.write_text(with_tables(PAGE.read_text(), results))
    return None if runs else __doc__


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
