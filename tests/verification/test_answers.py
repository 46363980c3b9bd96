"""Answers take decode's pages as they grow, and a full pool makes decode wait or retract."""

from __future__ import annotations

from typing import Any

import pytest

from kvpoll import sim
from kvpoll.spec.trace import Released, Reserved, Resulted, Waited

STEP_S = 0.03


def answers(*requests: tuple[float, int, int], pages: int, **topology: Any) -> dict[str, Any]:
    """Requests, each as (arrival, prompt tokens, answer tokens), on a decode pool of this size."""
    listed = [
        {"at_s": at_s, "input_tokens": prompt, "output_tokens": answer}
        for at_s, prompt, answer in requests
    ]
    decode = {"kv_pages": pages, "skew": 0, **topology.pop("decode", {})}
    return {
        "format": 5,
        "topology": {"decode": decode, **topology},
        "workload": {"kind": "requests", "requests": listed},
        "timing": {"probes": 0},
    }


def play(scenario: dict[str, Any]) -> tuple[sim.RunResult, list[Any]]:
    events: list[Any] = []
    result = sim.run(scenario, events=events)
    assert result.holds, result.violations
    return result, events


def on_decode(events: list[Any], kind: type[Reserved | Released]) -> list[Any]:
    return [
        each
        for each in events
        if isinstance(each, kind) and each.pool == "kv" and each.node in ("D0", "D0/tp0")
    ]


def test_an_answer_takes_a_page_whenever_it_has_filled_one() -> None:
    _, events = play(answers((1, 1000, 1000), pages=8))
    prompt, *grown = on_decode(events, Reserved)
    [freed] = on_decode(events, Released)
    assert [len(each.pages) for each in (prompt, *grown, freed)] == [2, 1, 1, 4]
    tokens = [(each.t - prompt.t) / STEP_S for each in (*grown, freed)]
    assert tokens == pytest.approx([24, 536, 1000], abs=5)


def test_an_older_format_keeps_answers_that_take_no_pages() -> None:
    _, events = play(answers((1, 1000, 1000), pages=2) | {"format": 4})
    [prompt], [freed] = on_decode(events, Reserved), on_decode(events, Released)
    assert prompt.pages == freed.pages
    assert (freed.t - prompt.t) / STEP_S == pytest.approx(1000, abs=5)


def test_a_prompt_waits_for_the_pages_that_an_answer_has_taken() -> None:
    result, events = play(answers((1, 1000, 1000), (25, 1000, 2), pages=4))
    first_end, _ = on_decode(events, Released)
    assert [each.t for each in events if isinstance(each, Resulted)][1] > first_end.t
    assert "decode_memory_full" in result.outcome.marks
    assert "retracted" not in result.outcome.marks


def test_the_youngest_answer_is_retracted_and_goes_on_where_it_was() -> None:
    _, events = play(answers((1, 1000, 1000), (2, 1000, 1000), pages=6))
    retraction, older_end, younger_end = on_decode(events, Released)
    assert retraction.incarnation == younger_end.incarnation != older_end.incarnation
    began, ended = [each for each in events if isinstance(each, Waited)]
    assert ended.t == pytest.approx(older_end.t, abs=0.1)
    generating_s = younger_end.t - 2 - (ended.t - began.t)
    assert generating_s / STEP_S == pytest.approx(1000, abs=10)


def test_an_answer_that_can_never_fit_is_cut() -> None:
    result, events = play(answers((1, 1000, 100_000), pages=3))
    [freed] = on_decode(events, Released)
    assert (freed.t - 1) / STEP_S == pytest.approx(536, abs=5)
    assert result.outcome.marks["answer_cut"] == 1


@pytest.mark.parametrize(
    "topology",
    [
        {},
        {"decode": {"tp": 2, "skew": 0.3}},
        {"decode": {"pp": 2}, "prefill": {"pp": 2}},
        {"adapter": "vllm"},
        {"groups": {"window": {"tokens": 1024}}},
    ],
    ids=str,
)
def test_an_overloaded_pool_serves_everything_in_the_end(topology: dict[str, Any]) -> None:
    """An earlier abort turns L10 on, and the probes of L4 queue behind retracted answers."""
    crowd = [(2 + number / 10, 4000, 8000) for number in range(6)]
    scenario = answers((1, 512, 2), *crowd, pages=32, **topology)
    scenario["workload"]["requests"][0]["leaves_at_s"] = 1.001
    result, _ = play(scenario | {"timing": {"probes": 2}})
    assert result.outcome.causes == {"client_left": 1}
    assert result.outcome.marks["retracted"] == result.outcome.marks["resumed"] > 0
