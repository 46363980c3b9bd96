"""The fuzzer runs what vLLM accepts, names what it refuses, and checks its host pools."""

import re

import pytest
import vllm.model_executor.models.llama
import vllm.v1.engine.core  # noqa: F401  (each replay is forked from here)
from engines.vllm.fuzzing import cache_mistakes
from packaging.version import Version

from kvpoll.engines.vllm import releases
from kvpoll.fuzzing.api import configured, replay, replay_all
from kvpoll.fuzzing.case import Case, Engine, Fault, Request, Setup, Topology, Wait
from kvpoll.spec.source import BadInput

STEPS = (
    Request(1, tokens=62, shared=62, answer=8),
    Wait(5, until="answer"),
    Request(2, tokens=90, shared=62, answered=8),
)


def deployed(*options, **topology):
    return Case(Topology(**topology), STEPS, setup=Setup(options=options))


@pytest.mark.ci
def test_vllm_decides_which_deployments_run():
    cases = [
        deployed(prefill=Engine(dp=2), decode=Engine(dp=2)),
        deployed("mla", "context_parallel", decode=Engine(tp=2)),
        deployed("mamba", "speculation", "async_scheduling", "prefix_cache", "no_streaming"),
    ]
    if Version(releases.version()).release >= (0, 36):
        cases.append(deployed(prefill=Engine(pp=2)))
    runs = replay_all("NixlConnector", [*cases, deployed("chunks", "permuted", "window")])
    for _ in cases:
        run = next(runs)
        assert (run.broken, {request.result for request in run.requests}) == ([], {"served"})
    with pytest.raises(BadInput, match="refused with permuted and window: it cannot permute"):
        next(runs)


def test_a_flag_runs_or_is_refused_with_its_reason():
    flags = """--kv-cache-dtype fp8 --speculative-config '{"num_speculative_tokens": 1}'"""
    assert replay(configured("NixlConnector", flags), deployed()).broken == []
    with pytest.raises(BadInput, match="--nnodes: it runs all ranks itself"):
        replay(configured("NixlConnector", "--nnodes 2"), deployed())


@pytest.mark.parametrize(
    ("mistaken", "leak"),
    [
        (cache_mistakes.PinsLoadedChunks, "D: host chunks"),
        (cache_mistakes.PinsHostBlocks, "D: host blocks"),
    ],
)
def test_a_leak_in_a_host_pool_is_reported(mistaken, leak):
    case = deployed(alone=True)
    assert [cause.key for cause in replay(mistaken, case).causes] == [("R1", leak)]
    assert replay(mistaken.config, case).broken == []


@pytest.mark.parametrize("options", [(), ("reads",), ("mooncake",), ("mooncake", "reads")])
def test_kvpoll_survives_a_fault_in_each_call_of_its_library(options):
    side = "decode" if "reads" in options else "prefill"
    faults = [
        Fault(kind, side, for_s, call=position)
        for position in range(6 if "mooncake" in options else 11)
        for kind, for_s in (("call_fail", 0), ("call_block", 45))
    ]
    # The first request also makes the calls that connect and test the path.
    cases = [
        Case(steps=(*STEPS[:before], fault, *STEPS[before:]), setup=Setup(options=options))
        for before in (2, 0)
        for fault in faults
    ]
    runs = list(replay_all("KvpollConnector", cases))
    assert not [repr(run) for run in runs if run.broken]
    assert runs[0].evidence.hit_calls
    assert not runs[-1].evidence.hit_calls, "kvpoll makes more calls than were tried"


def test_a_prompt_whose_logprobs_are_wanted_must_stay_whole(monkeypatch):
    steps = (Request(tokens=40, fields=("prompt_logprobs",)),)
    case = Case(steps=steps, setup=Setup(options=("mamba",)))
    assert replay("KvpollConnector", case).broken == []
    monkeypatch.setattr(releases, "skips_loads", lambda request: False)
    assert "shortening a prompt whose logprobs" in repr(replay("KvpollConnector", case))


def test_an_engine_keeps_its_id_over_a_restart_only_with_that_option():
    steps = Request(), Wait(until="answer"), Fault("crash", "prefill", 0.5)
    cases = [
        Case(steps=steps, setup=Setup(options=options)) for options in ((), ("fixed_engine_id",))
    ]
    ids = [
        set(re.findall(r"prefill0-\w+", str(run.events)))
        for run in replay_all("NixlConnector", cases)
    ]
    assert ids == [{"prefill0-0", "prefill0-1"}, {"prefill0-fixed"}]
