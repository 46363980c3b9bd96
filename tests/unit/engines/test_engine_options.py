"""What a person can set of kvpoll inside a serving engine, without the engine."""

from __future__ import annotations

import hashlib
import json
import struct
from dataclasses import replace
from pathlib import Path

import pytest

from kvpoll.engines import identity, options
from kvpoll.engines.vllm import timeouts
from kvpoll.runtime import KVPool, Layout
from kvpoll.runtime.pools.matching import mismatch
from kvpoll.spec.adapters import ADAPTERS
from kvpoll.spec.source import BadInput
from kvpoll.statemachine.mapping import Sizes


def test_an_unknown_option_is_refused_with_the_nearest_one() -> None:
    options.check({"transport": "tcp", "bootstrap": "", "numbers": {}}, "here", "bootstrap")
    with pytest.raises(BadInput, match=r"here: unknown option 'transprot'.*transport"):
        options.check({"transprot": "tcp"}, "here")
    with pytest.raises(BadInput, match=r"here: numbers is \[30\]; write"):
        options.check({"numbers": [30]}, "here")


def test_allowed_prefills_is_checked_at_startup_and_reaches_the_endpoint() -> None:
    with pytest.raises(BadInput, match="here: allowed_prefills is 'prefill'; give a list"):
        options.check({"allowed_prefills": "prefill"}, "here")
    given = {"allowed_prefills": ["prefill"]}
    options.check(given, "here")
    pool = KVPool.on_host(Layout((0,), 4, 16, 1, 8))
    assert options.settings(given, pool, name="D0").allowed_prefills == ["prefill"]


def test_what_is_given_becomes_settings_and_the_rest_has_its_default(tmp_path: Path) -> None:
    (tmp_path / "secret").write_text("abc\n")
    pool = KVPool.on_host(Layout((0,), 4, 16, 1, 8))
    given = {
        "secret_file": str(tmp_path / "secret"),
        "numbers": {"waiting_timeout_s": 30},
        "trace": "here.jsonl",
    }
    given |= {"transport": "tcp", "numbers": timeouts.numbers(given["numbers"])}
    decode = options.settings(given, pool, name="host:30000")
    assert (decode.name, decode.bootstrap, decode.transport) == ("host:30000", "", "tcp")
    assert (decode.secret, decode.token, decode.trace) == (b"abc", None, Path("here.jsonl"))
    assert decode.numbers == {"waiting_timeout_s": 30, **ADAPTERS["vllm"].numbers}
    prefill = options.settings(
        {"name": "of decode", "transport": "shm"}, pool, bootstrap="127.0.0.1:8998"
    )
    assert (prefill.name, prefill.bootstrap, prefill.transport) == ("", "127.0.0.1:8998", "shm")


@pytest.mark.parametrize(
    "chosen", ["heartbeat_interval_s", "heartbeat_max_failure", "heartbeat_retry_s"]
)
def test_quick_retries_do_not_shorten_a_wait_that_the_operator_has_chosen(chosen: str) -> None:
    numbers = timeouts.numbers({chosen: 15})
    assert {name: value for name, value in numbers.items() if name.startswith("heartbeat")} == {
        chosen: 15
    }


def test_a_secret_is_any_bytes_in_a_file_that_can_be_read(tmp_path: Path) -> None:
    """``secrets.token_bytes`` makes such, as who has none is told."""
    pool, secret = KVPool.on_host(Layout((0,), 4, 16, 1, 8)), bytes(range(128, 160))
    (tmp_path / "secret").write_bytes(secret)
    assert (
        options.settings({"secret_file": str(tmp_path / "secret")}, pool, name="D0").secret
        == secret
    )
    with pytest.raises(BadInput, match=r"token_file: .*nowhere: No such file"):
        options.read({"token_file": str(tmp_path / "nowhere")}, "token")


def write_weights(folder: Path, **files: dict[str, bytes]) -> str:
    """Safetensors files with these tensors in a folder, and what is made of them."""
    folder.mkdir()
    for file, tensors in files.items():
        at, header = 0, dict[str, object]()
        for name, data in tensors.items():
            header[name] = {
                "dtype": "U8",
                "shape": [len(data)],
                "data_offsets": [at, at + len(data)],
            }
            at += len(data)
        said = json.dumps({"__metadata__": {"format": file}, **header}).encode()
        (folder / f"{file}.safetensors").write_bytes(
            len(said).to_bytes(8, "little") + said + b"".join(tensors.values())
        )
    return identity.weights_digest(str(folder))


def test_weights_are_the_same_however_they_are_split_and_not_where_one_tensor_differs(
    tmp_path: Path,
) -> None:
    """Two models of one shape write KV that looks alike and means something else."""
    tensors = {f"layer{number}": bytes([number % 251]) * 9000 for number in range(300)}
    known = write_weights(tmp_path / "one", all=tensors)
    halves = {
        name: dict(list(tensors.items())[number::2]) for number, name in enumerate(("even", "odd"))
    }
    assert known and write_weights(tmp_path / "two", **halves) == known
    assert write_weights(tmp_path / "other", all=tensors | {"layer0": b"0" * 9000}) != known
    for at in (0, 5000, 8999):
        changed = {"layer7": tensors["layer7"][:at] + b"x" + tensors["layer7"][at + 1 :]}
        assert write_weights(tmp_path / str(at), all=tensors | changed) != known


def differs(*sides: identity.Traits) -> str:
    """What a prefill and a decode with these traits tell each other."""
    layouts = [replace(Layout((0,), 4, 16, 1, 8), traits=each) for each in sides]
    return mismatch(*(Layout.from_bytes(each.to_bytes()) for each in layouts)) or ""


def test_weights_of_other_formats_count_and_missing_ones_are_an_error(tmp_path: Path) -> None:
    for name, file in (
        ("a", "pytorch_model.bin"),
        ("b", "pytorch_model.bin"),
        ("cut", "model.safetensors"),
    ):
        (tmp_path / name).mkdir()
        (tmp_path / name / file).write_bytes(name.encode() * 9000)
    assert len({identity.weights_digest(str(tmp_path / name)) for name in "ab"}) == 2
    for name in ("", "cut", "nowhere"):
        with pytest.raises(BadInput, match="no weights found"):
            identity.weights_digest(str(tmp_path / name))


ROPE = {
    "rope_parameters": {"rope_type": "default", "rope_theta": 1e4},
    "rms_norm_eps": 1e-6,
    "max_position_embeddings": 4096,
}
LONG = {"rope_parameters": {"rope_type": "longrope", "original_max_position_embeddings": 4096}}


@pytest.mark.parametrize(
    ("prefill", "decode", "context", "says"),
    [
        (
            ROPE,
            ROPE | {"rope_parameters": {"rope_type": "linear", "factor": 4.0}},
            4096,
            "RoPE configuration differs",
        ),
        (ROPE, ROPE | {"sliding_window": 64}, 4096, "model configuration differs"),
        (LONG, LONG, 8192, "RoPE configuration differs"),
        (
            ROPE,
            ROPE | {"max_position_embeddings": 8192, "_name_or_path": "b", "sliding_window": None},
            8192,
            "",
        ),
    ],
)
def test_settings_that_change_the_kv_are_named(
    prefill: dict, decode: dict, context: int, says: str
) -> None:
    sides = [identity.identify({}, *each) for each in ((prefill, 4096), (decode, context))]
    assert differs(*sides).partition(":")[0] == says
    assert differs(sides[0], ()) == "", "a trait counts only if both sides name it"


def configured(config: dict, outer: dict | None = None, **given: str) -> identity.Traits:
    return identity.identify(given, config, 4096, outer)


@pytest.mark.parametrize(
    ("key", "one", "other"),
    [
        ("norm_topk_prob", True, False),
        ("index_topk", 2048, 512),
        ("swiglu_limit", 7.0, 7.5),
        ("scoring_func", "sigmoid", "softmax"),
        ("clip_qkv", 8, None),
        ("is_causal", None, False),
        ("attn_config", {"clip_qkv": 8}, {"clip_qkv": 4}),
        ("compress_ratios", [4] * 99 + [4], [4] * 99 + [128]),
        ("a_key_of_a_future_model", 1, 2),
    ],
)
def test_any_other_key_of_the_configuration_is_compared_and_shown(key, one, other) -> None:
    found = differs(configured(ROPE | {key: one}), configured(ROPE | {key: other}))
    assert found.startswith("model configuration (part") and key in found
    assert key in differs(
        *(configured(ROPE, {"vision_config": {key: each}}) for each in (one, other))
    )
    assert differs(*(configured(ROPE | {key: each}, model="a") for each in (one, other))) == ""


GPTQ = {"quant_method": "gptq", "bits": 4, "checkpoint_format": "gptq"}


@pytest.mark.parametrize(
    ("key", "one", "equal", "other"),
    [
        (
            "architectures",
            ["LlamaForCausalLM"],
            ["MistralForCausalLM"],
            ["LlamaBidirectionalModel"],
        ),
        (
            "quantization_config",
            GPTQ,
            GPTQ | {"meta": {"quantizer": "another"}, "packed_modules_mapping": {"qkv": ["q"]}},
            GPTQ | {"checkpoint_format": "gptq_v2"},
        ),
    ],
)
def test_how_equal_tensors_are_read_is_compared_if_both_sides_say(key, one, equal, other) -> None:
    own = configured(ROPE | {key: one})
    assert differs(own, configured(ROPE | {key: equal})) == differs(own, configured(ROPE)) == ""
    for peer in (configured(ROPE | {key: other}), configured(ROPE, {key: other})):
        assert differs(own, peer).startswith(f"{key} (which the option model skips) differs")
    assert differs(*(configured(ROPE | {key: each}, model="a") for each in (one, other))) == ""


def test_a_large_configuration_fits_into_a_layout_and_counts_whole() -> None:
    config = {f"setting_{number}": number for number in range(2000)}
    assert differs(configured(config), configured(dict(reversed(config.items())))) == ""
    assert differs(configured(config), configured(config | {"setting_999": 0}))


def test_the_context_length_counts_where_rope_depends_on_it() -> None:
    assert "rope_length" in differs(
        *(configured(LONG | {"max_position_embeddings": each}) for each in (8192, 16384))
    )


def test_what_a_trainer_or_an_engine_writes_into_the_configuration_makes_no_difference() -> None:
    published = ROPE | {"swiglu_limit": 7, "kernel": object(), "num_nextn_predict_layers": 1}
    saved = ROPE | {
        "swiglu_limit": 7.0,
        "kernel": object(),
        "transformers_version": "9.0",
        "dtype": "float32",
        "use_cache": False,
        "pad_token_id": 0,
        "attention_dropout": 0.1,
        "router_aux_loss_coef": 0.01,
        "quantization_config": {"quant_method": "fp8"},
        "context_len": 99,
        "language_only": True,
    }
    assert differs(configured(published, published), configured(saved)) == ""


@pytest.mark.parametrize("tokens", [[], [0, 7, 2**40], [5, -1, 6]])
def test_a_prompt_has_the_digest_that_older_peers_compute(tokens: list[int]) -> None:
    released = hashlib.sha256(struct.pack(f"{len(tokens)}q", *tokens)).digest()
    assert identity.digest(tokens) == identity.digest(iter(tokens)) == released


def test_a_prompt_is_its_tokens_its_adapter_and_its_images(tmp_path: Path) -> None:
    for name, data in (("one", b"1"), ("copy", b"1"), ("other", b"2")):
        write_weights(tmp_path / name, adapter_model={"lora_A": data})
    one, copy, other = (
        identity.adapter("name", str(tmp_path / name), 1) for name in ("one", "copy", "other")
    )
    assert one == copy != other
    more = [[], [one], [other], ["image"], [one, "image"], ["ima", "ge"]]
    assert len({identity.digest([1, 2], each) for each in more}) == len(more)


def test_each_replica_stage_and_rank_has_its_own_trace_and_name() -> None:
    pool = KVPool.on_host(Layout((0,), 4, 16, 2, 8, tp_rank=1, tp_size=2))
    place = options.Place(Sizes(pp=2, tp=2), epoch=7, pp=1, replica=3)
    found = options.settings({"name": "D", "trace": "a.jsonl"}, pool, place=place)
    assert (found.name, found.trace, found.epoch) == ("D.dp3", Path("a.dp3.pp1.tp1.jsonl"), 7)


def test_hosts_have_any_form_and_a_second_node_may_not_listen_on_loopback() -> None:
    assert [options.host({"host": each}) for each in ("[::1]", "http://Node-1/", "*")] == [
        "::1",
        "node-1",
        "0.0.0.0",
    ]
    with pytest.raises(BadInput, match=r"here: advertise 'a:80' is not a host"):
        options.check({"advertise": "a:80"}, "here")
    options.check_node({"host": "0.0.0.0"}, "another machine")
    with pytest.raises(BadInput, match="spans several nodes"):
        options.check_node({}, "another machine")
