"""The commands of the README and the tutorials exit with the status that their text gives.

That is 0, unless a comment beside the command, or the sentence around it, says "status N".
"""

import json
import re
import shlex
from pathlib import Path
from typing import NamedTuple

import pytest
from support.markers import in_ci
from support.snippets import ROOT, snippets

from kvpoll.cli import main
from kvpoll.commands.verbs import read
from kvpoll.sim.explorer.explore import Limits

PAGES = [
    "README.md",
    "docs/reproduce.md",
    "docs/view.md",
    "docs/library.md",
    "docs/testing.md",
    "docs/verification.md",
    "docs/traces.md",
    "docs/mechanisms.md",
]

NOT_RUN = {
    "kvpoll fuzz": "it needs an engine",
    "--engine": "it needs an engine",
    "--backend ray": "it needs a Ray cluster",
    "/var/log/kvpoll": "it needs the recordings of an engine",
    "prefill.1.jsonl": "it needs the traces of servers",
    "PREFILL_URL": "it needs two servers",
    "kvpoll check": "the tests of docs/change.md run it",
    "kvpoll up": "it serves for minutes",
    "--states 400000000": "it takes minutes; the matrix has its result",
    "--profile before-sglang-25125": "it only shows the syntax",
    "NAME": "it has a placeholder",
    "FILE": "it has a placeholder",
    "...": "it has a placeholder",
}
"""A part of a command -> why this test leaves it out."""

SHORTER = {
    r"--seeds \d+": "--seeds 3 --jobs 1",
    r"--minutes \d+": "--minutes 1",
    r"^kvpoll shrink main": "kvpoll shrink --budget 2 main",
    # A busy machine must not fall behind the clock of real processes.
    r"--real\b": "--real --speed 4",
}

COMMAND = re.compile(
    r"^ *```sh\n(?P<block>.*?)^ *```$"
    r"|^ *```\w*\n.*?^ *```$"
    r"|`(?P<inline>kvpoll \w+ [^`\n]+)`(?P<rest>[^`.|\n]*)",
    re.MULTILINE | re.DOTALL,
)


class Command(NamedTuple):
    line: str
    status: int


def status_in(text: str) -> int:
    found = re.search(r"status (\d+)", text)
    return int(found[1]) if found else 0


def commands_of(page: str) -> list[Command]:
    """Return the commands in a page's shell blocks and sentences, in their order."""
    commands = []
    for found in COMMAND.finditer((ROOT / page).read_text(encoding="utf-8")):
        if found["inline"]:
            commands.append(Command(found["inline"], status_in(found["rest"])))
        for line in (found["block"] or "").splitlines():
            command, _, comment = line.partition(" #")
            if command.startswith("kvpoll "):
                commands.append(Command(command.strip(), status_in(comment)))
    return commands


def write_readers_files() -> None:
    """Write the files that the pages have their reader save or bring."""
    [report] = snippets("docs/reproduce.md", "toml")
    Path("report.toml").write_text(report)
    [quick_ack] = snippets("docs/verification.md", "toml")
    Path("quick-ack.toml").write_text(quick_ack)
    write_my_bug((ROOT / "sim/scenarios/sglang-24772.toml").read_text())
    rows = [{"timestamp": 500 * n, "input_length": 2000, "output_length": 8} for n in range(100)]
    Path("conversation_trace.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in rows))


def write_my_bug(copied: str) -> None:
    """Edit a copy of a scenario as docs/library.md says."""
    first, _, rest = snippets("docs/library.md", "toml")[-1].partition("\n")
    Path("my-bug.toml").write_text(f"{first}\n{copied}\n{rest}")


@pytest.mark.slow
@pytest.mark.parametrize("page", in_ci(PAGES, *set(PAGES) - {"docs/testing.md"}))
def test_each_command_has_the_status_of_its_text(page, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    write_readers_files()
    commands = [each for each in commands_of(page) if not any(map(each.line.count, NOT_RUN))]
    assert commands
    for line, status in dict.fromkeys(commands):
        command, _, target = line.partition(" > ")
        for pattern, shorter in SHORTER.items():
            command = re.sub(pattern, shorter, command)
        actual = main(shlex.split(command)[1:])
        printed = capsys.readouterr()
        assert actual == status, f"{line}\n{printed.out}{printed.err}"
        if target == "my-bug.toml":
            write_my_bug(printed.out)


def test_each_exploration_that_a_page_or_scenario_suggests_can_end():
    matrix = json.loads((ROOT / "reports/results/matrix.json").read_text())["found"]
    states = {
        (cell["scenario"], cell.get("adapter") or None): cell["states"]
        for cell in matrix
        if cell["how"] == "explored" and cell["profile"] == "reference"
    }
    files = [ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("sim/scenarios/**/*.toml")]
    text = "\n".join(file.read_text(encoding="utf-8") for file in files)
    searches = [
        read(["explore", *shlex.split(words)])
        for words in re.findall(r"kvpoll explore ([\w-]+(?: --(?:states|adapter) \w+)*)", text)
        if (words.split()[0], None) in states
    ]
    assert len(searches) > 10
    for search in searches:
        assert states[search.scenario, search.adapter] < search.states, search.scenario

    manual = (ROOT / "docs/testing.md").read_text(encoding="utf-8")
    for (name, adapter), count in states.items():
        assert adapter or count < Limits.states or f"`{name}`" in manual, name
