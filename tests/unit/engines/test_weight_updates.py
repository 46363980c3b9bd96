"""The identity of the weights follows updates, and travels with each transfer."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from copy import deepcopy
from dataclasses import replace
from pathlib import Path
from threading import Barrier
from types import SimpleNamespace
from typing import Any, TypeVar

import pytest

pytest.importorskip("torch")

import torch
from support.endpoint_stage import LAYOUT, LIMIT_S, Stage, over

from kvpoll.engines import identity, options
from kvpoll.engines.identity import STAMPED
from kvpoll.engines.weights.comparison import LABEL_THEM, NAME_THEM
from kvpoll.engines.weights.ranks import EVERYTHING, Share
from kvpoll.engines.weights.stamps import Adapter, Weights, has_prompt
from kvpoll.engines.weights.tensors import Loaded, sample
from kvpoll.runtime import KVPoll, TransferError
from kvpoll.runtime.pools.aux_row import STAMP_BYTES
from kvpoll.spec.source import BadInput

Tensors = dict[str, torch.Tensor]
T = TypeVar("T")


def tensors(seed: int, count: int) -> Tensors:
    draw = torch.Generator().manual_seed(seed)
    return {
        f"layers.{layer}.mlp": torch.rand(64, 64, generator=draw).bfloat16()
        for layer in range(count)
    }


OLD = tensors(1, 12)
NEW = tensors(2, 12)
MANY_OLD = tensors(1, 300)
MANY_NEW = tensors(2, 300)


def save(folder: Path, found: Tensors) -> str:
    header, data = dict[str, Any](), bytearray()
    for name, tensor in found.items():
        header[name] = {
            "shape": [*tensor.shape],
            "data_offsets": [len(data), len(data) + tensor.nbytes],
        }
        data += tensor.view(torch.uint8).numpy().tobytes()
    text = json.dumps(header).encode()
    folder.mkdir()
    (folder / "model.safetensors").write_bytes(len(text).to_bytes(8, "little") + text + data)
    return str(folder)


@pytest.fixture(scope="module")
def old(tmp_path_factory: pytest.TempPathFactory) -> str:
    return save(tmp_path_factory.mktemp("weights") / "old", MANY_OLD)


@pytest.fixture(scope="module")
def new(tmp_path_factory: pytest.TempPathFactory) -> str:
    return save(tmp_path_factory.mktemp("weights") / "new", MANY_NEW)


class Model:
    """It copies tensors in another thread, as some of SGLang's loaders do. skips: what it has no
    place for.
    """

    def __init__(self, skips: str = "mtp|layers.300") -> None:
        self.skips = re.compile(skips)

    def load_weights(self, weights: Iterable[tuple[str, torch.Tensor]]) -> None:
        with ThreadPoolExecutor(1) as pool:
            for name, tensor in weights:
                if self.skips.search(name):
                    continue
                # The thread matters only for a tensor that kvpoll watches, and it costs more than
                # all the rest.
                is_watched = type(tensor) is not torch.Tensor
                values = pool.submit(torch.cat, [tensor]).result() if is_watched else tensor
                if values.max().item() == math.inf:
                    raise ValueError("a bad tensor")


MODELS: dict[Weights, Model] = {}


def start(
    found: Tensors,
    given: dict[str, Any] | None = None,
    path: str = "",
    load_format: str = "auto",
    left: Any = None,
    **more: str,
) -> Weights:
    """A server that has loaded these tensors. left: the parameters that it then has."""
    loaded = Loaded.of(model := Model(**more), torch.bfloat16, 300)
    model.load_weights(found.items())
    loaded.sample_parameters(left, True)
    MODELS[weights := Weights(given or {}, loaded, (path, None, None), load_format)] = model
    return weights


def load(weights: Weights, found: Tensors, version: str | None = None) -> Weights:
    """An update from tensors. Without any, it stands for one that kvpoll cannot see."""
    with weights.update():
        MODELS[weights].load_weights(list(found.items()))
        weights.named(version)
    assert all(type(each) is torch.Tensor and not vars(each) for each in found.values())
    return weights


@pytest.fixture(autouse=True)
def forget() -> None:
    MODELS.clear()


def problem(prefill: Weights, decode: Weights, mark: int | None = None) -> str:
    return decode.problem(prefill.stamp(mark).data) or ""


def test_equal_weights_match_whatever_way_they_came(caplog: pytest.LogCaptureFixture) -> None:
    in_parts = start(OLD)
    for names in (list(NEW)[4:], list(NEW)[3::-1]):
        load(in_parts, {name: NEW[name] for name in names})
    repackaged = {f"model.{name}": each.float() for name, each in NEW.items()}
    sides = [
        start(NEW),
        start(repackaged),
        load(start(OLD), NEW),
        load(start(OLD), repackaged),
        in_parts,
    ]
    sides.append(load(start({}, load_format="dummy"), NEW))
    assert {problem(one, other) for one in sides for other in sides} == {""}
    outdated = start(OLD)
    for each in sides:
        assert "weights of the model differs: prefill has" in problem(outdated, each)
    assert problem(load(in_parts, OLD), outdated) == "" == caplog.text


def test_tensors_that_the_model_does_not_use_make_no_difference(
    caplog: pytest.LogCaptureFixture,
) -> None:
    def whole(layers: Tensors, *more: str) -> Tensors:
        return layers | {
            name: layers["layers.0.mlp"].clone() for name in ("embed_tokens.weight", *more)
        }

    unused = "mtp.layers.0.mlp", "layers.300.mlp", "lm_head.weight"
    sides = [
        load(start(whole(OLD, *unused)), whole(NEW)),
        start(whole(NEW)),
        start(whole(NEW, *unused)),
    ]
    sides.append(
        load(
            start(whole(OLD)),
            whole(NEW) | {name: OLD["layers.1.mlp"].clone() for name in unused[:2]},
        )
    )
    assert {problem(one, other) for one in sides for other in sides} == {""} and not caplog.text
    untied = [
        start(whole(NEW) | {"lm_head.weight": OLD[name]})
        for name in ("layers.1.mlp", "layers.2.mlp")
    ]
    assert "they differ in: output head;" in problem(*untied)


def test_a_rank_counts_the_layers_and_experts_of_other_ranks() -> None:
    found = MANY_OLD | {
        f"layers.7.mlp.experts.{number}.up": MANY_NEW[f"layers.{number}.mlp"] for number in range(2)
    }
    stage = start(found, skips=r"layers\.\d\d|experts\.1")
    assert problem(stage, start(found)) == ""
    load(
        stage,
        {
            "layers.7.mlp.experts.1.up": MANY_OLD["layers.0.mlp"],
            "layers.77.mlp": MANY_OLD["layers.0.mlp"],
        },
    )
    assert "they differ in: experts, other layers;" in problem(stage, start(found))


def on_ranks(count: int, run: Callable[[Any], T]) -> list[T]:
    """Call a function with each rank's group, in threads."""
    meeting, offered = Barrier(count, timeout=LIMIT_S), dict[int, Any]()

    def all_gather_object(found: list[Any], own: Any, rank: int) -> None:
        offered[rank] = deepcopy(own)
        meeting.wait()
        found[:] = [offered[each] for each in sorted(offered)]
        meeting.wait()

    groups = [
        SimpleNamespace(world_size=count, rank_in_group=at, cpu_group=at) for at in range(count)
    ]
    with pytest.MonkeyPatch.context() as patch, ThreadPoolExecutor(count) as pool:
        patch.setattr(torch.distributed, "all_gather_object", all_gather_object)
        return list(pool.map(run, groups))


def joined(
    *shares: Tensors, path: str = "", left: Sequence[Any] = (), is_shared: bool = True
) -> Weights:
    """The last rank of a server whose ranks have loaded these tensors."""

    def run(group: Any) -> Weights:
        share = Share.of(group) if is_shared else EVERYTHING
        loaded = Loaded.of(model := Model(), torch.bfloat16, 300, share)
        own = shares[group.rank_in_group]
        model.load_weights((name, each.clone()) for name, each in own.items())
        loaded.sample_parameters(left[group.rank_in_group] if left else None, True)
        loaded.join(group)
        MODELS[weights := Weights({}, loaded, (path, None, None), group=group)] = model
        return weights

    return on_ranks(len(shares), run)[-1]


def test_ranks_join_what_they_have_loaded(caplog: pytest.LogCaptureFixture) -> None:
    first = {"embed_tokens.weight": NEW["layers.0.mlp"]}
    assert problem(joined(OLD, first, is_shared=False), start(OLD | first)) == "" == caplog.text
    for one in (OLD, NEW):
        assert "they differ in" in problem(joined(OLD, NEW), start(one)), (
            "the files changed between two ranks"
        )


def test_tensors_in_another_form_are_not_compared_and_replace_the_earlier_ones(
    caplog: pytest.LogCaptureFixture,
) -> None:
    def separate(found: Tensors) -> Tensors:
        return {
            f"layers.0.experts.{number}.up": found[f"layers.{number}.mlp"] for number in range(2)
        }

    def fused(found: Tensors) -> Tensors:
        return {"layers.0.experts.up": torch.stack([*separate(found).values()])}

    prefill, decode = load(start(OLD | separate(OLD)), fused(NEW)), start(OLD | separate(OLD))
    assert "prefill has replaced the weights that the other server still has" in problem(
        prefill, decode
    )
    for equal in (start(OLD | fused(NEW)), load(start(OLD | separate(NEW)), fused(NEW))):
        assert problem(prefill, equal) == "" == caplog.text
    assert "they differ in: other layers;" in problem(prefill, start(NEW | separate(NEW)))
    replica = start(OLD | separate(NEW))
    assert f"cannot compare: experts; {NAME_THEM}" in problem(prefill, replica)
    for each in (prefill, replica):
        each.named("v2")
    assert problem(prefill, replica) == ""


@pytest.mark.parametrize("place", [(0, 0), (-1, -1)])
def test_one_changed_tensor_of_many_is_seen_even_under_the_same_version(
    place: tuple[int, int],
) -> None:
    changed = {"layers.7.mlp": MANY_OLD["layers.7.mlp"].clone()}
    changed["layers.7.mlp"][place] += 1
    prefill = load(start(MANY_OLD), changed, "v2")
    assert "load the same weights" in problem(prefill, load(start(MANY_OLD), MANY_OLD, "v2"))
    assert problem(prefill, start(MANY_OLD | changed)) == ""
    swapped = {"layers.7.mlp": MANY_OLD["layers.8.mlp"], "layers.8.mlp": MANY_OLD["layers.7.mlp"]}
    assert "load the same weights" in problem(start(MANY_OLD | swapped), start(MANY_OLD))


def test_an_update_during_a_request_fails_it_unless_nothing_has_changed() -> None:
    prefill, decode = start(OLD), start(OLD)
    mark, stamp = prefill.mark, prefill.stamp()
    assert problem(load(prefill, OLD), decode, mark) == ""
    assert "prefill updated them during this request" in problem(
        load(prefill, NEW), load(decode, NEW), mark
    )
    assert "prefill has" in str(decode.problem(stamp.data))
    decode.begin()
    assert "decode updated them" in problem(prefill, load(decode, NEW))
    decode.end()
    assert problem(prefill, decode) == ""


def test_an_update_that_is_not_seen_is_left_to_the_version() -> None:
    prefill, decode = load(start(OLD), {}, "v2"), start(OLD)
    assert "prefill has replaced the weights" in problem(prefill, decode)
    decode.named("v2")
    decode.begin()
    decode.end()
    assert "the same weight version" in problem(prefill, decode), (
        "the version was that of the earlier weights"
    )
    assert f"other layers; {NAME_THEM}" in problem(decode, decode)
    decode.named("v3")
    assert (
        "prefill has unknown weights (version v2), decode has unknown weights (version v3)"
        in problem(prefill, decode)
    )
    decode.named("v2")
    assert problem(prefill, decode) == ""
    assert "they differ in" in problem(load(prefill, OLD), load(decode, NEW)), (
        "both are known again"
    )


def test_a_failed_update_leaves_unknown_only_what_it_has_touched() -> None:
    weights = start(OLD)
    with weights.update() as update:
        update.is_refused = True
    assert problem(weights, start(OLD)) == ""
    with pytest.raises(ValueError, match="a bad tensor"):
        load(weights, {"layers.0.mlp": OLD["layers.0.mlp"] * torch.inf})
    assert "prefill has unknown weights" in problem(weights, start(OLD))
    assert problem(load(weights, {"layers.0.mlp": OLD["layers.0.mlp"]}), start(OLD)) == ""


def test_a_label_stands_for_the_weights_until_they_are_updated() -> None:
    prefill, decode = start(OLD, {"model": "a"}), start({}, {"model": "a"})
    assert problem(prefill, decode) == "" != problem(prefill, start(OLD, {"model": "b"}))
    assert "the same weight version" in problem(load(prefill, NEW), decode)
    assert problem(prefill, load(decode, NEW)) == ""


def test_weights_that_were_not_seen_at_the_start_need_a_label_or_a_version(old: str) -> None:
    remote = start({}, path=old, load_format="remote_instance")
    seen = start(MANY_OLD, path=old)
    assert LABEL_THEM in problem(remote, seen) and LABEL_THEM in problem(seen, remote)
    seen.named("v1")
    assert "only one has a weight version" in problem(remote, seen)
    remote.named("v1")
    assert problem(remote, seen) == ""
    labelled = start({}, {"model": "a"}, old, "remote_instance")
    assert problem(labelled, start(MANY_OLD, {"model": "a"}, old)) == ""


def test_equal_files_stand_for_unseen_weights_until_an_update(old: str, new: str) -> None:
    prefill, decode = start({}, path=old), start({}, path=old)
    assert problem(prefill, decode) == problem(start(MANY_OLD, path=old), decode) == ""
    assert LABEL_THEM in problem(prefill, start({}, path=new))
    assert NAME_THEM in problem(load(prefill, {}), decode)
    assert NAME_THEM in problem(prefill, load(decode, {}))


def test_the_check_can_be_skipped_and_dummy_weights_match_only_each_other() -> None:
    unchecked, dummy = start(NEW, {"skip_checks": ["weights"]}), start({}, load_format="dummy")
    assert problem(unchecked, start(OLD)) == problem(start(OLD), unchecked) == ""
    assert problem(dummy, start({}, load_format="dummy")) == "" != problem(dummy, start(OLD))
    for bad in ("weights", ["weight"], True):
        with pytest.raises(BadInput, match="give a list with any of"):
            options.check({"skip_checks": bad}, "here")


def test_drafts_are_compared_where_both_servers_have_one() -> None:
    prefill, decode = start(OLD), start(OLD)
    prefill.draft = start(NEW | {"mtp.unused": OLD["layers.0.mlp"]})
    assert problem(prefill, decode) == ""
    decode.draft = start(OLD)
    assert "cache group 'draft'" in problem(prefill, decode)
    load(decode.draft, NEW)
    assert problem(prefill, decode) == ""


def adapter(found: Tensors, alpha: float, path: str = "") -> Adapter:
    return Adapter.of(
        {name: sample(each, torch.bfloat16) for name, each in found.items()},
        {"lora_alpha": alpha},
        path,
    )


def test_an_adapter_is_its_tensors_and_its_scale(old: str) -> None:
    weights, own = start(OLD), adapter(NEW, 8, old)._replace(prompt=b"one")
    stamp = weights.stamp(adapter=own).data
    assert (
        weights.problem(stamp, adapter({name: each.float() for name, each in NEW.items()}, 8.0))
        is None
    )
    for found, alpha in ((OLD, 8), (NEW, 16), (dict([*NEW.items()][1:]), 8)):
        assert "adapter differs" in str(weights.problem(stamp, adapter(found, alpha)))
    assert "adapter were not found" in str(weights.problem(stamp, adapter({}, 8)))
    weights.named("v1")
    assert weights.problem(weights.stamp(adapter=own).data, adapter({}, 8)) is None
    assert has_prompt(stamp, own) and not has_prompt(stamp, own._replace(prompt=b"other"))
    assert not has_prompt(weights.stamp().data, own) and not has_prompt(None, own)


def test_the_longest_stamp_fits() -> None:
    weights = load(start(OLD, left=network()), {"layers.0.fused": NEW["layers.0.mlp"]}, "v" * 500)
    weights.draft = start(NEW)
    stamp = weights.stamp(adapter=adapter(NEW, 8)._replace(prompt=bytes(32)))
    assert len(stamp.packed()) <= STAMP_BYTES


def network(
    tp: int = 1, changed: str = "", quantized: str = "", rank: int = 0, found: Tensors = OLD
) -> torch.nn.Module:
    """A TP rank's share of a model. changed: a matrix with other values. quantized: a module.

    There is one KV head, so every rank has all of k and v. The ranks pad their embeddings.
    """

    def whole(name: str, number: int) -> torch.Tensor:
        return (NEW if name == changed else found)[f"layers.{number}.mlp"]

    tokens = whole("embed", 4).repeat(2, 1).chunk(tp)[rank]
    model = torch.nn.Module()
    for name, weight in {
        "attn": torch.cat([whole("q", 0).chunk(tp)[rank], whole("k", 1), whole("v", 2)]),
        "mlp": whole("down", 3).chunk(tp, 1)[rank],
        "embed": torch.cat([tokens, tokens + tp]),
    }.items():
        model.add_module(name, layer := torch.nn.Module())
        layer.weight, layer.quant_method = (
            torch.nn.Parameter(weight),
            object() if name == quantized else None,
        )
    model.attn.output_partition_sizes = [64 // tp, 64, 64]
    model.mlp.input_size = 64
    model.mlp.bias = torch.nn.Parameter(whole("bias", 5)[9])
    model.embed.shard_indices = SimpleNamespace(
        org_vocab_start_index=rank * len(tokens), org_vocab_end_index=(rank + 1) * len(tokens)
    )
    return model


def unseen(tp: int, **more: Any) -> Weights:
    """A server whose loader has bypassed ``load_weights``."""
    return joined(*[{}] * tp, left=[network(tp, rank=rank, **more) for rank in range(tp)])


def test_a_loader_that_bypasses_load_weights_is_checked_by_the_parameters(
    caplog: pytest.LogCaptureFixture,
) -> None:
    for prefill in (start(OLD, left=network()), start({}, left=network())):
        assert problem(prefill, unseen(2)) == "" == caplog.text
        for changed, part in {
            "v": "attention",
            "down": "other layers",
            "embed": "embeddings",
        }.items():
            assert f"they differ in: {part};" in problem(prefill, unseen(2, changed=changed))
        assert "prefill has replaced the weights" in problem(
            load(prefill, NEW), start({}, left=network())
        )
    assert NAME_THEM in problem(prefill, start({}, left=network(changed="v"))), (
        "it may have started from the new weights, or from any others"
    )


def test_health_and_a_metric_count_what_could_not_be_compared() -> None:
    prefill, decode = start(OLD, left=network()), start({}, left=network(quantized="mlp"))
    with Stage() as stage:
        decode.on_uncompared = stage.decode.metrics.uncompared.update
        for _ in range(2):
            assert "cannot compare: other layers;" in problem(prefill, decode)
        for each in (prefill, decode):
            each.named("v1")
        assert problem(prefill, decode) == ""
        assert (
            stage.decode.health()["uncompared_weights"] == {"other layers": 2}
            and stage.decode.health()["ok"]
        )
        assert (
            b'kvpoll_uncompared_weights_total{node="D",part="other layers"} 2.0'
            in stage.decode.metrics.text()
        )


def test_a_watched_loader_keeps_its_identity_and_gets_ordinary_tensors() -> None:
    """SGLang's flash_rl checks the function, and some models make a parameter of what they are
    given.
    """

    class Keeping:
        def load_weights(self, weights: Any) -> Any:
            return [
                (each.origin, type(given), isinstance(torch.nn.Parameter(each), torch.nn.Parameter))
                for _, each in weights
            ]

    Loaded.of(model := Keeping(), torch.bfloat16, 1)
    (given := torch.ones(2)).origin = "stream"
    assert model.load_weights.__func__ is Keeping.load_weights
    assert model.load_weights([("a", given)]) == [("stream", torch.Tensor, True)]


def test_weights_by_files_follow_each_kind_of_update(old: str, new: str, tmp_path: Path) -> None:
    weights, model = identity.Weights({}, old), Model()
    peers = {path: identity.Weights({}, path) for path in (old, new)}
    bad = {"layers.0.mlp": MANY_OLD["layers.0.mlp"] * torch.inf}
    for found, fields, matching in (
        ({}, {"is_refused": True}, [old]),
        (MANY_NEW, {}, [new]),
        (bad, {}, []),
        ({}, {"checkpoint": (old, None, None)}, [old]),
        ({}, {}, []),
        (MANY_OLD, {}, [old]),
    ):
        with suppress(ValueError), weights.update(model) as update:
            model.load_weights(found.items())
            vars(update).update(fields)
        assert [path for path in peers if not problem(weights, peers[path])] == matching
        assert [path for path in peers if not problem(peers[path], weights)] == matching
    with pytest.raises(BadInput, match="no weights found"):
        identity.Weights({}, str(tmp_path))

    stamp = weights.stamp(None, identity.adapter_weights(old)).data
    assert weights.problem(stamp, identity.adapter_weights("", MANY_OLD)) is None
    assert "adapter differs" in str(weights.problem(stamp, identity.adapter_weights(new)))
    assert "adapter were not found" in str(weights.problem(stamp, ""))


def layout(is_stamped: bool = True) -> dict[str, Any]:
    more = {"stamped": STAMPED, "row_bytes": 96 + STAMP_BYTES} if is_stamped else {"row_bytes": 96}
    return {"layout": replace(LAYOUT, **more)}


def transferred(stage: Stage, prefill: Weights | None, decode: Weights | None) -> str:
    source, target = stage.ready()
    source.send([0, 1], last=True, payload=b"p" * 32, stamp=prefill and prefill.stamp())
    if target.wait(timeout_s=LIMIT_S) == KVPoll.Success:
        assert target.aux().payload == b"p" * 32
    found = target.failure or (decode and decode.problem(target.stamp()))
    over(source, target)
    return found or ""


def test_endpoints_compare_the_weights_of_now_and_not_those_of_the_start(
    old: str, new: str
) -> None:
    prefill, decode = start(MANY_NEW, path=new), start(MANY_OLD, path=old)
    with Stage(prefill=layout(), decode=layout()) as stage:
        assert "weights of the model differs" in transferred(stage, prefill, decode)
        prefill.named("\N{SNOWMAN}" * 500)
        assert transferred(stage, prefill, load(decode, MANY_NEW)) == ""
        with pytest.raises(TransferError, match="a stamp"):
            stage.ready()[0].send([0, 1], last=True)


def test_a_decode_without_stamps_is_served_only_without_the_check() -> None:
    """A prefill without them never is (``test_stamps.py``)."""
    with Stage(prefill=layout(True), decode=layout(False)) as stage:
        prefills = (start(OLD), start(OLD, {"skip_checks": ["weights"]}))
        found = [transferred(stage, own, None) for own in prefills]
    assert "the layout of decode has no stamped" in found[0] and found[1] == ""
