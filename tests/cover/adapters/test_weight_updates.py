"""The identity of the weights follows updates, and travels with each transfer."""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from support.endpoint_stage import LAYOUT, LIMIT_S, Stage, over

from kvpoll.engines import identity, options
from kvpoll.engines.identity import STAMP_BYTES, STAMPED, Weights
from kvpoll.runtime import KVPoll, TransferError
from kvpoll.spec import RELEASE
from kvpoll.spec.source import BadInput

Tensors = dict[str, torch.Tensor]


def tensors(seed: int) -> Tensors:
    draw = torch.Generator().manual_seed(seed)
    return {f"layers.{layer}.mlp": torch.rand(64, 64, generator=draw).bfloat16() for layer in range(300)}


OLD, NEW = tensors(1), tensors(2)


def save(folder: Path, found: Tensors) -> str:
    header, data = dict[str, Any](), bytearray()
    for name, tensor in found.items():
        header[name] = {"data_offsets": [len(data), len(data) + tensor.nbytes]}
        data += tensor.view(torch.uint8).numpy().tobytes()
    text = json.dumps(header).encode()
    folder.mkdir()
    (folder / "model.safetensors").write_bytes(len(text).to_bytes(8, "little") + text + data)
    return str(folder)


@pytest.fixture(scope="module")
def old(tmp_path_factory: pytest.TempPathFactory) -> str:
    return save(tmp_path_factory.mktemp("weights") / "old", OLD)


@pytest.fixture(scope="module")
def new(tmp_path_factory: pytest.TempPathFactory) -> str:
    return save(tmp_path_factory.mktemp("weights") / "new", NEW)


class Model:
    def load_weights(self, weights: Iterable[tuple[str, torch.Tensor]]) -> None:
        for _, tensor in weights:
            if tensor.isnan().any():
                raise ValueError("a bad tensor")


def load(weights: Weights, found: Tensors, version: str | None = None) -> Weights:
    """An update from tensors. Without any, it stands for one that kvpoll cannot see."""
    model = Model()
    with weights.update(model):
        model.load_weights(iter(found.items()))
        weights.named(version)
    assert not vars(model)
    return weights


def reload(weights: Weights, path: str) -> Weights:
    with weights.update(Model()) as update:
        update.checkpoint = path, None, None
    return weights


def problem(prefill: Weights, decode: Weights, mark: int | None = None) -> str:
    return decode.problem(prefill.stamp(mark).data) or ""


def test_equal_weights_match_whatever_way_they_came(old: str, new: str) -> None:
    in_parts = Weights({}, old)
    for names in (list(NEW)[100:], list(NEW)[99::-1]):
        load(in_parts, {name: NEW[name] for name in names})
    sides = [Weights({}, new), reload(Weights({}, old), new), load(Weights({}, old), NEW), in_parts]
    assert {problem(one, other) for one in sides for other in sides} == {""}
    for each in sides:
        assert "weights of the model differs: prefill has" in problem(Weights({}, old), each)
    assert problem(load(in_parts, OLD), Weights({}, old)) == ""


@pytest.mark.parametrize("place", [(0, 0), (-1, -1)])
def test_one_changed_tensor_of_many_is_seen_even_under_the_same_version(
    old: str, place: tuple[int, int], tmp_path: Path
) -> None:
    changed = {"layers.7.mlp": OLD["layers.7.mlp"].clone()}
    changed["layers.7.mlp"][place] += 1
    decode, restarted = load(Weights({}, old), OLD, "v2"), Weights({}, save(tmp_path / "whole", OLD | changed))
    for prefill in (load(Weights({}, old), changed, "v2"), reload(Weights({}, old), save(tmp_path / "part", changed))):
        assert "load the same weights" in problem(prefill, decode)
        assert problem(prefill, restarted) == ""


def test_an_update_during_a_request_fails_it_unless_nothing_has_changed(old: str) -> None:
    prefill, decode = Weights({}, old), Weights({}, old)
    mark, stamp = prefill.mark, prefill.stamp()
    assert problem(reload(load(prefill, OLD), old), decode, mark) == ""
    assert "prefill updated them during this request" in problem(load(prefill, NEW), load(decode, NEW), mark)
    assert "prefill has" in str(decode.problem(stamp.data))
    decode.begin()
    assert "decode updated them" in problem(prefill, load(decode, NEW))
    decode.end()
    assert problem(prefill, decode) == ""


def test_an_update_that_is_not_seen_needs_a_version(old: str, new: str) -> None:
    prefill, decode = load(Weights({}, old), {}, "v2"), Weights({}, old)
    decode.named("v2")
    decode.begin()
    decode.end()
    assert "the same weight version" in problem(prefill, decode), "the version was that of the earlier weights"
    assert "unknown weights" in problem(decode, decode)
    decode.named("v3")
    assert "prefill has unknown weights (version v2), decode has unknown weights (version v3)" in problem(
        prefill, decode
    )
    decode.named("v2")
    assert problem(prefill, decode) == ""
    assert problem(reload(prefill, new), load(decode, NEW)) == "", "both are known again"


def test_a_failed_update_leaves_unknown_only_what_it_has_touched(old: str) -> None:
    weights = Weights({}, old)
    with weights.update(Model()) as update:
        update.is_refused = True
    assert problem(weights, Weights({}, old)) == ""
    with pytest.raises(ValueError, match="a bad tensor"):
        load(weights, {"layers.0.mlp": OLD["layers.0.mlp"] * torch.nan})
    assert "unknown weights" in problem(weights, weights)
    assert problem(load(weights, {"layers.0.mlp": OLD["layers.0.mlp"]}), Weights({}, old)) == ""


def test_a_label_stands_for_the_weights_until_they_are_updated(old: str, new: str) -> None:
    prefill, decode = Weights({"model": "a"}, old), Weights({"model": "a"}, "nowhere")
    assert problem(prefill, decode) == "" != problem(prefill, Weights({"model": "b"}, old))
    assert "the same weight version" in problem(reload(prefill, new), decode)
    assert problem(prefill, reload(decode, new)) == ""


def test_weights_that_are_not_found_are_refused_unless_the_check_is_skipped(old: str, tmp_path: Path) -> None:
    for path, load_format in ((str(tmp_path), "auto"), (old, "remote_instance")):
        with pytest.raises(BadInput, match=r"set the option model .* skip_checks"):
            Weights({}, path, load_format=load_format)
    unchecked, dummy = Weights({"skip_checks": ["weights"]}, str(tmp_path)), Weights({}, old, load_format="dummy")
    assert problem(unchecked, Weights({}, old)) == problem(Weights({}, old), unchecked) == ""
    assert problem(dummy, Weights({}, str(tmp_path), load_format="dummy")) == "" != problem(dummy, Weights({}, old))
    for bad in ("weights", ["weight"], True):
        with pytest.raises(BadInput, match="give a list with any of"):
            options.check({"skip_checks": bad}, "here")


def test_drafts_are_compared_where_both_servers_have_one(old: str, new: str) -> None:
    prefill, decode = Weights({}, old), Weights({}, old)
    prefill.draft = Weights({}, new, is_draft=True)
    assert problem(prefill, decode) == ""
    decode.draft = Weights({}, old, is_draft=True)
    assert "cache group 'draft'" in problem(prefill, decode)
    load(decode.draft, NEW)
    assert problem(prefill, decode) == ""


def test_an_adapter_is_its_tensors_and_its_scale(old: str, tmp_path: Path) -> None:
    folder, weights = save(tmp_path / "adapter", NEW), Weights({}, old)
    (tmp_path / "adapter" / "adapter_config.json").write_text('{"lora_alpha": 8, "use_rslora": false}')
    stamp = weights.stamp(adapter=identity.adapter_weights(folder)).data
    assert weights.problem(stamp, identity.adapter_weights("", NEW, {"lora_alpha": 8.0})) is None
    for found, alpha in ((OLD, 8), (NEW, 16)):
        assert "adapter differs" in str(
            weights.problem(stamp, identity.adapter_weights("", found, {"lora_alpha": alpha}))
        )
    assert "not found" in str(weights.problem(stamp, identity.adapter_weights(str(tmp_path))))


def layout(path: str, is_stamped: bool = True) -> dict[str, Any]:
    """The settings of a server that has started from these files. Without stamps, those of release 0.2.0."""
    weights, traits = identity.identify({}, {}, 0, path)
    more = {"stamped": STAMPED, "row_bytes": 96 + STAMP_BYTES} if is_stamped else {"row_bytes": 96}
    return {"layout": replace(LAYOUT, weights=weights, traits=traits, **more)}


def transferred(stage: Stage, prefill: Weights | None, decode: Weights | None) -> str:
    source, target = stage.ready()
    source.send([0, 1], last=True, payload=b"p" * 32, stamp=prefill and prefill.stamp())
    if target.wait(timeout_s=LIMIT_S) == KVPoll.Success:
        assert target.aux().payload == b"p" * 32
    found = target.failure or (decode and decode.problem(target.stamp()))
    over(source, target)
    return found or ""


def test_endpoints_compare_the_weights_of_now_and_not_those_of_the_start(old: str, new: str) -> None:
    prefill, decode = Weights({}, new), Weights({}, old)
    with Stage(prefill=layout(new), decode=layout(old)) as stage:
        assert "weights of the model differs" in transferred(stage, prefill, decode)
        prefill.named("\N{SNOWMAN}" * 500)
        assert transferred(stage, prefill, load(decode, NEW)) == ""
        with pytest.raises(TransferError, match="a stamp"):
            stage.ready()[0].send([0, 1], last=True)


@pytest.mark.parametrize("older", ["prefill", "decode"])
def test_a_peer_without_stamps_is_served_until_an_update(old: str, older: str) -> None:
    own = Weights({}, old)
    sides = (None, own) if older == "prefill" else (own, None)
    with Stage(prefill=layout(old, older != "prefill"), decode=layout(old, older != "decode")) as stage:
        assert transferred(stage, *sides) == ""
        load(own, NEW)
        found = transferred(stage, *sides)
        assert f"{older} runs kvpoll 0.2.0 or older" in found and f"runs {RELEASE}" in found
        load(own, OLD)
        assert transferred(stage, *sides) == ""
