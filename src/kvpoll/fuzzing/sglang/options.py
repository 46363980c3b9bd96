"""Turns the options of a case into SGLang's flags, environment and model configuration."""

from __future__ import annotations

import json
from typing import Any, Final, NamedTuple

from kvpoll.fuzzing import architecture
from kvpoll.fuzzing.adapter_options import kvpoll_options
from kvpoll.fuzzing.case import (
    CHUNK_TOKENS,
    PAGE_TOKENS,
    SIDES,
    Case,
    Node,
)
from kvpoll.fuzzing.checks import tags
from kvpoll.fuzzing.given import DP_ATTENTION, Given, merged
from kvpoll.spec.source import BadInput

BOOTSTRAP_PORT: Final = 18998
API_PORT: Final = 30000
CONTEXT_TOKENS: Final = 256
WINDOWED: Final = "WindowedForCausalLM"
"""A stub architecture with the layers of gpt-oss, but without its need for GPU kernels."""

THREE_POOLS: Final = "WindowedMambaForCausalLM"
"""A stub architecture that also has Mamba layers."""

MAMBA_HEADS: Final = 4
MAMBA_HEAD_DIM: Final = 2
MAMBA_CHUNK_TOKENS: Final = 16

LLAMA: Final[dict[str, Any]] = {
    "architectures": ["LlamaForCausalLM"],
    "model_type": "llama",
    "hidden_size": 32,
    "head_dim": 8,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "num_hidden_layers": 4,
    "intermediate_size": 64,
    "vocab_size": tags.VOCABULARY,
    "max_position_embeddings": CONTEXT_TOKENS,
    "torch_dtype": "bfloat16",
}
MODELS: Final[dict[str, dict[str, Any]]] = {
    "window": {
        "architectures": [WINDOWED],
        "model_type": "gpt_oss",
        "layer_types": ["sliding_attention", "full_attention"] * 2,
    },
    "mamba": {
        "architectures": ["Qwen3NextForCausalLM"],
        "model_type": "qwen3_next",
        "full_attention_interval": 2,
        "mamba_chunk_size": MAMBA_CHUNK_TOKENS,
        "linear_num_key_heads": MAMBA_HEADS,
        "linear_num_value_heads": MAMBA_HEADS,
        "linear_conv_kernel_dim": 5,
        "linear_key_head_dim": MAMBA_HEAD_DIM,
        "linear_value_head_dim": MAMBA_HEAD_DIM,
    },
    "mamba+window": {
        "architectures": [THREE_POOLS],
        "model_type": "qwen3_next",
        "layer_types": None,
        # SGLang takes the first attention layer of such a model for the first of its stage.
        "kinds": ["sliding_attention", "linear_attention", "full_attention", "linear_attention"]
        * 4,
    },
    "mla": {
        "architectures": ["DeepseekV3ForCausalLM"],
        "model_type": "deepseek_v3",
        "num_key_value_heads": 4,
        "kv_lora_rank": 8,
        "qk_rope_head_dim": 8,
        "qk_nope_head_dim": 8,
        "v_head_dim": 8,
    },
}
"""How each model differs from ``LLAMA``.

Every head and convolution channel is a whole number of 64-bit words, because a tag is one word.
"""


class Feature(NamedTuple):
    """What an option consists of in SGLang. A release may lack any part.

    * prefill, decode: its flag on each side.
    * variable: its environment variable.
    * module: the module of ``sglang.srt`` that it needs.
    """

    prefill: str = ""
    decode: str = ""
    variable: str = ""
    module: str = ""


LATE_ALLOCATION: Final = "--disaggregation-decode-allocation-policy=prefill_complete"
HICACHE: Final = "--enable-hierarchical-cache"
HOST_POOLS: Final = "mem_cache.pool_host.mha"
FILE_STORAGE: Final = "--hicache-storage-backend=file"
BACKUP_IN_TENSORS: Final = "--disaggregation-decode-retraction-backup=cpu_tensor"
FEATURES: Final = {
    "file_storage": Feature(prefill=FILE_STORAGE, module=HOST_POOLS),
    "decode_offload": Feature(
        decode="--disaggregation-decode-enable-offload-kvcache", module=HOST_POOLS
    ),
    "tensor_backups": Feature(decode=BACKUP_IN_TENSORS),
    "hicache": Feature(prefill=HICACHE, module=HOST_POOLS),
    "decode_hicache": Feature(decode=HICACHE, module=HOST_POOLS),
    "write_back": Feature(prefill="--hicache-write-policy=write_back"),
    "mamba+window": Feature(module="configs.inkling"),  # the first model with three pools
    "chunks": Feature(prefill=f"--chunked-prefill-size={CHUNK_TOKENS}"),
    "decode_cache": Feature(decode="--disaggregation-decode-enable-radix-cache"),
    "page_size_1": Feature("--page-size=1", "--page-size=1"),
    "optimistic_prefill": Feature(prefill="--optimistic-prefill-attempts=1"),
    "late_allocation": Feature(LATE_ALLOCATION, LATE_ALLOCATION),
    "polling_interval": Feature(decode="--disaggregation-decode-polling-interval=2"),
    "aux_over_tcp": Feature(variable="SGLANG_MOONCAKE_SEND_AUX_TCP"),
    "query_dp_rank": Feature(variable="SGLANG_DISAGGREGATION_FORCE_QUERY_PREFILL_DP_RANK"),
}
GROUPS: Final = (
    (
        *MODELS,
        "mamba",
        "mla",
        "window+small_window_pool",
        "window+half_window_pool",
        "window+more_windows",
    ),
    (
        "prefix_cache",
        "prefix_cache",
        "prefix_cache+hicache",
        "prefix_cache+hicache+write_back",
        "prefix_cache+hicache+file_storage",
    ),
    (
        "decode_cache",
        "decode_cache+decode_hicache",
        "decode_offload",
        "tensor_backups",
    ),
    ("chunks",),
    ("async_scheduling", "async_scheduling+device_lag"),
    ("page_size_1",),
    ("one_kv_head", "logprobs"),
    ("optimistic_prefill", "late_allocation", "polling_interval", "aux_over_tcp", "query_dp_rank"),
)
"""See ``Cluster.options``. A choice that is listed twice is drawn more often."""

COMBINABLE: Final = frozenset(
    {
        "one_kv_head", "logprobs", "optimistic_prefill", "late_allocation", "polling_interval",
        "aux_over_tcp", "query_dp_rank", "decode_offload", "tensor_backups",
        "file_storage", "small_window_pool", "half_window_pool",
    }
)  # fmt: skip
"""See ``Cluster.combinable``."""

FLAGS: Final = (
    "--device=cpu", "--dtype=bfloat16", "--host=127.0.0.1", f"--page-size={PAGE_TOKENS}",
    "--load-format=dummy", "--attention-backend=torch_native", "--sampling-backend=pytorch",
    "--grammar-backend=none", "--random-seed=0", "--cuda-graph-backend-decode=disabled",
    "--cuda-graph-backend-prefill=disabled", "--skip-tokenizer-init",
    "--num-reserved-decode-tokens=4", "--watchdog-timeout=1e9", "--log-level=warning",
    "--mem-fraction-static=0.9", f"--context-length={CONTEXT_TOKENS}",
    "--disable-custom-all-reduce",
)  # fmt: skip
"""The flags of every engine. Those that a release lacks are left out."""

IMPLIED: Final = {
    FEATURES["decode_cache"].decode: "decode_cache",
    "--chunked-prefill-size": "chunks",
    HICACHE: "prefix_cache",
}
"""See ``Cluster.implied``."""

SUPPORTED: Final = {"--hicache-io-backend": "direct", "--hicache-storage-backend": "file"}
"""The only values of these flags that need neither a GPU nor a service."""

FIELDS: Final[dict[str, dict[str, Any]]] = {
    "cache_salt": {},
    "stop_token": {"sampling_params": {"ignore_eos": False}},
    "stream": {"stream": True},
    "top_logprobs": {"return_logprob": True, "top_logprobs_num": 2},
    "token_logprobs": {"return_logprob": True, "token_ids_logprob": [1, 2]},
}
"""See ``Cluster.fields``."""

PREFIX_CACHE_OPTIONS: Final = {"prefill": "prefix_cache", "decode": "decode_cache"}
HICACHE_OPTIONS: Final = {"prefill": "hicache", "decode": "decode_hicache"}

WINDOW_PAGES_MIN: Final = {"prefill": 9, "decode": 6}
"""The smallest window pools. Without chunks, prefill's has to hold a whole prompt."""

BALANCES: Final = {
    "follow_bootstrap_room": "follow_bootstrap_room",
    "round_robin": "total_requests",
}
"""The ``--load-balance-method`` for each balance of a topology.

Some releases read round_robin as follow_bootstrap_room. With total_requests, any DP rank can get a
request.
"""

STATES_PER_CACHED_REQUEST: Final = 5
"""The Mamba slots for each running request, if the prefix cache keeps states too."""


def check(given: Given) -> None:
    """Raise BadInput for values of the user's flags that cannot run here."""
    layer_types = architecture.overridden(given).layer_types
    for kind in {architecture.CHUNKED, architecture.LINEAR}.intersection(layer_types):
        raise BadInput(
            f"the fuzzer's model for SGLang takes no {kind} in layer_types; leave those layers out"
        )
    for side in SIDES:
        has_dp = given.sizes(side).get("dp", 1) > 1
        if has_dp and DP_ATTENTION.isdisjoint(given.flags(side)):
            raise BadInput(
                "the fuzzer runs SGLang's DP only as DP attention; add --enable-dp-attention"
            )
        for name, value in SUPPORTED.items():
            if given.flags(side).get(name, [value]) != [value]:
                raise BadInput(
                    f"the fuzzer has a stand-in only for {name} {value}; give that, "
                    "or leave the flag out"
                )


def model(case: Case) -> str:
    """Return the text of the model's ``config.json``."""
    options = set(case.setup.options)
    stages = case.topology.prefill.pp
    heads = {"num_key_value_heads": 1} if "one_kv_head" in options else {}
    changes = [change for name, change in MODELS.items() if options.issuperset(name.split("+"))]
    config = merged(LLAMA, heads, *changes)
    if "kinds" in config:
        # Each stage needs a layer for each of the three pools.
        config["num_hidden_layers"] *= stages
    stage = architecture.chosen(case)
    if "window" in options:
        config["sliding_window"] = stage.sliding_window
    layer_types = stage.layer_types * stages
    if layer_types:
        config["layer_types"] = layer_types
        config["num_hidden_layers"] = len(layer_types)
    return json.dumps(config)


def has_windows(architectures: list[str]) -> bool:
    """Return whether a model's configuration names one of the stubs with a sliding window."""
    return WINDOWED in architectures or THREE_POOLS in architectures


def has_hicache(case: Case, side: str) -> bool:
    """Return whether an option or the user's flag turns on a side's host cache."""
    return HICACHE_OPTIONS[side] in case.setup.options or HICACHE in case.given.flags(side)


def has_storage(case: Case) -> bool:
    """Return whether an option or the user's flag gives a side's host cache a storage tier."""
    is_given = any("--hicache-storage-backend" in case.given.flags(side) for side in SIDES)
    return is_given or not {"file_storage", "decode_offload"}.isdisjoint(case.setup.options)


def api_port(node: Node) -> int:
    """Return the ``--port`` of a node's engine."""
    first_port = API_PORT + 2000 if node.side == "decode" else API_PORT
    return first_port + 1000 * node.engine


def flags(case: Case, node: Node, has_attention_dp: bool) -> list[str]:
    """Return the flags of a node's engine, of which a release may lack some.

    has_attention_dp: the release has ``--attn-dp-size``.
    """
    side = "decode" if node.side == "decode" else "prefill"
    engine = case.topology.engine(side)
    options = case.setup.options
    cache_option = PREFIX_CACHE_OPTIONS[side]
    if has_hicache(case, side) and cache_option not in options:
        options += (cache_option,)
    has_prefix_cache = cache_option in options

    values = {
        "disaggregation-mode": side,
        "disaggregation-bootstrap-port": BOOTSTRAP_PORT + node.engine,
        "port": api_port(node),
        "tp-size": engine.tp * engine.dp,
        "pp-size": engine.pp,
        "attn-dp-size" if has_attention_dp else "dp-size": engine.dp,
        "max-total-tokens": case.setup.pages(side) * max(PAGE_TOKENS, _given_page_size(case, side)),
        "swa-full-tokens-ratio": _window_pool_share(case, side),
        "max-running-requests": case.setup.slots * engine.dp,
    }
    if side == "prefill":
        values["load-balance-method"] = BALANCES[case.topology.balance]
    values |= _host_cache_values(case, side)
    if "mamba" in options:
        states = STATES_PER_CACHED_REQUEST if has_prefix_cache else 1
        values["max-mamba-cache-size"] = case.setup.slots * engine.dp * states
        values["mamba-track-interval"] = max(CHUNK_TOKENS, _given_page_size(case, side))

    words = [*FLAGS, *(f"--{name}={value}" for name, value in values.items())]
    if engine.dp > 1 and not has_attention_dp:
        words.append("--enable-dp-attention")
    if not has_prefix_cache:
        words.append("--disable-radix-cache")
    if "async_scheduling" not in options:
        words.append("--disable-overlap-schedule")
    for feature in _features(options):
        flag = feature.prefill if side == "prefill" else feature.decode
        if flag:
            words.append(flag)
    return words


def _features(options: tuple[str, ...]) -> list[Feature]:
    return [FEATURES[option] for option in options if option in FEATURES]


def _given_page_size(case: Case, side: str) -> int:
    return case.given.number(side, ["--page-size"]) or 0


def _window_pool_share(case: Case, side: str) -> float:
    """Return the size of the window pool, as a share of the full pool's."""
    share = 1.0
    if "small_window_pool" in case.setup.options:
        share = 0.25
    elif "half_window_pool" in case.setup.options:
        share = 0.5
    # Rounded up to two decimals.
    share_min = round(WINDOW_PAGES_MIN[side] / case.setup.pages(side) + 0.005, 2)
    return min(1.0, max(share, share_min))


def _host_cache_values(case: Case, side: str) -> dict[str, str]:
    options = set(case.setup.options)
    values = {}
    decode_stores = "decode_offload" in options or {"file_storage", "decode_hicache"} <= options
    if side == "decode" and decode_stores:
        values["hicache-storage-backend"] = SUPPORTED["--hicache-storage-backend"]
    # By default, decode also has a host pool for the requests that it retracts.
    if side == "decode" or has_hicache(case, side):
        values["hicache-io-backend"] = SUPPORTED["--hicache-io-backend"]
    return values


def environment(case: Case) -> dict[str, str]:
    """Return the environment variables of all processes."""
    variables = {
        "SGLANG_DISAGGREGATION_BOOTSTRAP_TIMEOUT": str(case.timeout_s),
        "SGLANG_DISAGGREGATION_WAITING_TIMEOUT": str(case.timeout_s),
        "KVPOLL_OPTIONS": json.dumps(kvpoll_options(case.setup.options, {})),
    }
    for feature in _features(case.setup.options):
        if feature.variable:
            variables[feature.variable] = "1"
    return variables
