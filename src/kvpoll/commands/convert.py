"""``kvpoll convert``: writes a file of an earlier release in today's format."""

from __future__ import annotations

import argparse
import json
import shlex
from pathlib import Path

from kvpoll.commands.options import folder_to_write
from kvpoll.commands.screen import HOLDS, Screen
from kvpoll.commands.seeds import show_summary
from kvpoll.fuzzing import migrations as findings
from kvpoll.sim.campaigns.plan import shown
from kvpoll.sim.campaigns.seed_store import Section, store_text
from kvpoll.sim.campaigns.seed_summary import summary
from kvpoll.sim.inputs.scenario import load_scenario
from kvpoll.sim.inputs.scenario_text import write
from kvpoll.sim.migrations import stores
from kvpoll.spec import file_limits
from kvpoll.spec.file_access import decoded, encoded_for, reading
from kvpoll.spec.migrations.spec_files import IN_PYTHON, SpecFile
from kvpoll.spec.protocol import load
from kvpoll.spec.source import BadInput, Source
from kvpoll.spec.trace import read_header


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the options of ``kvpoll convert``."""
    parser.add_argument(
        "file",
        metavar="FILE",
        type=Path,
        help=(
            "a scenario, model, counterexample or spec file; a SQLite seed store, "
            "or a folder with results.jsonl; a finding of the fuzzer"
        ),
    )
    parser.add_argument(
        "--out", metavar="DIR", default="converted", help="output folder (default: converted)"
    )


def act(arguments: argparse.Namespace, screen: Screen) -> int:
    """Convert, and print the command or options that use the result."""
    path = arguments.file
    folder = Path(arguments.out)
    campaigns = {}
    if stores.is_store(path):
        campaigns = stores.campaigns_in(path)
        replacements = {name: _campaign(name, campaigns[name], folder) for name in campaigns}
    elif ".jsonl" in path.suffixes:
        replacements = _finding(path, folder)
    elif "role" in Source(path).data:
        replacements = _spec(path, folder)
    else:
        replacements = _scenario(path, folder)

    if arguments.json:
        screen.json(replacements)
        return HOLDS
    for name, campaign in campaigns.items():
        screen.say(name, "bold")
        show_summary(summary(list(campaign.results.values())), screen)
        screen.say()
    screen.table(["before", "today"], list(replacements.items()), line="today")
    return HOLDS


def _scenario(path: Path, folder: Path) -> dict[str, str]:
    """Convert a scenario. Return its path with the command that runs the result."""
    data = load_scenario(path, load()).source.data
    text = write(data, [f"Converted from {path.name}."])
    written = _write(folder / path.name, text.encode())
    subcommand = "explore" if "faults" in data else "run"
    return {str(path): shlex.join(["kvpoll", subcommand, written])}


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
                files[defect] = _write(folder / f"rows-of-{name}.toml", defect.encode())
            words += ["--defect", files[defect]]
        replacements[f"--profile {name}"] = shlex.join(words)
    if spec.changes_bounds:
        replacements["[bounds]"] = f"only {IN_PYTHON}"
    return replacements


def _campaign(name: str, campaign: Section, folder: Path) -> str:
    """Write a campaign as a seed store. Return the command that runs its seeds again."""
    written = _write(folder / f"{name}.jsonl", store_text(campaign).encode())
    first = campaign.results[min(campaign.results)]
    options = ["--seeds", str(len(campaign.results)), "--store", written]
    return f"{first['repeat']} {shlex.join(options)}"


def _finding(path: Path, folder: Path) -> dict[str, str]:
    """Convert a finding. Return its path with the command that shows the result."""
    try:
        with reading(path) as file:
            first_line = file.readline(file_limits.FINDING_HEADER.size_max)
            header = read_header(decoded(first_line, path), f"{path}:1")
            if "kvpoll_fuzz" not in header:
                raise BadInput(f"{path}: a trace needs no conversion; use it as it is")
            events = file.read()
    except OSError as error:
        raise BadInput(f"{path}: cannot be read: {error.strerror}; check the path") from None
    data = json.dumps(findings.upgraded(header)).encode() + b"\n" + events
    written = _write(folder / path.name, data)
    return {str(path): shlex.join(["kvpoll", "view", written])}


def _write(path: Path, data: bytes) -> str:
    folder_to_write(path.parent)
    data = encoded_for(path, data)
    is_same = path.is_file() and path.stat().st_size == len(data) and path.read_bytes() == data
    if path.exists() and not is_same:
        raise BadInput(f"{path}: exists with other content; choose another --out")
    path.write_bytes(data)
    return shown(path)
