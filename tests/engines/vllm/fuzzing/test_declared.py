"""The fuzzer on declared connectors: vLLM's caches, a user's proxy and library, and a
user's flags.
"""

import json
from importlib import import_module
from pathlib import Path

import pytest
import vllm.model_executor.models.llama
import vllm.v1.engine.core  # noqa: F401  (each search is forked from here, and so need not import these)
from engines.vllm.fuzzing import cache_mistakes
from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory

from kvpoll.fuzzing.api import configured, fuzz, replay, replay_all
from kvpoll.fuzzing.case import Case, Engine, Fault, Request, Reset, Setup, Topology, Wait
from kvpoll.fuzzing.findings import markdown
from kvpoll.fuzzing.libraries import device
from kvpoll.fuzzing.system.rebinding import around
from kvpoll.fuzzing.virtual.kernel import running
from kvpoll.fuzzing.vllm import catalogue
from kvpoll.spec import trace
from kvpoll.spec.source import BadInput

pytestmark = pytest.mark.ci

ROOT = Path(__file__).parents[4]
ALONE, DONE, FLUSH = Topology(alone=True), Wait(30, until="answer"), Fault("flush", "decode", 0)
STORED, AGAIN = (Request(tokens=70, shared=70), DONE), Request(9, tokens=70, shared=70)
EVICTED = (*STORED, Request(2, tokens=100), DONE, FLUSH)


def has_hit(found):
    """Whether decode has skipped the first two chunks of AGAIN."""
    assert not found.broken, found
    passes = (
        each
        for each in found.events
        if isinstance(each, trace.Computed) and each.incarnation.room == 7009
    )
    return next(passes).chunk == 2


@pytest.mark.parametrize("name", ["Offloading", "SimpleCPUOffload", "MooncakeStore"])
def test_a_cache_reloads_a_prompt_unless_it_was_reset_or_evicted(name):
    cases = [
        Case(Topology(decode=Engine(tp=2), alone=True), (*EVICTED, AGAIN)),
        Case(
            ALONE,
            (*STORED, Reset("decode"), Wait(3), AGAIN),
            setup=(tiny := Setup(options=("tiny_cache",))),
        ),
        Case(ALONE, (*EVICTED, AGAIN), setup=tiny),
    ]
    assert list(map(has_hit, replay_all(f"{name}Connector", cases))) == [True, False, False]


def test_a_cache_that_stops_hitting_is_reported_with_the_calls_that_show_it():
    healthy, blind = replay_all(
        cache_mistakes.BlindAfterReset, [Case(ALONE), Case(ALONE, (Reset("decode"),))]
    )
    assert (healthy.broken, blind.broken) == ([], ["S10"]) and "loaded 0 of its 68 tokens" in repr(
        blind
    )
    assert "3 times: `POST /v1/completions" in markdown.report(blind, "")


def test_vllm_makes_its_cache_groups_of_the_users_layers():
    layers = {
        "layer_types": ["sliding_attention", "chunked_attention", *["linear_attention"] * 2],
        "sliding_window": 20,
    }
    driver = configured("KvpollConnector", ["--hf-overrides", json.dumps(layers)])
    found = replay(
        driver, Case(steps=(Request(tokens=90),), setup=Setup(options=("mamba", "window")))
    )
    call = next(
        each.call for each in found.events if "request_finished" in getattr(each, "call", "")
    )
    assert not found.broken and call.count("[") == 4, call


def test_the_file_tier_returns_what_was_evicted_and_an_ignored_read_error_shows():
    setup, failure = (
        Setup(options=("file_tier", "tiny_cache")),
        Fault("transfer_fail", "decode", 0, part="cache"),
    )
    cases = [Case(ALONE, (*EVICTED, *faults, AGAIN), setup=setup) for faults in ((), (failure,))]
    healthy, failed = replay_all(cache_mistakes.IgnoresFileErrors, cases)
    assert has_hit(healthy) and failed.broken == ["S5"]


def test_shared_storage_serves_beside_a_transfer_connector():
    members = [{"kv_connector": name} for name in ("ExampleConnector", "NixlConnector")]
    config = {
        "kv_connector": "MultiConnector",
        "kv_connector_extra_config": {"connectors": members},
    }
    local = Request(9, tokens=70, shared=70, route="local")
    assert list(
        map(has_hit, replay_all(config, [Case(steps=(*STORED, local)), Case(steps=(local,))]))
    ) == [True, False]


def test_a_store_that_does_not_wait_for_the_lagging_device_saves_wrong_kv():
    assert replay(cache_mistakes.StoresBeforeThePass, Case(ALONE, STORED)).broken == ["S5"]


def test_a_pass_after_a_failed_synchronous_load_is_wrong_only_if_the_failure_is_hidden():
    config = {"kv_connector": "MoRIIOConnector", "kv_connector_extra_config": {"read_mode": True}}
    steps = Request(), Wait(4, until="decode"), Fault("crash", "prefill", 0.03)
    cases = [
        Case(steps=steps, setup=Setup(options=each))
        for each in ((), ("async_scheduling", "recompute"))
    ]
    for found in replay_all(config, cases):
        assert "S5" not in found.broken and "_handle_invalid_blocks" in str(found.logged), found

    class Hides(catalogue.DECLARED["MoRIIOConnector"]):
        def prepare(self):
            super().prepare()
            cache_mistakes.hide_load_errors("MoRIIOConnector")

    Hides.config = config
    assert "S5" in replay(Hides, cases[0]).broken


def test_a_layer_that_is_sent_without_its_event_has_wrong_kv(monkeypatch):
    """Only the model runner's wait for the whole pass is left. Another test runs the connector
    unchanged.
    """
    for name in ("query", "synchronize"):
        monkeypatch.setattr(device.Event, name, getattr(device.Event, name))  # to restore it
        around(
            device.Event, name, lambda wait, event: wait(event) if running.task.is_main else True
        )
    steps = Request(1), DONE, Request(2, tokens=100, late="prefill", late_s=0.1)
    cases = [
        Case(steps=steps, setup=Setup(options=("async_scheduling",)), interleaving=each)
        for each in range(6)
    ]
    assert any("S5" in each.broken for each in replay_all("MoRIIOConnector", cases))


def test_a_users_proxy_and_library_run_with_faults(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "examples" / "own_connector")
    declared = import_module("declared").Declared
    cases = [
        Case(steps=(*faults, Request(tokens=40)))
        for faults in ((), (Fault("transfer_fail", "decode", 0),))
    ]
    slow = Case(steps=(Fault("transfer_slow", "decode", 4.5), Request(tokens=40)))
    *runs, blocked = replay_all(declared, [*cases, slow])
    assert blocked.broken == ["L6"]
    assert [each.violations for each in runs] == [[], []]
    assert "reads from P0" in str(runs[0].events)
    assert [
        next(each.ok for each in run.events if isinstance(each, trace.Resulted)) for run in runs
    ] == [True, False]


def test_a_class_with_the_name_of_a_built_in_one_gets_the_proxy_of_its_base(tmp_path, monkeypatch):
    source = "from vllm.distributed.kv_transfer.kv_connector.v1.nixl import NixlConnector\n"
    (tmp_path / "renamed.py").write_text(source + "class MooncakeConnector(NixlConnector): pass\n")
    monkeypatch.chdir(tmp_path)
    found = replay(
        {"kv_connector": "MooncakeConnector", "kv_connector_module_path": "renamed"}, Case()
    )
    assert not found.broken and "reads from P0" in str(found.events)


def test_flags_and_fields_reach_the_engine_from_a_saved_finding(tmp_path):
    driver = configured(
        "NixlConnector",
        prefill_flags="--max-num-batched-tokens=32 --enable-prefix-caching",
        fields={"prompt_logprobs": 1},
    )
    replay(driver, Case(steps=(*STORED, AGAIN))).save(path := tmp_path / "case.jsonl")
    passes = [
        each for each in replay("NixlConnector", path).events if isinstance(each, trace.Computed)
    ]
    # logprobs skip the prefix cache
    assert [each.chunk for each in passes if each.node == "P0"][:6] == [0, 1, 2] * 2


def test_every_registered_connector_is_in_the_manual_or_is_refused_with_the_reason():
    page = (ROOT / "docs" / "fuzz-reference.md").read_text(encoding="utf-8")
    listed = page.partition("### Which connectors run")[2].partition("###")[0]
    for name in KVConnectorFactory._registry:
        runs = name in (*catalogue.DECLARED, "MultiConnector")
        assert (f"`{name}`" in listed) == runs
        if not runs:
            with pytest.raises(BadInput, match=f"lacks {catalogue.LACKING[name]}"):
                fuzz(name, cases=1)
