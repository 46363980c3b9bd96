"""Installs the wheel into conda-forge's Pythons, which are built against an old C library, and uses
it there.

    PYTHONPATH=tests python -m tools.pythons.check_pythons [--keep DIR] [VERSION ...]

Needs setuptools, a C compiler, and micromamba, mamba or conda. All versions install the same wheel,
which this Python builds for the stable ABI.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from support.wheel import wheel as built_wheel

VERSIONS = ("3.11", "3.12", "3.13", "3.14", "3.15")
ROOT = Path(__file__).resolve().parents[3]
SCENARIO = "decode-aborts"
TOY_ENGINE = f"{ROOT}/tests/unit/fuzzing/toy_recovery.py:LeaksInOneStep"
SEALED = 7
"""F_SEAL_SEAL, F_SEAL_SHRINK and F_SEAL_GROW."""
LIMIT_S = 900


class Failed(Exception):
    """A step has failed. The text shows its command and output."""


def run(*command: object, cwd: Path) -> str:
    """The output of a command, which sees no packages but those of its own environment."""
    words = [str(word) for word in command]
    environment = {
        name: value
        for name, value in os.environ.items()
        if name not in ("PYTHONPATH", "PYTHONHOME")
    }
    environment["PYTHONNOUSERSITE"] = "1"
    try:
        done = subprocess.run(
            words, cwd=cwd, env=environment, capture_output=True, text=True, timeout=LIMIT_S
        )
    except subprocess.TimeoutExpired:
        raise Failed(f"{' '.join(words)}: not finished after {LIMIT_S} s") from None
    if done.returncode:
        raise Failed(
            f"{' '.join(words)}: exit status {done.returncode}\n{done.stdout}{done.stderr}"
        )
    return done.stdout


def expect(what: str, found: Any, wanted: Any) -> None:
    if found != wanted:
        raise Failed(f"{what}: expected {wanted}, found {found}")


def create(conda: str, version: str, folder: Path) -> Path:
    """The interpreter of an environment with this version; one from an earlier run is
    used again.
    """
    python = folder / version / "bin" / "python"
    if not python.exists():
        channel = ("--override-channels", "-c", "conda-forge")
        run(
            conda,
            "create",
            "-q",
            "-y",
            "-p",
            folder / version,
            *channel,
            f"python={version}",
            "pip",
            cwd=folder,
        )
    found = run(python, "-c", "import sys; print(*sys.version_info[:2], sep='.')", cwd=folder)
    expect(f"the version of {python}", found.strip(), version)
    return python


def check(python: Path, wheel: Path, folder: Path) -> None:
    """Install the wheel and use it. Raises Failed."""
    pip, kvpoll = (python, "-m", "pip", "-q"), python.with_name("kvpoll")
    run(*pip, "uninstall", "-y", "kvpoll", cwd=folder)
    run(*pip, "install", "--no-compile", wheel, cwd=folder)
    for transport, seals in (("tcp", []), ("shm", [SEALED])):
        found = json.loads(
            run(python, "-P", Path(__file__).with_name("byte_transfer.py"), transport, cwd=folder)
        )
        wanted = {
            "same_bytes": True,
            "transport": transport,
            "writer_threads": [f"kvpoll-{transport}-to-D"],
        }
        expect(
            f"a transfer over {transport}",
            found,
            {**wanted, "seals": seals, "inherited": False, "defects": []},
        )
    findings = json.loads(run(kvpoll, "doctor", "--json", cwd=folder))["findings"]
    usable = {each["name"]: each["note"] for each in findings if each["usable"]}
    expect("the usable transports of kvpoll doctor, and its notes", usable, {"shm": "", "tcp": ""})
    run(*pip, "install", "--no-compile", f"{wheel}[sim]", cwd=folder)
    result = json.loads(run(kvpoll, "run", SCENARIO, "--real", "--json", cwd=folder))
    expect(
        f"{SCENARIO} --real: verdict, any success",
        (result["verdict"], result["succeeded"] > 0),
        ("holds", True),
    )
    run(*pip, "install", "--no-compile", f"{wheel}[sim,testing]", cwd=folder)
    never_ran = json.loads(run(kvpoll, "fuzz", TOY_ENGINE, "--cases", 3, "--json", cwd=folder))[
        "never_ran"
    ]
    listed = {name for names in never_ran.values() for name in names}
    unused = {"LeaksInOneStep.held.unused", "LeaksInOneStep.shut_down"}
    used = {"LeaksInOneStep.held", "LeaksInOneStep.decode", "Correct.decode"}
    has_tracer = python.parents[1].name != "3.15"  # SlipCover has no build for it.
    expect(
        "the functions that the fuzzer's tracer lists as never run",
        listed & (used | unused),
        unused if has_tracer else set(),
    )


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument(
        "versions",
        nargs="*",
        metavar="VERSION",
        default=VERSIONS,
        help=f"default: {' '.join(VERSIONS)}",
    )
    parser.add_argument(
        "--keep", metavar="DIR", type=Path, help="keep the environments here, for the next run"
    )
    arguments = parser.parse_args()
    conda = next(filter(None, map(shutil.which, ("micromamba", "mamba", "conda"))), None)
    if conda is None:
        sys.exit(
            "none of micromamba, mamba and conda is on PATH; install one of them to get conda-forge's Pythons"
        )
    failures = 0
    with tempfile.TemporaryDirectory(prefix="kvpoll-pythons-") as name:
        folder = Path(name)
        environments = (arguments.keep or folder).resolve()
        environments.mkdir(parents=True, exist_ok=True)
        wheel = built_wheel()
        for version in arguments.versions:
            began_s = time.monotonic()
            try:
                check(create(conda, version, environments), wheel, folder)
                print(f"Python {version}: ok in {time.monotonic() - began_s:.0f} s", flush=True)
            except Failed as error:
                failures += 1
                print(f"Python {version}: FAILED: {error}", flush=True)
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
