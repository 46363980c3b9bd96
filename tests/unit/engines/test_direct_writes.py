"""Code that writes parameters without ``load_weights`` is noticed, and nothing else is blamed."""

import weakref

import pytest

pytest.importorskip("torch")

import torch

from kvpoll.engines.weights import direct_writes
from kvpoll.engines.weights.direct_writes import Audit, Probe
from kvpoll.engines.weights.stamps import Weights
from kvpoll.engines.weights.tensors import Loaded

DTYPE = torch.bfloat16
QUERY, OUTPUT = "layers.0.attn.q", "layers.0.attn.o"
EXPERTS, PACKED = "layers.0.mlp.experts.w", "layers.0.mlp.packed"
LATER, EMBEDDINGS = "layers.1.attn.q", "embed.weight"
NAMES = (QUERY, OUTPUT, EXPERTS, PACKED, LATER, EMBEDDINGS)


def values(name, number):
    return torch.full((8, 64), number, dtype=torch.int8 if name == PACKED else DTYPE)


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        for name in NAMES:
            module = self
            *path, last = name.split(".")
            for step in path:
                if not hasattr(module, step):
                    module.add_module(step, torch.nn.Module())
                module = getattr(module, step)
            setattr(module, last, torch.nn.Parameter(values(name, 0), requires_grad=False))
        loaded = Loaded.of(self, DTYPE, layers=2)
        self.load(*NAMES, number=1)
        self.weights = Weights({}, loaded)
        self.is_resident = True

    def load_weights(self, weights):
        for name, tensor in weights:
            self.get_parameter(name).data.copy_(tensor)

    def load(self, *names, number=2):
        self.load_weights((name, values(name, number)) for name in names)

    def write(self, name):
        self.get_parameter(name).data[4, 5] += 1

    def repack(self, name):
        self.get_parameter(name).data = self.get_parameter(name).data.view(4, 128) + 1


@pytest.mark.parametrize(
    ("steps", "is_direct"),
    [
        ([], False),
        ([("load", *NAMES)], False),
        ([("load", name) for name in NAMES], False),
        ([("load", *NAMES), ("write", PACKED), ("write", EXPERTS), ("repack", QUERY)], False),
        ([("write", PACKED)], True),
        ([("repack", QUERY)], True),
        ([("load", QUERY), ("write", LATER)], True),
        ([("load", LATER), ("write", PACKED)], True),
        ([("load", QUERY), ("write", EXPERTS)], True),
        ([("write", OUTPUT), ("load", QUERY)], True),
        ([("load", QUERY), ("write", QUERY), ("load", OUTPUT)], True),
        ([("load", *NAMES), ("write", EMBEDDINGS)], True),
    ],
    ids=str,
)
def test_an_audit_tells_loads_and_packing_from_direct_writes(steps, is_direct):
    model = Model()
    audit = model.weights.loaded.audit = Audit(model, DTYPE)
    for method, *names in steps:
        getattr(model, method)(*names)
    audit.close()
    assert audit.has_found_write() is is_direct


@pytest.fixture
def probed(monkeypatch):
    monkeypatch.setattr(direct_writes, "PROBE_INTERVAL_S", 0)
    model = Model()
    model.weights.probe = Probe(model, model.weights.loaded, lambda: model.is_resident)
    return model


def problem(prefill, decode):
    return decode.weights.problem(prefill.weights.stamp().data) or ""


@pytest.mark.parametrize("way", ["write", "repack"])
def test_a_write_between_calls_needs_a_version_each_time(probed, way):
    decode = Model()
    assert not problem(probed, decode)
    getattr(probed, way)(LATER)
    assert "give both servers the same weight version" in problem(probed, decode)

    probed.write(QUERY)
    for model in (probed, decode):
        model.weights.named("v2")
    assert not problem(probed, decode)
    probed.write(QUERY)
    assert "prefill has unknown weights, decode has" in problem(probed, decode)


def test_an_update_neither_counts_as_a_direct_write_nor_hides_one(probed):
    decode = Model()
    for model in (probed, decode):
        with model.weights.update():
            model.load(QUERY)
        model.load(OUTPUT)
    assert not problem(probed, decode)

    probed.write(LATER)
    for model in (probed, decode):
        with model.weights.update():
            model.load(QUERY, number=3)
    assert "kvpoll cannot compare" in problem(probed, decode)


def test_a_probe_leaves_moved_experts_and_released_memory_alone(probed):
    probed.write(EXPERTS)
    probed.is_resident = False
    probed.write(QUERY)
    assert not problem(probed, Model())


def test_a_probe_holds_no_parameter_that_an_update_replaces(probed):
    old = weakref.ref(probed.embed.weight)
    with probed.weights.update():
        probed.embed.weight = torch.nn.Parameter(values(EMBEDDINGS, 2))
        assert old() is None


def test_no_kv_is_used_while_another_thread_is_loading():
    prefill = Model()
    seen = []

    def slowly():
        yield QUERY, values(QUERY, 2)
        seen.append(problem(prefill, Model()))

    prefill.load_weights(slowly())
    assert "prefill updated them during this request" in seen[0]
