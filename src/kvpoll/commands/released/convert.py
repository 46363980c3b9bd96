"""``kvpoll convert``: copies a model, scenario or spec file of the first release into today's
formats.
"""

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
    path, folder = arguments.file, Path(arguments.out)
    found = _spec(path, folder) if "role" in Source(path).data else _scenario(path, folder)
    if arguments.json:
        screen.json(found)
    else:
        screen.table(["first release", "today"], list(found.items()))
    return HOLDS


def _scenario(path: Path, folder: Path) -> dict[str, str]:
    scenario = load_scenario(path, load())
    written = _write(
        folder / path.name, write(scenario.source.data, [f"Converted from {path.name}."])
    )
    return {
        str(path): (
            f"kvpoll {'explore' if 'faults' in scenario.source.data else 'run'} "
            f"{shlex.quote(written)}"
        )
    }


def _spec(path: Path, folder: Path) -> dict[str, str]:
    spec, files, found = SpecFile(path), dict[str, str](), {}
    spec.protocol()  # checks the converted rows
    for name, (label, defect) in spec.profiles.items():
        if defect and defect not in files:
            files[defect] = _write(folder / f"rows-of-{name}.toml", defect)
        found[f"--profile {name}"] = shlex.join(
            ["--profile", label, *(["--defect", files[defect]] if defect else [])]
        )
    return found | (
        {"[bounds]": "in Python only: kvpoll.load(FILE)"} if spec.changes_bounds else {}
    )


def _write(path: Path, text: str) -> str:
    folder_to_write(path.parent)
    if path.exists() and file_limits.TOML.read(path) != text.encode():
        raise BadInput(f"{path}: exists with other content; choose another --out")
    path.write_text(text, encoding="utf-8")
    return shown(path)
