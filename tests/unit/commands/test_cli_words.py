"""The command line explains itself: every row is described, and every invariant id comes with
words.
"""

from __future__ import annotations

import json
import re
import shlex
from dataclasses import replace
from pathlib import Path

import pytest
from builders import command_reference

from kvpoll.cli import main
from kvpoll.commands import demo, reproduce
from kvpoll.commands.list import SECTIONS
from kvpoll.commands.screen import Screen
from kvpoll.commands.verbs import EXAMPLES, VERBS, parser_of, read
from kvpoll.sim.campaigns.plan import MAIN, Plan
from kvpoll.spec.invariants import INVARIANTS

RACE = "sglang-24772 --profile before-sglang-24772"
PRIVATE_WORDS = re.compile(
    r"\b(mend|verbs?|life|lives|judged?|deeds?|nobody|stands? still|(is|it) away|says)\b", re.I
)


def test_list_numbers_describes_every_row(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["list", "numbers", "--json"]) == 0
    rows = json.loads(capsys.readouterr().out)["numbers"]
    assert (
        len(rows) >= 20
        and [row["name"] for row in rows if len((row["says"] or "").split()) < 5] == []
    )


@pytest.mark.slow
def test_the_demo_is_narrow_and_leads_with_the_five_races_in_words(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("FORCE_COLOR", raising=False)
    monkeypatch.setattr(demo, "RUN", ("run", "--minutes", "0.2"))
    # The runs with each adapter's settings have their full length in test_cli.py.
    monkeypatch.setattr(
        demo,
        "Plan",
        lambda name, *more, **named: Plan(
            name, *more, **named, minutes=0.2 if name == MAIN else None
        ),
    )
    assert main(["demo"]) == 0
    out = capsys.readouterr().out
    assert max(map(len, out.splitlines())) <= 100
    assert out.count("\n  proved: ") == 8
    assert re.match(r"Result: models of the engines reproduce (\d+) of the \1 races", out)
    assert re.search(r"holds in all \d+ runs, and its tables are proved", out.splitlines()[1])
    races = out.split("\n\n")[2:7]
    assert [race.partition(":")[0] for race in races] == [
        f"sglang#{n}" for n in (24772, 26912, 22901, 25125, 21299)
    ]
    for race, invariant in zip(races, ("S3", "R1", "S6", "L4", "S7"), strict=True):
        assert f"- {INVARIANTS[invariant].symptom} ({invariant})" in race
        assert "breaks under before-" in race and "holds under after-" in race
    assert "(+" not in out and "events/s" not in out and "holds: no invariant broke" in out


def test_the_words_come_from_the_run_and_not_from_the_expectation(
    capsys: pytest.CaptureFixture[str],
) -> None:
    [row] = reproduce.play(
        read(["reproduce", "sglang-22901", "--profile", "before-sglang-22901"]), Screen()
    )
    for broken, expected in (
        ({"R1": row.outcome.violations["R1"]}, INVARIANTS["R1"].symptom),
        ({}, "holds under before-"),
    ):
        reproduce.show_race(
            [row._replace(outcome=replace(row.outcome, violations=broken))], False, Screen()
        )
        out = capsys.readouterr().out
        assert expected in out and INVARIANTS["S6"].symptom not in out


@pytest.mark.parametrize(
    "line",
    [
        f"reproduce {RACE}",
        f"run {RACE}",
        f"run {RACE} --seeds 1 --jobs 1",
        f"shrink {RACE} --budget 0.1",
        "explore one-room-small --profile reference+abort-undoes-success",
    ],
)
def test_a_broken_invariant_is_reported_in_words(
    line: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.chdir(tmp_path)
    main(line.split())
    assert INVARIANTS["S3"].symptom in capsys.readouterr().out


@pytest.mark.parametrize("name", VERBS)
def test_help_is_plain_and_its_examples_parse(name: str) -> None:
    parser = parser_of(name)
    assert all(action.help for action in parser._actions)
    assert PRIVATE_WORDS.findall(parser.format_help()) == []
    for example in EXAMPLES[name]:
        assert read(shlex.split(example)[1:]).act is not None


def test_the_lists_are_plain(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["list"]) == 0
    assert main(["list", *SECTIONS]) == 0
    assert PRIVATE_WORDS.findall(capsys.readouterr().out.replace("health-says-alive", "")) == []


def test_the_command_reference_is_not_stale() -> None:
    page = Path(__file__).resolve().parents[3] / "docs" / "commands.md"
    assert page.read_text(encoding="utf-8") == command_reference.page(), (
        "docs/commands.md is stale: run `make docs`"
    )
