"""The commands of docs/reproduce.md and the example of docs/mechanisms.md work as described."""

import re
import shlex
import tomllib
from pathlib import Path

import pytest

from kvpoll import sim
from kvpoll.cli import main

DOCS = Path(__file__).parents[2] / "docs"


def blocks(page, language):
    return re.findall(
        rf"^```{language}\n(.*?)^```$",
        (DOCS / page).read_text(encoding="utf-8"),
        re.MULTILINE | re.DOTALL,
    )


@pytest.mark.slow
def test_the_tutorial_goes_from_a_report_to_a_small_counterexample_and_a_picture(
    tmp_path, monkeypatch, capsys
):
    monkeypatch.chdir(tmp_path)
    Path("report.toml").write_text(*blocks("reproduce.md", "toml"))
    for line in "".join(blocks("reproduce.md", "sh")).splitlines():
        assert main(shlex.split(line)[1:]) == 0, line
    assert len(tomllib.loads(Path("small.toml").read_text())["workload"]["requests"]) <= 3
    assert "(S1)" in Path("race.html").read_text(encoding="utf-8")
    assert Path("race.png").stat().st_size > 10_000


def test_the_example_of_a_mechanism_leaks():
    text, _ = blocks("mechanisms.md", "toml")
    assert [each.invariant for each in sim.run(tomllib.loads(text)).violations] == ["R1"]


def test_the_example_of_a_repeated_leg_holds():
    _, text = blocks("mechanisms.md", "toml")
    result = sim.run(tomllib.loads(text))
    assert not result.unfired
    assert not result.violations
