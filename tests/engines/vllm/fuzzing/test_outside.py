"""The fuzzer gives a connector from another package what vLLM gives it, and admits what
it lacks.
"""

import inspect
import re
import textwrap

import pytest
import torch
import vllm.model_executor.models.llama
import vllm.v1.engine.core  # noqa: F401  (each replay is forked from here, and so need not import these)
from support.snippets import snippets

from kvpoll.fuzzing.api import Cache, replay, replay_all
from kvpoll.fuzzing.case import Abort, Case, Engine, Fault, Request, Setup, Topology, Wait
from kvpoll.fuzzing.findings.markdown import report
from kvpoll.fuzzing.vllm import groups
from kvpoll.spec.source import BadInput

ALONE, TWO = Topology(alone=True), Topology(decode=Engine(tp=2), alone=True)
GLUE = """
import torch
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1, KVConnectorMetadata
from vllm.distributed.parallel_state import get_tp_group
from acme import early

class Empty(KVConnectorMetadata): pass

class Acme(KVConnectorBase_V1):
    start_load_kv = wait_for_layer_load = save_kv_layer = wait_for_save = update_state_after_alloc = lambda *_, **more: None
    get_num_new_matched_tokens = lambda *_: (0, False)
    build_connector_meta = lambda *_: Empty()
"""
STATE = """
import functools
from prometheus_client import Counter

workers, counts, current, backends = [], {"starts": 0}, None, {}
also_workers = workers

class Manager:
    _only = None
    def __init__(self): self.seen = set()

manager = Manager()

@functools.cache
def single(): return []

def start():
    Counter(__name__.replace(".", "_"), "refused the second time")
    assert not (workers or counts["starts"] or current or Manager._only or manager.seen or single())
    workers.append(1), manager.seen.add(1), single().append(1)
    counts["starts"] = Manager._only = 1
    assert also_workers == [1]
"""


@pytest.fixture
def declared(tmp_path, monkeypatch):
    def with_methods(methods):
        files = {"__init__": "", "glue/__init__": "", "early": STATE}
        files["late"] = (
            STATE
            + "from acme.early import backends as known, workers as first\nknown['late'] = 1\n"
        )
        files["glue/vllm"] = GLUE + textwrap.indent(textwrap.dedent(methods), "    ")
        (tmp_path / "acme/glue").mkdir(parents=True)
        for name, text in files.items():
            (tmp_path / f"acme/{name}.py").write_text(text)
        monkeypatch.syspath_prepend(tmp_path)

        class Declared(Cache):
            def environment(self, site):
                return {"ACME_MODE": "two words"}

        Declared.config = {"kv_connector": "Acme", "kv_connector_module_path": "acme.glue.vllm"}
        return Declared

    return with_methods


@pytest.mark.ci
def test_each_worker_has_its_own_state_a_whole_group_and_caches_that_fit_the_model(declared):
    connector = declared("""
        def register_kv_caches(self, caches):
            from acme import late
            early.start(), late.start()
            early.current = late.current = self
            assert early.backends == {"late": 1} and late.first is early.workers
            group, config = get_tp_group(), self._vllm_config
            own = torch.tensor([group.rank_in_group + 1])
            with torch.inference_mode():
                assert group.all_gather(own).tolist() == [1, 2][: group.world_size]
                assert group.all_reduce(own) == 2 * group.world_size - 1
            assert group.broadcast(own, src=group.last_rank) == group.world_size and early.current is late.current is self
            models = [config.model_config, getattr(config.speculative_config, "draft_model_config", None)]
            assert sum(each.get_num_layers(config.parallel_config) for each in models if each) == len(caches)
            assert {each.shape[-1] for each in caches.values()} == {models[0].get_head_size() * (2 - models[0].use_mla)}
    """)
    cases = [
        Case(TWO, (Fault("crash", "decode", 0.1),), setup=Setup(options=(each,)))
        for each in ("mla", "speculation")
    ]
    assert [each.violations for each in replay_all(connector, cases)] == [[], []]


@pytest.mark.parametrize(
    ("call", "gap"),
    [
        ("get_tp_group().send_object(1, 0)", "GroupCoordinator.send_object"),
        ("get_tp_group().mq_broadcaster", "GroupCoordinator.mq_broadcaster"),
        ("torch.distributed.new_group([0])", "torch.distributed.new_group"),
        ("attention.slot_mapping", "CommonAttentionMetadata.slot_mapping"),
    ],
)
def test_what_a_stand_in_lacks_is_no_finding(declared, call, gap):
    with pytest.raises(
        BadInput, match=re.escape(f"the fuzzer has no stand-in for {gap}; that is no bug")
    ):
        replay(declared(f"def save_kv_layer(self, name, cache, attention): {call}"), Case(ALONE))


def test_what_the_engine_lacks_too_is_a_finding_whose_report_has_its_http_calls(declared):
    connector = declared("""
        def request_finished(self, request, blocks):
            return (get_tp_group().brodcast if "ABORTED" in request.status.name else False), None
    """)
    steps = (
        Fault("flush", "decode", 0),
        Request(tokens=20, shared=16, answer=30),
        Wait(3),
        Abort("decode"),
    )
    text = report(replay(connector, Case(ALONE, steps)), "acme")
    assert (
        "AttributeError in request_finished (glue/vllm.py) after an abort"
        in text.partition("\n")[0]
    )
    assert "1. `POST /reset_prefix_cache` to the server" in text and "ACME_MODE='two words'" in text
    assert '`POST /v1/completions {"prompt": [99] * 16 + [100] * 4, "max_tokens": 30, ' in text
    assert "4. close the HTTP connection of the call to the server for room 7001" in text
    assert not re.search(r"decode|(?<!-)prefill|fault begins", text.partition("## To reproduce")[0])


@pytest.mark.ci
def test_the_stand_ins_have_the_parameters_of_the_real_calls():
    real, own = groups.Group.real, {name for name in vars(groups.Group) if name[0] != "_"}
    pairs = [
        (getattr(groups.Group, name), getattr(real, name))
        for name in own - {"real", "all_gather_object"}
    ]
    for ours, theirs in [
        *pairs,
        *((ours, getattr(torch.distributed, name)) for name, ours in groups.COLLECTIVES.items()),
    ]:
        names = list(inspect.signature(ours).parameters)
        assert names == list(inspect.signature(theirs).parameters)[: len(names)], ours
    known = {*dir(real), *real.__annotations__, *real.__init__.__code__.co_names}
    assert {name for name in vars(groups.Group([0], 0, {})) if name[0] != "_"} <= known
    assert all(hasattr(torch.distributed, name) for name in groups.MISSING)


def test_the_hand_written_case_of_the_manual_aborts_during_a_transfer(tmp_path):
    (case,) = (text for text in snippets("docs/fuzz-reference.md", "json") if "topology" in text)
    (path := tmp_path / "case.json").write_text(case)
    kinds = [type(each).__name__ for each in replay("NixlConnector", path).events]
    assert kinds.index("FaultBegan") < kinds.index("GivenUp") < kinds.index("FaultEnded")
