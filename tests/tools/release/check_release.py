"""Runs what a release needs beyond CI, and records each result in reports/results/release.md.

That is the required parts, any part whose last run has failed, and the oldest of the others.
A part that has passed on the same code is skipped, so the command resumes after an interruption.
The exit status is 1 if a selected part has failed, and 2 for bad input.
"""

import argparse
import difflib
import os
import re
import shlex
import shutil
import subprocess
import sys
import time
import tomllib
from pathlib import Path
from typing import NamedTuple

PARTS = Path("tests/tools/release/parts.toml")
TABLE = Path("reports/results/release.md")
LOGS = Path("out/release")

PASSED = "passed"
FAILED = "failed"

SKIP = re.compile(r"SKIPPED\S* \[(\d+)\] ")
"""Begins a line of pytest's summary, with the number of tests that were skipped for one reason."""

UNCHECKED = re.compile(
    r"^SKIPPED.*(?:could not import|No module|not installed).*"
    r"|^[= ]*\d+ skipped(?:, \d+ (?:deselected|warnings?))* in .*",
    re.MULTILINE,
)
"""A line of pytest that fails a part: a test lacks a package, or a whole call was skipped."""

INTRODUCTION = """\
# Release checks

`make check-release` runs [these parts](../../tests/tools/release/parts.toml), which hold every suite that CI leaves out, and
writes this table. Each row is the last run of its part. The minutes include any installation that the part needed,
and are higher if parts ran at the same time. A skipped test has checked nothing; `-` means that skips were not counted.
[A release needs](../../tests/README.md#checking-a-release) the parts in bold, and no failure in any other.

| Part | Result | Commit | Minutes | Skipped tests |
|---|---|---|--:|--:|
"""


class BadInput(Exception):
    """The command cannot start. The message gives the cause and the remedy."""


class Part(NamedTuple):
    """One call of make.

    needs: a program that only a machine with the right hardware has, or "".
    files: git's pathspecs of the code whose change makes it stale. If empty, all code does.
    """

    name: str
    make: list[str]
    needs: str
    is_required: bool
    files: list[str]

    @property
    def can_run(self):
        return not self.needs or bool(shutil.which(self.needs))


class Row(NamedTuple):
    """The last run of a part, as the table shows it."""

    result: str = "not run"
    commit: str = "-"
    minutes: str = "-"
    skipped: str = "-"


def read_parts(root):
    """Return the parts by name, in the order in which they run. Raises BadInput."""
    remedy = 'give each part as name = "arguments of make", below [parts]'
    try:
        listed = tomllib.loads((root / PARTS).read_text(encoding="utf-8-sig"))
    except (OSError, ValueError) as error:
        raise BadInput(f"{PARTS}: {error}; {remedy}") from None
    if not listed.get("parts"):
        raise BadInput(f"{PARTS} lists no part; {remedy}")
    needs = listed.get("needs", {})
    required = listed.get("required", [])
    files = {name: rule["files"] for rule in listed.get("narrow", ()) for name in rule["parts"]}
    require_known(listed["parts"], [*required, *files, *needs])
    parts = {}
    for name, line in listed["parts"].items():
        if not isinstance(line, str):
            raise BadInput(f"{PARTS}: the part {name} is no string; {remedy}")
        try:
            arguments = shlex.split(line)
        except ValueError:
            raise BadInput(f"{PARTS}: the part {name} has an unclosed quote; close it") from None
        parts[name] = Part(
            name=name,
            make=arguments,
            needs=needs.get(name, ""),
            is_required=name in required,
            files=files.get(name, []),
        )
    return parts


def read_rows(root):
    """Return the rows of the table by the name of their part."""
    if not (root / TABLE).exists():
        return {}
    rows = {}
    for number, line in enumerate((root / TABLE).read_text(encoding="utf-8").splitlines(), 1):
        if line.startswith(("| `", "| **`")):
            name, *cells = (cell.strip(" `*") for cell in line.strip().strip("|").split("|"))
            if len(cells) != len(Row._fields):
                raise BadInput(
                    f"{TABLE}:{number}: this row is damaged; restore the file from git, or delete the row"
                )
            rows[name] = Row(*cells)
    return rows


def table(parts, rows):
    """Return the text of the table, with a row for every part."""
    lines = []
    for name, part in parts.items():
        label = f"**`{name}`**" if part.is_required else f"`{name}`"
        lines.append(f"| {label} | {' | '.join(rows.get(name, Row()))} |\n")
    return INTRODUCTION + "".join(lines)


def git(root, *words):
    """Return the output of a git command, or None if it has failed."""
    done = subprocess.run(["git", "-C", root, *words], capture_output=True, text=True, check=False)
    return done.stdout if done.returncode == 0 else None


def is_code(path):
    """Whether a change of this file calls for a new run. Tests, documents and results do not."""
    return not (path.endswith(".md") or path.startswith(("tests/", "docs/", "reports/results/")))


def code_changed_since(root, commit, files=()):
    """Return the files of code that differ from a commit, or None if the checkout does not have
    that commit.
    """
    changed = git(root, "diff", "--name-only", "-z", f"{commit}^{{commit}}", "--", *files)
    if changed is None:
        return None
    untracked = git(root, "ls-files", "--others", "--exclude-standard", "-z", "--", *files)
    return [path for path in (changed + untracked).split("\0") if path and is_code(path)]


def current_commit(root):
    """Return the commit whose code the checkout holds. Raises BadInput if there is none."""
    commit = git(root, "rev-parse", "--short=8", "HEAD")
    if commit is None:
        raise BadInput(
            f"{root} is no git checkout, so a result would have no commit; run this in a clone"
        )
    if changed := code_changed_since(root, "HEAD"):
        more = f" and {len(changed) - 1} more" if len(changed) > 1 else ""
        raise BadInput(
            f"the code has uncommitted changes ({changed[0]}{more}); commit them, because a result names its commit"
        )
    return commit.strip()


def is_done(root, part, row):
    """Whether a part has passed on the code that the checkout holds now."""
    return row.result == PASSED and code_changed_since(root, row.commit, part.files) == []


def run(root, part):
    """Run a part, with its output on the terminal and in its log. Returns its new row."""
    commit = current_commit(root)
    log = root / LOGS / f"{part.name}.log"
    log.parent.mkdir(parents=True, exist_ok=True)
    # Make would pass the ARGS of `make check-release` on to the part, through these variables.
    environment = {
        name: value for name, value in os.environ.items() if name not in ("ARGS", "MAKEFLAGS")
    }
    command = f"{shlex.join(['make', '--no-print-directory', *part.make])} 2>&1 | tee {shlex.quote(str(log))}"
    began_s = time.monotonic()
    done = subprocess.run(
        ["bash", "-o", "pipefail", "-c", command], cwd=root, env=environment, check=False
    )
    minutes = (time.monotonic() - began_s) / 60
    output = log.read_text(encoding="utf-8", errors="replace")
    counts = SKIP.findall(output)
    unchecked = UNCHECKED.findall(output)
    for line in unchecked:
        print(f"{part.name} cannot pass with this skip; install what the tests need: {line}")
    return Row(
        result=PASSED if done.returncode == 0 and not unchecked else FAILED,
        commit=commit,
        minutes=f"{minutes:.1f}",
        skipped=str(sum(map(int, counts))),
    )


def require_known(parts, names):
    """Raise BadInput for a name that is no part."""
    for name in names:
        if name not in parts:
            nearest = difflib.get_close_matches(name, parts, n=1, cutoff=0)[0]
            raise BadInput(
                f"there is no part {name!r}; the nearest is {nearest!r}, and {PARTS} lists them all"
            )


def blockers(root, parts, rows):
    """Return the names of the parts that must pass before this code is released."""
    names = []
    for name, part in parts.items():
        row = rows.get(name, Row())
        if row.result == FAILED or (part.is_required and not is_done(root, part, row)):
            names.append(name)
    return names


def rotating(root, parts, rows, count):
    """Return the names of so many parts that are not required, by the age of their last run.

    Those that have run on this code come first, so that a resumed call adds no others.
    """

    def turn(name):
        commit = rows.get(name, Row()).commit
        changed = code_changed_since(root, commit)
        commits_before = 0 if changed is None else int(git(root, "rev-list", "--count", commit))
        return changed != [], commits_before

    names = [name for name, part in parts.items() if part.can_run and not part.is_required]
    return sorted(names, key=turn)[:count]


def select(root, parts, rows, options):
    """Return the parts that the command line asks for, in their order."""
    require_known(parts, options.parts)
    if options.parts or options.all:
        names = options.parts or list(parts)
    else:
        names = [name for name, part in parts.items() if part.is_required]
        names += blockers(root, parts, rows) + rotating(root, parts, rows, options.rotate)
    return [part for part in parts.values() if part.name in names]


def check(root, options):
    """Run the selected parts that are not done, and print a summary. Returns the names of those
    that have failed.
    """
    parts = read_parts(root)
    rows = read_rows(root)
    current_commit(root)
    selected = select(root, parts, rows, options)
    failed = []
    for number, part in enumerate(selected, 1):
        heading = f"[{number}/{len(selected)}] {part.name}"
        row = rows.get(part.name, Row())
        if not options.again and is_done(root, part, row):
            print(f"{heading}: has passed on this code, at {row.commit}", flush=True)
        elif not part.can_run:
            print(f"{heading}: not run, because this machine has no {part.needs}", flush=True)
        else:
            print(f"{heading}: make {shlex.join(part.make)}", flush=True)
            row = run(root, part)
            # Another call may have recorded other parts meanwhile.
            rows = read_rows(root) | {part.name: row}
            (root / TABLE).write_text(table(parts, rows), encoding="utf-8")
            print(f"\n{heading}: {row.result} in {row.minutes} minutes", flush=True)
        if row.result == FAILED:
            failed.append(part.name)
    if left := blockers(root, parts, rows):
        print(f"A release still needs: {' '.join(left)}. {TABLE} has the results.")
    else:
        print(f"A release of this code needs only CI. {TABLE} has the results.")
    for part in selected:
        skipped = rows.get(part.name, Row()).skipped
        if skipped not in ("0", "-"):
            print(f"Tests that {part.name} has skipped: {skipped}; see {LOGS / part.name}.log")
    for name in failed:
        print(f"{name} has failed; see {LOGS / name}.log")
    return failed


def main(root, arguments):
    parser = argparse.ArgumentParser("make check-release ARGS=", description=__doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"run only these parts of {PARTS}")
    parser.add_argument(
        "--again", action="store_true", help="also run the parts that have passed on this code"
    )
    parser.add_argument(
        "--table", action="store_true", help="run nothing; only fit the table to the list of parts"
    )
    parser.add_argument("--all", action="store_true", help="run every part")
    parser.add_argument(
        "--rotate",
        type=int,
        default=1,
        metavar="N",
        help="how many of the oldest other parts to run (default: 1)",
    )
    given = parser.parse_args(arguments)
    if given.rotate < 0:
        parser.error("--rotate must be 0 or more")
    try:
        if given.table:
            (root / TABLE).write_text(table(read_parts(root), read_rows(root)), encoding="utf-8")
            return 0
        return 1 if check(root, given) else 0
    except BadInput as error:
        print(f"check-release: {error}", file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        print("\ninterrupted; the same command resumes with this part", file=sys.stderr)
        return 130


if __name__ == "__main__":
    sys.exit(main(Path.cwd(), sys.argv[1:]))
