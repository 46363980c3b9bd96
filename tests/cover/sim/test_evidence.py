"""Violations are shown in the user's terms, and with their recorded text under --verbose."""

from __future__ import annotations

import inspect
import re

import pytest

from cover.spec.invariants.invariant_traces import BOUNDS
from cover.spec.invariants.test_invariant_stories import STORIES
from kvpoll.cli import main
from kvpoll.sim.outcomes.evidence import REWORDINGS, UNDER_PULL, plain
from kvpoll.spec.invariants import INVARIANTS, judge


@pytest.mark.parametrize("invariant", sorted({*REWORDINGS, *UNDER_PULL}))
def test_every_rewording_matches_a_text_of_its_monitor(invariant: str) -> None:
    watches = [judge(story.events, BOUNDS, [invariant]) for story in STORIES[invariant]]
    texts = [violated.text for watch in watches for violated in watch.violations]
    source = inspect.getsource(inspect.getmodule(INVARIANTS[invariant].monitor))
    for pattern, _ in (*REWORDINGS.get(invariant, ()), *UNDER_PULL.get(invariant, ())):
        matching = [text for text in texts if re.search(pattern, text)]
        # A fixed phrase that no story produces must at least be in the monitor's source.
        assert matching or pattern.removeprefix("^") in source, pattern
        assert all(plain(invariant, text, pulls=True) != text for text in matching)


@pytest.mark.parametrize(
    ("run", "shown", "recorded"),
    [
        (
            "sglang-26912 --profile before-sglang-27028",
            "3 requests were never released",
            "3 in by_pair",
        ),
        (
            "vllm-47021 --profile reference+expiry-is-compared-across-clocks",
            "page 0 should hold the KV of r1 from P0, but holds page 0 of r2",
            "(attempt 0)",
        ),
        ("room-without-digest", "written for another request in room 7", "found another request"),
    ],
)
def test_tables_and_rooms_need_verbose(run: str, shown: str, recorded: str, capsys) -> None:
    main(["run", *run.split()])
    text = " ".join(capsys.readouterr().out.split())
    assert shown in text and recorded not in text
    main(["run", *run.split(), "--verbose"])
    assert recorded in capsys.readouterr().out
