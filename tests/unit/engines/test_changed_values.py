"""A change of a single value is noticed however the weights are compared."""

from __future__ import annotations

import pickle
import sys
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

pytest.importorskip("torch")

import torch
from support import processes
from support.release_source import LAST_COMMIT, unpacked
from unit.engines.test_weight_updates import (
    NEW,
    OLD,
    Model,
    Tensors,
    adapter,
    joined,
    load,
    network,
    problem,
    save,
    start,
    unseen,
)

from kvpoll.engines import identity
from kvpoll.engines.weights import checksums
from kvpoll.engines.weights.comparison import LABEL_THEM, NAME_THEM
from kvpoll.engines.weights.digests import part_of
from kvpoll.engines.weights.stamps import Weights
from kvpoll.engines.weights.tensors import Loaded, sample
from kvpoll.runtime import Layout
from kvpoll.runtime.pools.aux_row import STAMP_DATA_BYTES
from kvpoll.runtime.pools.matching import mismatch

SHAPES = {
    "model.embed_tokens.weight": (1001, 68),
    "lm_head.weight": (1001, 68),
    "model.layers.0.mlp.experts.gate_up_proj": (16, 64, 64),
    "model.layers.0.mlp.experts.down_proj_bias": (16, 1024),
    "model.layers.0.mlp.gate.weight": (16, 1024),
    "model.layers.0.mlp.experts.3.up_proj.weight": (200, 100),
    "model.layers.0.mlp.down_proj.weight": (200, 100),
    "model.layers.0.self_attn.k_proj.weight": (200, 100),
}
DRAW = torch.Generator().manual_seed(3)
BASE = OLD | {name: torch.rand(shape, generator=DRAW).bfloat16() for name, shape in SHAPES.items()}


def tuned(name: str) -> Tensors:
    """The base model with one value changed, between the pieces of the tensor's sample."""
    changed = BASE[name].clone()
    changed.view(-1)[changed.numel() // 6] += 1
    return BASE | {name: changed}


@pytest.mark.parametrize("name", SHAPES)
def test_one_changed_value_is_noticed_at_the_start_and_in_an_update(name: str) -> None:
    part = part_of(name)
    assert f"they differ in: {part};" in problem(start(tuned(name)), start(BASE))
    prefill = start(BASE)
    mark = prefill.mark
    load(prefill, {name: tuned(name)[name]})
    assert f"they differ in: {part};" in problem(prefill, start(BASE))
    replica = start({f"policy.{key}": each.float() for key, each in tuned(name).items()})
    assert problem(prefill, replica) == ""
    assert "updated them during this request" in problem(prefill, replica, mark)


@pytest.mark.parametrize("name", SHAPES)
@pytest.mark.parametrize("file", ["model.safetensors", "pytorch_model.bin"])
def test_one_changed_value_is_noticed_in_the_files(name: str, file: str, tmp_path: Path) -> None:
    base, copy = save(tmp_path / "base", BASE), save(tmp_path / "copy", BASE)
    other = save(tmp_path / "tuned", tuned(name))
    for folder in (base, copy, other):
        Path(folder, "model.safetensors").rename(Path(folder, file))
    for prefill in (start({}, path=base), start(BASE, path=base)):
        assert problem(prefill, start({}, path=copy)) == ""
        assert LABEL_THEM in problem(prefill, start({}, path=other))
    embedded = [identity.Weights({}, each) for each in (base, copy, other)]
    assert problem(embedded[0], embedded[1]) == ""
    assert "load the same weights" in problem(embedded[0], embedded[2])


def test_every_file_of_a_split_gguf_model_counts(tmp_path: Path) -> None:
    def digest(name: str, last: bytes) -> str:
        for number, data in enumerate((b"first" * 999, last * 999), 1):
            (tmp_path / f"{name}-0000{number}-of-00002.gguf").write_bytes(data)
        return identity.weights_digest(str(tmp_path / f"{name}-00001-of-00002.gguf"))

    assert digest("base", b"a") == digest("copy[1]", b"a") != digest("tuned", b"b")


def test_an_update_from_tensors_matches_the_files_that_have_them(tmp_path: Path) -> None:
    found = tuned("lm_head.weight")
    prefill = identity.Weights({}, save(tmp_path / "base", BASE))
    with prefill.update(model := Model()):
        model.load_weights(found.items())
    assert problem(prefill, identity.Weights({}, save(tmp_path / "tuned", found))) == ""
    assert problem(prefill, identity.Weights({}, str(tmp_path / "base")))


def test_the_sum_depends_on_the_order_of_rows_and_not_on_their_place_in_memory(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def summed(tensor: torch.Tensor) -> bytes:
        return sample(tensor, torch.bfloat16).checksum

    table = BASE["lm_head.weight"]
    known = summed(table)
    unaligned = torch.cat([table.new_zeros(1), table.ravel()])[1:].view(table.shape)
    assert known == summed(unaligned) == summed(table.T.contiguous().T) != summed(table.flip(0))
    assert summed(table[:1, :3]) != summed(table[:1, 1:4]), "they are shorter than a block"
    monkeypatch.setattr(checksums, "HOST_CHUNK", checksums.ROW_BYTES)
    assert summed(table) == summed(table.float()) == known


@pytest.mark.parametrize("dtype", [torch.float8_e4m3fn, torch.uint8, torch.int32])
def test_a_quantized_stack_is_summed_too(dtype: torch.dtype) -> None:
    name = "model.layers.0.mlp.experts.gate_up_proj"
    one, other = (sample(each[name].to(dtype), torch.bfloat16) for each in (BASE, tuned(name)))
    assert one.values == other.values != b"" and one.checksum != other.checksum


def test_changes_that_cancel_in_a_plain_sum_are_noticed() -> None:
    values = BASE["lm_head.weight"].ravel()
    found = {checksums.of_tensor(values, values.dtype)}
    row_values = checksums.ROW_BYTES // 2
    for places in ([3, 7], [3, 3 + row_values]):
        negated, swapped, moved = (values.clone() for _ in range(3))
        negated[places] *= -1
        swapped[places] = values[places[::-1]]
        moved.view(torch.int16)[places] += torch.tensor([1, -1], dtype=torch.int16)
        found |= {checksums.of_tensor(each, values.dtype) for each in (negated, swapped, moved)}
    assert len(found) == 7


@pytest.fixture
def summed(monkeypatch: pytest.MonkeyPatch) -> dict[str, Mock]:
    """Counts the checksums of tensors and of ranges of files."""
    calls = {name: Mock(wraps=getattr(checksums, name)) for name in ("of_tensor", "of_bytes")}
    for name, counting in calls.items():
        monkeypatch.setattr(checksums, name, counting)
    return calls


@pytest.mark.parametrize("count", [2, 3])
def test_ranks_sum_each_tensor_once_and_match_a_single_rank(count, summed, tmp_path: Path) -> None:
    path = save(tmp_path / "base", BASE)
    server = joined(*[BASE] * count, path=path)
    outside_layers = 2
    assert len(summed["of_tensor"].mock_calls) == len(BASE) + outside_layers * (count - 1)
    assert not summed["of_bytes"].mock_calls
    bypassed = joined(*[{}] * count, path=path)
    assert len(summed["of_bytes"].mock_calls) == len(BASE)

    assert problem(server, start(BASE)) == problem(server, bypassed) == ""
    assert problem(bypassed, start({}, path=path)) == ""
    for name in SHAPES:
        assert "they differ in" in problem(server, start(tuned(name)))
        assert problem(load(joined(*[BASE] * count), tuned(name)), start(tuned(name))) == ""


def test_a_tensor_that_its_rank_has_not_seen_is_left_to_the_files(tmp_path: Path) -> None:
    path = save(tmp_path / "base", BASE)
    assert LABEL_THEM in problem(joined(BASE, {}), start(BASE))
    assert problem(joined(BASE, {}, path=path), start(BASE, path=path)) == ""


def test_a_draft_model_is_only_sampled(summed) -> None:
    Loaded.of(model := Model(), torch.bfloat16, 300, share=None)
    model.load_weights(BASE.items())
    assert not summed["of_tensor"].mock_calls


@pytest.mark.parametrize("number", range(6), ids=["q", "k", "v", "down", "embed", "bias"])
def test_one_changed_value_is_noticed_in_the_parameters_at_any_tp_size(number: int) -> None:
    name = f"layers.{number}.mlp"
    changed = OLD | {name: OLD[name].clone()}
    changed[name][9 if number == 5 else 50, 40] += 1
    for tp in (1, 2, 4):
        assert problem(unseen(2, found=changed), unseen(tp, found=changed)) == ""
        found = problem(unseen(2, found=changed), unseen(tp))
        assert "they differ in" in found and LABEL_THEM in found


@pytest.mark.parametrize("kind", ["quantized", "expert"])
def test_parameters_that_cannot_be_summed_are_left_to_the_files(kind: str, tmp_path: Path) -> None:
    def server(path: str = "") -> Weights:
        model = network()
        layer = torch.nn.Linear(2, 2)
        if kind == "quantized":
            layer.quant_method = object()
            model.attn.add_module("o_proj", layer)
        else:
            model.mlp.add_module("experts", layer)
        return start({}, path=path, left=model)

    assert "kvpoll cannot compare" in problem(server(), server())
    path = save(tmp_path / "base", BASE)
    assert problem(server(path), server(path)) == ""


def test_a_partial_update_needs_equal_weights_beneath_it_if_those_were_not_seen() -> None:
    names = ("attn.q", "embed.weight", "layers.0.mlp")
    update = {name: NEW[f"layers.{at}.mlp"] for at, name in enumerate(names)}
    whole = OLD | update | {"attn.k": OLD["layers.0.mlp"], "embed.more": OLD["layers.0.mlp"]}

    def after_update(*sides: Weights) -> str:
        return problem(*(load(each, update) for each in sides))

    assert NAME_THEM in after_update(unseen(1), unseen(2, changed="v"))
    assert after_update(unseen(1), unseen(2)) == ""
    labelled = [start(whole, {"model": label}) for label in "aab"]
    assert after_update(*labelled[:2]) == ""
    assert NAME_THEM in after_update(*labelled[1:])
    assert problem(*(load(each, whole) for each in labelled[1:])) == ""

    dummies = [start({}, load_format="dummy") for _ in range(2)]
    dummies[0].discarded()
    assert after_update(*dummies) == ""
    assert NAME_THEM in after_update(*(load(each, {}) for each in dummies))


def test_a_partial_update_says_nothing_about_the_unseen_parts_that_it_leaves_out() -> None:
    for sides in (
        [start({}, left=network(changed=each)) for each in ("", "v")],
        [start(found, {"model": label}) for found, label in ((BASE, "a"), (BASE, "b"))],
    ):
        found = problem(*(load(each, NEW) for each in sides))
        assert "cannot compare: output head, embeddings" in found and NAME_THEM in found


def test_one_changed_value_of_an_adapter_is_noticed() -> None:
    name, weights = "lm_head.weight", start(OLD)
    one, other = ({"layers.0.B.weight": each[name]} for each in (BASE, tuned(name)))
    for describe in (
        lambda each: adapter(each, 8),
        lambda each: identity.adapter_weights("", each),
    ):
        stamp = weights.stamp(adapter=describe(one)).data
        assert weights.problem(stamp, describe(one)) is None
        assert "adapter differs" in str(weights.problem(stamp, describe(other)))


@pytest.mark.parametrize("label", ["", "a"])
@pytest.mark.parametrize("version", ["", "v" * 20, "v" * 500])
def test_a_crowded_stamp_fits_and_still_shows_a_changed_value(label: str, version: str) -> None:
    def server(found: Tensors) -> Weights:
        weights = start(found, {"model": label}, left=network())
        weights.draft = start(NEW)
        weights.named(version)
        return weights

    whole = adapter(NEW, 8)._replace(prompt=bytes(32))
    for lora in (whole, whole._replace(digest=b"")):
        updated = load(server(BASE), NEW, version)
        assert len(updated.stamp(adapter=lora).data) <= STAMP_DATA_BYTES
        stamp = server(BASE).stamp(adapter=lora).data
        assert len(stamp) <= STAMP_DATA_BYTES and server(BASE).problem(stamp, lora) is None
        assert label or "output head" in str(server(tuned("lm_head.weight")).problem(stamp, lora))


# -- a rolling upgrade

SERVER = """
import pickle, sys, torch
from kvpoll.engines import identity
from kvpoll.engines.weights.stamps import Adapter, Weights
from kvpoll.engines.weights.tensors import Loaded, sample

class Model:
    def load_weights(self, weights):
        for _, tensor in weights:
            tensor.max()

def servers(tensors, path, update):
    def started(found, given={}):
        loaded = Loaded.of(model := Model(), torch.bfloat16, 300)
        model.load_weights(found.items())
        return Weights(given, loaded, (path, None, None)), model

    updated, model = started(update)
    with updated.update():
        model.load_weights(tensors.items())
    crowded, _ = started(tensors)
    crowded.draft, _ = started(update)
    crowded.named("v" * 99)
    lora = Adapter.of({"lora_A": sample(update["layers.0.mlp"], torch.bfloat16)}, {})
    return {
        "loaded": (started(tensors)[0], None),
        "unseen": (started({})[0], None),
        "labelled": (started(tensors, {"model": path[-4:]})[0], None),
        "updated": (updated, None),
        "crowded": (crowded, lora._replace(prompt=bytes(32))),
        "embedded": (identity.Weights({}, path), identity.adapter_weights(path)),
    }

def stamps(own):
    return {name: each.stamp(None, lora).data for name, (each, lora) in own.items()}

def problems(own, theirs):
    return {name: each.problem(theirs[name], lora) for name, (each, lora) in own.items()}

if __name__ == "__main__":
    arguments, config, equal, different = pickle.load(open(sys.argv[1], "rb"))
    own = servers(*arguments)
    traits = tuple(identity.identify({}, config, 4096))
    found = identity.__file__, stamps(own), problems(own, equal), problems(own, different), traits
    pickle.dump(found, open(sys.argv[1], "wb"))
"""
"""Runs on either release. As a program, it is the older peer."""


def test_the_last_release_is_served_in_either_role_unless_it_differs(tmp_path: Path) -> None:
    def layout(described: Any) -> Layout:
        return Layout((0,), 4, 16, 1, 8, traits=described, stamped=identity.STAMPED)

    unpacked(LAST_COMMIT, tmp_path)
    today: dict[str, Any] = {"__name__": "today"}
    exec(SERVER, today)
    arguments = BASE, save(tmp_path / "base", BASE), BASE | NEW
    equal = today["servers"](*arguments)
    different = today["servers"](BASE | NEW, save(tmp_path / "next", BASE | NEW), BASE | NEW)
    config = {"rope_theta": 1e4, "rms_norm_eps": 1e-5, "norm_topk_prob": True}
    exchange = tmp_path / "exchange"
    exchange.write_bytes(
        pickle.dumps((arguments, config, *map(today["stamps"], (equal, different))))
    )
    processes.run(
        [sys.executable, "-P", "-c", SERVER, exchange],
        variables={"PYTHONPATH": str(tmp_path / "src")},
    )
    source, stamps, served, refused, described = pickle.loads(exchange.read_bytes())

    assert Path(source).resolve().is_relative_to(tmp_path.resolve())
    assert served == today["problems"](equal, stamps) == dict.fromkeys(equal)
    assert all(today["problems"](different, stamps).values())
    assert all(refused.values())
    older = layout(described)
    for changed in ({}, {"rms_norm_eps": 1e-6}, {"norm_topk_prob": False}):
        own = layout(identity.identify({}, config | changed, 4096))
        assert (mismatch(older, own) is None) == (mismatch(own, older) is None) == (not changed)
