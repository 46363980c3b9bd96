"""``kvpoll convert``: writes a model, scenario or spec of the first release in today's formats."""

from __future__ import annotations

import argparse
import shlex
from pathlib import Path

from kvpoll.commands.options import folder_to_write
from kvpoll.commands.screen import HOLDS, Screen
from kvpoll.compat.spec_files import SpecFile
from kvpoll.sim.campaigns.plan import shown
from kvpoll.sim.inputs.scenario import load_scenario
from kvpoll.sim.inputs.scenario_text import write
from kvpoll.spec import file_limits
from kvpoll.spec.protocol import load
from kvpoll.spec.source import BadInput, Source


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the options of ``kvpoll convert``."""
    parser.add_argument(
        "file", metavar="FILE", type=Path, help="a model, scenario, counterexample or spec file"
    )
    parser.add_argument(
        "--out", metavar="DIR", default="converted", help="output folder (default: converted)"
    )


def act(arguments: argparse.Namespace, screen: Screen) -> int:
    """Convert, and print the command or options that use the result."""
    path = arguments.file
    folder = Path(arguments.out)
    replacements = _spec(path, folder) if "role" in Source(path).data else _scenario(path, folder)
    if arguments.json:
        screen.json(replacements)
    else:
        screen.table(["first release", "today"], list(replacements.items()))
    return HOLDS


def _scenario(path: Path, folder: Path) -> dict[str, str]:
    """Convert a scenario. Return its path with the command that runs the result."""
    data = load_scenario(path, load()).source.data
    written = _write(folder / path.name, write(data, [f"Converted from {path.name}."]))
    subcommand = "explore" if "faults" in data else "run"
    return {str(path): f"kvpoll {subcommand} {shlex.quote(written)}"}


def _spec(path: Path, folder: Path) -> dict[str, str]:
    """Convert a spec file. Return each of its profiles with the options that replace it."""
    spec = SpecFile(path)
    spec.protocol()  # This checks the converted rows.
    files: dict[str, str] = {}  # By their text, since profiles can have the same edits.
    replacements = {}
    for name, (label, defect) in spec.profiles.items():
        words = ["--profile", label]
        if defect:
            if defect not in files:
                files[defect] = _write(folder / f"rows-of-{name}.toml", defect)
            words += ["--defect", files[defect]]
        replacements[f"--profile {name}"] = shlex.join(words)
    if spec.changes_bounds:
        replacements["[bounds]"] = "in Python only: kvpoll.load(FILE)"
    return replacements


def _write(path: Path, text: str) -> str:
    folder_to_write(path.parent)
    if path.exists() and file_limits.TOML.read(path) != text.encode():
        raise BadInput(f"{path}: exists with other content; choose another --out")
    path.write_text(text, encoding="utf-8")
    return shown(path)
