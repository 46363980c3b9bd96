"""The fuzzer runs both sources of the first token, and notices mistakes in handing it over."""

import pytest
import vllm.v1.core.sched.scheduler
import vllm.v1.engine.core  # noqa: F401  (each replay is forked from here)

from kvpoll.engines.vllm import token_decode, token_rules
from kvpoll.fuzzing.api import replay, replay_all
from kvpoll.fuzzing.case import Case, Engine, Request, Setup, Topology, Wait
from kvpoll.spec import trace

STEPS = (Request(1, tokens=40, answer=3), Request(2, tokens=64, answer=3))


def deployed(*options, steps=STEPS, **topology):
    return Case(Topology(**topology), steps, setup=Setup(options=options))


def prompt_passes(run, node):
    """Count a rank's passes over the first request's prompt."""
    computed = (event for event in run.events if isinstance(event, trace.Computed))
    return sum(event.node == node and event.incarnation.room == 7001 for event in computed)


@pytest.mark.ci
def test_decode_computes_the_last_position_only_if_it_samples():
    masked = (Request(1, tokens=40, answer=3, fields=("min_tokens", "stop_token")),)
    passes_of_decode = {
        deployed(): 0,
        deployed("decode_samples"): 1,
        deployed("window"): 1,
        deployed("saving_partner"): 0,
        deployed("async_scheduling", "speculation", prefill=Engine(tp=2)): 0,
        deployed("async_scheduling", steps=masked): 0,
    }
    runs = list(replay_all("KvpollConnector", list(passes_of_decode)))
    assert not [repr(run) for run in runs if run.broken]
    assert [prompt_passes(run, "D0") for run in runs] == list(passes_of_decode.values())
    assert prompt_passes(runs[-1], "P0") == 2, "prefill draws again after a stop token"


@pytest.mark.parametrize(
    "cache",
    [
        pytest.param("OffloadingConnector", marks=pytest.mark.ci),
        pytest.param("MooncakeStoreConnector", marks=pytest.mark.ci),
        "SimpleCPUOffloadConnector",
        "ExampleConnector",
    ],
)
def test_prefill_draws_again_beside_a_cache_that_has_the_prompt(cache):
    members = [{"kv_connector": "KvpollConnector"}, {"kv_connector": cache}]
    config = {
        "kv_connector": "MultiConnector",
        "kv_connector_extra_config": {"connectors": members},
    }
    steps = (
        Request(2, tokens=100, shared=96),
        Wait(turns=4, until="answer"),
        Request(1, tokens=100, shared=96, fields=("min_tokens", "stop_token")),
    )
    cases = [deployed(steps=steps), deployed("async_scheduling", steps=steps)]
    for run in replay_all(config, cases):
        assert run.broken == [], run
        assert prompt_passes(run, "P0") == 2


def test_the_token_of_another_request_is_reported(monkeypatch):
    offer = token_rules.Plan.offer
    shared_draws = []

    def offer_earliest_draw(plan, draws, extra_draw):
        shared_draws.extend(draws)
        return offer(plan, shared_draws, extra_draw)

    monkeypatch.setattr(token_rules.Plan, "offer", offer_earliest_draw)
    handed_over, sampled = replay_all("KvpollConnector", [deployed(), deployed("decode_samples")])
    assert handed_over.broken == ["S5"]
    assert "wrong output token" in repr(handed_over)
    assert sampled.broken == []


@pytest.mark.parametrize("times", [0, 2])
def test_a_lost_or_repeated_token_is_reported(monkeypatch, times):
    add_output = token_decode.add_output

    def miscount(outputs, request, output):
        output.new_token_ids *= times
        add_output(outputs, request, output)

    monkeypatch.setattr(token_decode, "add_output", miscount)
    assert "losing or repeating an output token" in repr(replay("KvpollConnector", deployed()))


def test_an_answer_that_goes_on_after_its_stop_token_is_reported(monkeypatch):
    case = deployed(steps=(Request(tokens=40, answer=8, fields=("stop_token",)),))
    assert replay("KvpollConnector", case).broken == []
    # The scheduler has imported this function by name, so only the connector's token is affected.
    monkeypatch.setattr("vllm.v1.core.sched.utils.check_stop", lambda request, max_model_len: False)
    assert "generating after a stop token" in repr(replay("KvpollConnector", case))
