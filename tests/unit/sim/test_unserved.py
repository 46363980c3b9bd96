"""A check whose workload cannot be served has no verdict, and the default pool serves any."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvpoll import sim
from kvpoll.sim.inputs.scenario_text import read
from kvpoll.sim.schedulers.memory import SparseFreeList
from kvpoll.spec.protocol import load
from kvpoll.testing import UncheckedWarning

CANNOT = "cannot be served even without faults"


def fleet(*prompts, format=6, **more):
    requests = [
        {"at_s": 1 + number, "input_tokens": tokens, "output_tokens": 2}
        for number, tokens in enumerate(prompts)
    ]
    return {"format": format, "workload": {"kind": "requests", "requests": requests}} | more


SMALL_POOL = {"decode": {"kv_pages": 4}}
CRASH = {"kind": "rank_crash", "target": "P0", "at_s": 0.5, "for_s": 10}


@pytest.mark.parametrize(
    ("scenario", "cause"),
    [
        (fleet(8000, format=5, topology={"page_tokens": 1}), "prompt_too_long"),
        (fleet(8000, 8000, 100, topology=SMALL_POOL), "prompt_too_long"),
        (fleet(8000, model={"max_prompt_tokens": 4000}), "prompt_too_long"),
        (fleet(8000, topology=SMALL_POOL, fault=[CRASH]), "prompt_too_long"),
        (fleet(8000, topology=SMALL_POOL, profile="reference+transfer=pull"), "prompt_too_long"),
        (
            fleet(200_000, timing={"probes": 0}, topology={"prefill": {"tokens_per_s": 100}}),
            "timeout",
        ),
    ],
)
def test_a_run_says_why_its_workload_cannot_be_served(scenario, cause):
    with pytest.warns(UncheckedWarning, match=f"{CANNOT}.*{cause}"):
        assert sim.run(scenario).conclusion.verdict == "inconclusive"


@pytest.mark.parametrize(
    "scenario",
    [
        fleet(8000, fault=[CRASH]),
        fleet(
            8000,
            topology=SMALL_POOL,
            expect=[{"profile": "reference", "causes": ["prompt_too_long"]}],
        ),
        fleet(8000, 100, topology=SMALL_POOL),
        {
            "workload": {
                "kind": "requests",
                "requests": [
                    {"at_s": 1, "input_tokens": 8000, "output_tokens": 2, "leaves_at_s": 1.01}
                ],
            }
        },
    ],
    ids=["a fault", "an expected failure", "one of two prompts", "a client that leaves"],
)
def test_other_failures_leave_a_verdict(scenario):
    result = sim.run(scenario)
    assert result.outcome.causes
    assert result.holds


def test_a_hunt_is_judged_as_a_whole():
    healthy = sim.hunt(fleet(8000, timing={"probes": 0}), seeds=12)
    assert any(record["succeeded"] == 0 for record in healthy.records)
    assert healthy.holds
    with pytest.warns(UncheckedWarning, match=CANNOT):
        assert not sim.hunt(fleet(8000, topology=SMALL_POOL), seeds=4).holds


def test_an_exploration_needs_a_workload_that_can_be_served():
    with pytest.warns(UncheckedWarning, match=CANNOT):
        assert not sim.explore(fleet(8000, topology=SMALL_POOL, timing={"probes": 0})).holds


@pytest.mark.parametrize(("page_tokens", "prompt"), [(1, 8000), (16, 100_000), (512, 3_000_000)])
def test_the_default_pool_fits_at_any_page_size(page_tokens, prompt):
    result = sim.run(fleet(prompt, topology={"page_tokens": page_tokens}))
    assert result.holds
    assert result.outcome.causes == {}


def test_the_explorer_takes_a_pool_of_millions_of_pages():
    assert sim.explore(fleet(4, topology={"page_tokens": 1}, timing={"probes": 0})).holds


@pytest.mark.parametrize(("number", "pages"), [(5, 4096), (6, 131_072)])
def test_only_a_pool_without_a_size_depends_on_the_format(number, pages):
    topology = {"page_tokens": 16, "decode": {"kv_pages": 7}}
    scenario = read(fleet(100, format=number, title="t", topology=topology), load())
    assert (scenario.topology.prefill.kv_pages, scenario.topology.decode.kv_pages) == (pages, 7)


@given(st.lists(st.integers(-3, 8)))
def test_a_sparse_free_list_hands_out_the_pages_of_a_full_one(steps):
    sparse, full, taken = SparseFreeList(20), list(range(20)), []
    for count in steps:
        if count > 0:
            start = max(0, len(full) - count)
            assert sparse[start:] == full[start:]
            taken.append(full[start:])
            del sparse[start:], full[start:]
        elif taken:
            pages = taken.pop(count % len(taken))
            sparse.extend(pages)
            full.extend(pages)
        assert len(sparse) == len(full)
