"""Code that writes parameters without ``load_weights`` is noticed, and nothing else is blamed."""

import math
import weakref
from unittest import mock

import pytest

pytest.importorskip("torch")

import torch

from kvpoll.engines.weights import direct_writes
from kvpoll.engines.weights.direct_writes import Audit, Probe, Sweep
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

    def write(self, name, row=4):
        """Change one value. The probe's piece is in row 4."""
        self.get_parameter(name).data[row, 5] += 1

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
    return with_probe(Model())


def with_probe(model, moves_experts=False):
    loaded = model.weights.loaded
    model.weights.probe = Probe(model, loaded, lambda: model.is_resident, moves_experts)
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


def problems_of_one_sweep(prefill):
    """Each transfer reads at least one block, and each parameter here is one."""
    decode = Model()
    return "".join(problem(prefill, decode) for _ in prefill.parameters())


@pytest.mark.parametrize("name", NAMES)
def test_one_value_that_no_piece_has_is_noticed_within_a_sweep(probed, name):
    assert not problems_of_one_sweep(probed)
    probed.write(name, row=0)
    assert "prefill has unknown weights" in problems_of_one_sweep(probed)


@pytest.mark.parametrize("row", [0, 511, 512, 1999])
def test_a_sweep_covers_every_block_and_stops_at_its_limit(row):
    model = torch.nn.Embedding(2000, 1018)
    sweep = Sweep(model, ["weight"])
    model.weight.data[row, -1] += 1
    found = [sweep.has_found_write(limit_s=0) for _ in range(4)]
    assert found == [block == row // 512 for block in range(4)]


def test_a_parameter_that_is_replaced_or_removed_is_noticed():
    model = torch.nn.Linear(4, 4)
    sweep = Sweep(model, ["weight", "bias"])
    model.bias = torch.nn.Parameter(model.bias.clone())
    assert not sweep.has_found_write(math.inf)
    model.bias = torch.nn.Parameter(model.bias + 1)
    assert sweep.has_found_write(math.inf)
    model.bias = torch.nn.Parameter(model.bias.to("meta"))
    assert sweep.has_found_write(math.inf)
    model.bias = None
    assert sweep.has_found_write(math.inf)


def test_an_update_does_not_hide_a_write_that_the_sweep_has_not_reached(probed):
    decode = Model()
    probed.write(EMBEDDINGS, row=0)
    for model in (probed, decode):
        with model.weights.update():
            model.load(QUERY)
    assert "kvpoll cannot compare" in problem(probed, decode)


def test_a_version_covers_a_write_that_the_sweep_has_not_reached(probed):
    decode = Model()
    probed.write(EMBEDDINGS, row=0)
    for model in (probed, decode):
        model.weights.named("v2")
    assert not any(problem(probed, decode) for _ in NAMES)


def test_a_rank_that_has_found_a_write_sends_nothing_until_a_version_or_a_load(probed):
    weights = probed.weights

    def refusal():
        weights.look_for_writes()
        weights.stamp()
        return weights.refusal()

    assert refusal() is None
    probed.write(EMBEDDINGS, row=0)
    assert "written without load_weights" in refusal()
    weights.named("v2")
    assert refusal() is None
    probed.load(QUERY)
    assert "written without load_weights" in refusal()
    probed.load(*NAMES)
    assert refusal() is None


def test_the_calls_of_one_update_do_not_each_read_the_model(monkeypatch):
    monkeypatch.setattr(direct_writes, "PROBE_INTERVAL_S", 0)
    monkeypatch.setattr(direct_writes, "SWEEP_SPACING", 1e9)
    model = with_probe(Model())
    with mock.patch.object(direct_writes, "Sweep", wraps=Sweep) as started:
        for name in NAMES:
            with model.weights.update():
                model.load(name, number=1)
        assert started.call_count == 0
        assert not problems_of_one_sweep(model)
        assert started.call_count == 1
    model.write(EXPERTS)
    assert "prefill has unknown weights" in problems_of_one_sweep(model)


def test_a_probe_leaves_alone_what_the_engine_writes(monkeypatch):
    monkeypatch.setattr(direct_writes, "PROBE_INTERVAL_S", 0)
    model = Model()
    slot = torch.zeros(12, 64)
    written = {
        "scale": torch.ones(1),
        "locks": torch.zeros(8, dtype=torch.int32),
        "gathered": slot[:8],
        "gathered_next": slot[4:],
    }
    for name, tensor in written.items():
        setattr(model, name, torch.nn.Parameter(tensor, requires_grad=False))
    with_probe(model, moves_experts=True)
    model.write(EXPERTS)
    for tensor in written.values():
        tensor += 1
    assert not problems_of_one_sweep(model)
    model.is_resident = False
    model.write(QUERY)
    assert not problems_of_one_sweep(model)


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
