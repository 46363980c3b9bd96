"""The identity of the weights follows updates, and travels with each transfer."""

from __future__ import annotations

import json
import math
import re
import shutil
import sys
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from copy import deepcopy
from dataclasses import replace
from pathlib import Path
from threading import Barrier
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest
import torch
from support import processes
from support.endpoint_stage import LAYOUT, LIMIT_S, Stage, over

from kvpoll.engines import identity, options
from kvpoll.engines.identity import STAMP_BYTES, STAMPED
from kvpoll.engines.weights.comparison import LABEL_THEM, NAME_THEM
from kvpoll.engines.weights.stamps import Adapter, Weights, has_prompt
from kvpoll.engines.weights.tensors import Loaded, sample
from kvpoll.runtime import KVPoll, TransferError
from kvpoll.spec import RELEASE
from kvpoll.spec.source import BadInput

Tensors = dict[str, torch.Tensor]


def tensors(seed: int, count: int) -> Tensors:
    draw = torch.Generator().manual_seed(seed)
    return {
        f"layers.{layer}.mlp": torch.rand(64, 64, generator=draw).bfloat16()
        for layer in range(count)
    }


OLD = tensors(1, 12)
NEW = tensors(2, 12)

# These have more tensors than ``identity.SAMPLED``, which is all that a checkpoint's identity
# covers.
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


def test_ranks_join_what_they_have_loaded(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def joined(*shares: Tensors) -> Weights:
        meeting, offered = Barrier(len(shares), timeout=LIMIT_S), dict[int, Any]()

        def all_gather_object(found: list[Any], own: Any, rank: int) -> None:
            offered[rank] = deepcopy(own)
            meeting.wait()
            found[:] = [offered[each] for each in sorted(offered)]
            meeting.wait()

        def run(rank: int) -> Weights:
            loaded = Loaded.of(model := Model(), torch.bfloat16, 300)
            model.load_weights((name, each.clone()) for name, each in shares[rank].items())
            loaded.join(SimpleNamespace(world_size=len(shares), cpu_group=rank))
            return Weights({}, loaded)

        monkeypatch.setattr(torch.distributed, "all_gather_object", all_gather_object)
        with ThreadPoolExecutor(len(shares)) as pool:
            return next(pool.map(run, range(len(shares))))

    first = {"embed_tokens.weight": NEW["layers.0.mlp"]}
    assert problem(joined(OLD, first), start(OLD | first)) == "" == caplog.text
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
    unseen = start({}, path=old, load_format="remote_instance")
    seen = start(MANY_OLD, path=old)
    assert LABEL_THEM in problem(unseen, seen) and LABEL_THEM in problem(seen, unseen)
    seen.named("v1")
    assert "only one has a weight version" in problem(unseen, seen)
    unseen.named("v1")
    assert problem(unseen, seen) == ""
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
        {name: sample(each, torch.bfloat16, name) for name, each in found.items()},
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
    assert (
        len(weights.stamp(adapter=adapter(NEW, 8)._replace(prompt=bytes(32))).packed())
        == STAMP_BYTES - 5
    )


def network(tp: int = 1, changed: str = "", quantized: str = "") -> torch.nn.Module:
    """The first TP rank's share of a model. changed: a matrix with other values. quantized: a
    module.
    """

    def share(name: str, number: int, axis: int = 0) -> torch.Tensor:
        return (NEW if name == changed else OLD)[f"layers.{number}.mlp"].chunk(tp, axis)[0]

    fused = torch.cat([share(name, at) for at, name in enumerate("qkv")])
    model = torch.nn.Module()
    for name, weight in {
        "attn": fused,
        "mlp": share("down", 3, 1),
        "embed": share("embed", 4),
    }.items():
        model.add_module(name, layer := torch.nn.Module())
        layer.weight, layer.quant_method = (
            torch.nn.Parameter(weight),
            object() if name == quantized else None,
        )
    model.attn.output_partition_sizes = [64 // tp] * 3
    return model


def test_a_loader_that_bypasses_load_weights_is_checked_by_the_parameters(
    caplog: pytest.LogCaptureFixture,
) -> None:
    for prefill in (start(OLD, left=network()), start({}, left=network())):
        assert problem(prefill, start({}, left=network(2))) == "" == caplog.text
        for changed, part in {
            "v": "attention",
            "down": "other layers",
            "embed": "embeddings",
        }.items():
            assert f"they differ in: {part};" in problem(
                prefill, start({}, left=network(2, changed))
            )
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


def modules_of(commit: str, *names: str) -> dict[str, Any]:
    """These modules of ``kvpoll.engines`` in a release."""
    found: dict[str, Any] = {}
    with pytest.MonkeyPatch.context() as patch:
        for name in names:
            command = [
                "git",
                "-C",
                Path(__file__).parent,
                "show",
                f"{commit}:src/kvpoll/engines/{name}.py",
            ]
            if (source := processes.run(command, status=None)).returncode:
                pytest.skip("needs a clone")
            found[name] = ModuleType(f"kvpoll.engines.{name}")
            patch.setitem(sys.modules, found[name].__name__, found[name])
            patch.setattr(f"kvpoll.engines.{name}", found[name], raising=False)
            exec(source.stdout, vars(found[name]))
    return found


@pytest.fixture(scope="module")
def released() -> Any:
    """The module of release 0.3.0 that makes and compares stamps."""
    return modules_of("8503b66d", "checkpoints", "identity")["identity"]


def test_a_peer_of_0_4_0_is_served_in_either_role(caplog: pytest.LogCaptureFixture) -> None:
    release = modules_of("69f41d4e", "checkpoints", "tensors", "stamps")
    loaded = release["tensors"].Loaded.of(model := Model(), torch.bfloat16, 300)
    model.load_weights(MANY_OLD.items())
    older, own = release["stamps"].Weights({}, loaded), start(MANY_OLD, left=network())
    assert problem(older, own) == problem(own, older) == "" == caplog.text
    assert problem(unseen := start({}, left=network()), older) == ""
    assert LABEL_THEM in problem(older, unseen)
    assert "they differ in" in problem(older, load(own, MANY_NEW)) and "they differ in" in problem(
        own, older
    )
    kinds = torch.bfloat16, torch.float16, torch.float32, torch.float8_e4m3fn, torch.int32
    whole = torch.rand(99, 101) * 9
    for tensor in (
        whole,
        whole.T,
        whole[:, 3],
        whole[0, 0],
        whole[:0],
        whole[:20],
        whole * torch.nan,
    ):
        for each in map(tensor.to, kinds):
            own = sample(each, torch.bfloat16)
            assert (*own[:3], own.stored[:2]) == release["tensors"].sample(each, torch.bfloat16)


def test_the_class_of_0_3_0s_manual_decides_as_it_did(
    released: Any, old: str, new: str, tmp_path: Path
) -> None:
    def story(module: Any) -> list[Any]:
        weights, peers, model = (
            module.Weights({}, old),
            [released.Weights({}, each) for each in (old, new)],
            Model(),
        )
        bad, told = {"layers.0.mlp": MANY_OLD["layers.0.mlp"] * torch.inf}, []
        from_files = {"checkpoint": (old, None, None)}
        for found, fields in (
            ({}, {"is_refused": True}),
            (MANY_NEW, {}),
            (bad, {}),
            ({}, from_files),
            ({}, {}),
            (MANY_OLD, {}),
        ):
            mark = weights.mark
            with suppress(ValueError), weights.update(model) as update:
                model.load_weights(found.items())
                vars(update).update(fields)
            told += [
                (problem(weights, peer), problem(peer, weights), problem(weights, peer, mark))
                for peer in peers
            ]
        adapters = (
            module.adapter_weights(old),
            module.adapter_weights("", MANY_OLD),
            module.adapter_weights(new),
            "",
        )
        with pytest.raises(BadInput, match="no weights found"):
            module.Weights({}, str(tmp_path))
        stamp = weights.stamp(None, adapters[0]).data
        *known, unknown = (weights.problem(stamp, each) for each in adapters)
        return [*told, *known, unknown.partition(", or ")[0]]  # The second remedy is another one.

    assert story(identity) == story(released)


@pytest.mark.parametrize("packaging", ["plain", "unlisted", "bin"])
def test_a_peer_of_0_3_0_is_served_in_either_role(
    released: Any, new: str, packaging: str, tmp_path: Path
) -> None:
    def problems(own: Weights, older: Any, ours: Any = None, theirs: Any = None) -> list[str]:
        found = (
            own.problem(older.stamp(None, theirs).data, ours),
            older.problem(own.stamp(None, ours).data, theirs),
        )
        return [each or "" for each in found]

    offered = MANY_OLD | {"mtp.unused": MANY_NEW["layers.0.mlp"]}
    path = save(tmp_path / "old", offered)
    if packaging == "unlisted":
        shutil.copy(
            f"{save(tmp_path / 'other', {'original': MANY_OLD['layers.0.mlp']})}/model.safetensors",
            f"{path}/b.safetensors",
        )
    elif packaging == "bin":
        Path(path, "model.safetensors").rename(f"{path}/pytorch_model.bin")
    own, older = start(offered, path=path), released.Weights({}, path)
    own.draft, older.draft = start(MANY_NEW, path=new), released.Weights({}, new)
    assert (
        problems(own, older)
        == problems(own, older, adapter(MANY_NEW, 0), released.adapter_weights(new))
        == ["", ""]
    )
    assert all(
        "adapter differs" in each
        for each in problems(own, older, adapter(MANY_OLD, 0), released.adapter_weights(new))
    )
    assert all("load the same weights" in each for each in problems(own, released.Weights({}, new)))
    assert all(
        "weights of the model differs" in each for each in problems(load(own, MANY_NEW), older)
    )
    with older.update(model := Model()):
        model.load_weights(MANY_NEW.items())
    assert problems(own, older) == ["", ""]
    assert all(problems(start(MANY_OLD, path=new), released.Weights({}, new))), (
        "the files have changed since the load"
    )


def layout(path: str, is_stamped: bool = True) -> dict[str, Any]:
    """The settings of a server that has started from these files. Without stamps, those of release
    0.2.0.
    """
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


def test_endpoints_compare_the_weights_of_now_and_not_those_of_the_start(
    old: str, new: str
) -> None:
    prefill, decode = start(MANY_NEW, path=new), start(MANY_OLD, path=old)
    with Stage(prefill=layout(new), decode=layout(old)) as stage:
        assert "weights of the model differs" in transferred(stage, prefill, decode)
        prefill.named("\N{SNOWMAN}" * 500)
        assert transferred(stage, prefill, load(decode, MANY_NEW)) == ""
        with pytest.raises(TransferError, match="a stamp"):
            stage.ready()[0].send([0, 1], last=True)


@pytest.mark.parametrize("older", ["prefill", "decode"])
def test_a_peer_without_stamps_is_served_until_an_update(old: str, older: str) -> None:
    own = start(MANY_OLD, path=old)
    sides = (None, own) if older == "prefill" else (own, None)
    with Stage(
        prefill=layout(old, older != "prefill"), decode=layout(old, older != "decode")
    ) as stage:
        assert transferred(stage, *sides) == ""
        load(own, MANY_NEW)
        found = transferred(stage, *sides)
        assert f"{older} runs kvpoll 0.2.0 or older" in found and f"runs {RELEASE}" in found
        load(own, MANY_OLD)
        assert transferred(stage, *sides) == ""
