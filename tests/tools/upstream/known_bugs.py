"""Reads bugs.toml, and runs cases on the releases that it names.

As a script, this is the process behind ``violations``: ``known_bugs.py BACKEND``.
"""

import atexit
import json
import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Literal

import msgspec
from support import processes

from kvpoll.fuzzing.case import Case, ingredients
from kvpoll.fuzzing.playing.runner import Runner, prepare
from kvpoll.fuzzing.system.namespace import isolated
from kvpoll.fuzzing.targets import driver_of
from kvpoll.spec.source import BadInput

ROOT = Path(__file__).resolve().parents[3]
REPLAY_LIMIT_S = 900

_replayers = {}


class Bug(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One entry. The head of bugs.toml explains the keys."""

    group: Literal["known", "unscreened"]
    engine: Literal["vllm", "sglang"]
    title: str
    kind: str
    backend: str
    present: str
    absent: str
    file: str
    function: str
    trigger: str
    symptom: str
    shows: str
    needs: tuple[str, ...] = ()
    pr: int | None = None
    remark: str = ""
    witness: Case | None = None
    no_witness: str = ""
    tuned: str = ""

    def shown_in(self, violations):
        """Return the first of these lines that has the bug's symptom, or None."""
        return next((line for line in violations if re.search(self.shows, line)), None)

    def has_trigger(self, case):
        present = ", ".join(sorted(ingredients(case)))
        return all(re.search(pattern, present) for pattern in self.needs)

    def is_fixed_for(self, case):
        """Return whether a case runs on the release with the fix, and lacks the symptom there."""
        after = violations(self.engine, self.absent, self.backend, case)
        return after is not None and not self.shown_in(after)


BUGS = msgspec.convert(
    tomllib.loads(Path(__file__).with_name("bugs.toml").read_text())["bug"], list[Bug]
)


def as_lines(violations):
    return [f"{violated.invariant} {violated.node}: {violated.text}" for violated in violations]


def in_release(engine, release, *words):
    """Return the command that runs Python with a release of an engine, which it unpacks."""
    folder = Path(f".venv-{engine}", "releases", release)
    if not (ROOT / folder / ".unpacked").exists():
        subprocess.run(["make", "-C", ROOT, folder / ".unpacked"], check=True)
    path = os.pathsep.join(str(ROOT / part) for part in (folder, "src", "tests"))
    variables = ["PYTHONHASHSEED=0", "TRITON_INTERPRET=1", "PYTHONWARNINGS=ignore"]
    python = ROOT / f".venv-{engine}" / "bin" / "python"
    return ["env", f"PYTHONPATH={path}", *variables, python, *words]


def violations(engine, release, backend, case):
    """Return the violations of a case on a release, as lines, or None if it cannot run there."""
    if (release, backend) not in _replayers:
        command = in_release(engine, release, __file__, backend)
        _replayers[release, backend] = processes.Process(command)
    replayer = _replayers[release, backend]
    replayer.write_line(msgspec.json.encode(case).decode())
    return json.loads(replayer.read_line(REPLAY_LIMIT_S))


@atexit.register
def close_replayers():
    """End the processes of ``violations``. Each has imported an engine, and needs a gigabyte."""
    while _replayers:
        _, replayer = _replayers.popitem()
        with replayer:
            replayer.finish()


def _serve(backend):
    def replay():
        driver = driver_of(backend)
        prepare(driver)
        runner = Runner(driver, cases=1)
        for line in sys.stdin:
            try:
                yield as_lines(runner.play(msgspec.json.decode(line, type=Case)).violations)
            except BadInput:
                yield None

    for answer in isolated(replay):
        print(json.dumps(answer), flush=True)


if __name__ == "__main__":
    _serve(sys.argv[1])
