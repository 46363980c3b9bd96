"""The options of a case, as SGLang's flags, its environment variables and a
model's configuration.
"""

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

BOOTSTRAP_PORT, API_PORT = 18998, 30000
CONTEXT_TOKENS: Final = 256
WINDOWED: Final = "WindowedForCausalLM"
"""Has the layers of gpt-oss, without its demand for GPU kernels."""

THREE_POOLS: Final = "WindowedMambaForCausalLM"
"""Has Mamba layers besides."""

MAMBA_HEADS, MAMBA_HEAD_DIM = 4, 2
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
"""How each model differs from ``LLAMA``. Every head and convolution channel has a whole number of
64-bit words.
"""


class Feature(NamedTuple):
    """An option's flags on each side, its variable, and the module that it needs. A release may
    lack them.
    """

    prefill: str = ""
    decode: str = ""
    variable: str = ""
    module: str = ""


LATE: Final = "--disaggregation-decode-allocation-policy=prefill_complete"
HICACHE, HOST_POOLS = "--enable-hierarchical-cache", "mem_cache.pool_host.mha"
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
    "late_allocation": Feature(LATE, LATE),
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
COMBINABLE: Final = frozenset(
    {
        "one_kv_head", "logprobs", "optimistic_prefill", "late_allocation", "polling_interval",
        "aux_over_tcp", "query_dp_rank", "decode_offload", "tensor_backups",
        "file_storage", "small_window_pool", "half_window_pool",
    }
)  # fmt: skip
"""``Cluster.combinable``."""

FLAGS: Final = (
    "--device=cpu", "--dtype=bfloat16", "--host=127.0.0.1", f"--page-size={PAGE_TOKENS}",
    "--load-format=dummy", "--attention-backend=torch_native", "--sampling-backend=pytorch",
    "--grammar-backend=none", "--random-seed=0", "--cuda-graph-backend-decode=disabled",
    "--cuda-graph-backend-prefill=disabled", "--skip-tokenizer-init",
    "--num-reserved-decode-tokens=4", "--watchdog-timeout=1e9", "--log-level=warning",
    "--mem-fraction-static=0.9", f"--context-length={CONTEXT_TOKENS}",
    "--disable-custom-all-reduce",
)  # fmt: skip
IMPLIED: Final = {
    FEATURES["decode_cache"].decode: "decode_cache",
    "--chunked-prefill-size": "chunks",
    HICACHE: "prefix_cache",
}
SUPPORTED: Final = {"--hicache-io-backend": "direct", "--hicache-storage-backend": "file"}
"""The only values of these flags that need neither a GPU nor a service."""

FIELDS: Final[dict[str, dict[str, Any]]] = {
    "cache_salt": {},
    "stop_token": {"sampling_params": {"ignore_eos": False}},
    "stream": {"stream": True},
    "top_logprobs": {"return_logprob": True, "top_logprobs_num": 2},
    "token_logprobs": {"return_logprob": True, "token_ids_logprob": [1, 2]},
}
CACHES: Final = {
    "prefill": ("prefix_cache", "hicache"),
    "decode": ("decode_cache", "decode_hicache"),
}
"""The options for each side's prefix cache, and for its host tier."""

WINDOW_PAGES_MIN: Final = {"prefill": 9, "decode": 6}
"""The smallest window pools. Without chunks, prefill's has to hold a whole prompt."""

BALANCES: Final = {
    "follow_bootstrap_room": "follow_bootstrap_room",
    "round_robin": "total_requests",
}
"""Some releases read round_robin as follow_bootstrap_room. With total_requests, any DP rank can get
a request.
"""


def check(given: Given) -> None:
    """Raise BadInput for values of the user's flags that cannot run here."""
    for kind in {architecture.CHUNKED, architecture.LINEAR}.intersection(
        architecture.overridden(given).layer_types
    ):
        raise BadInput(
            f"the fuzzer's model for SGLang takes no {kind} in layer_types; leave those layers out"
        )
    for side in SIDES:
        if given.sizes(side).get("dp", 1) > 1 and DP_ATTENTION.isdisjoint(given.flags(side)):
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
    """The text of the model's ``config.json``."""
    options = case.setup.options
    heads = {"num_key_value_heads": 1} if "one_kv_head" in options else {}
    kinds = [each for name, each in MODELS.items() if {*name.split("+")} <= {*options}]
    found = merged(LLAMA, heads, *kinds)
    # each stage has all pools
    found["num_hidden_layers"] *= case.topology.prefill.pp if "kinds" in found else 1
    stage = architecture.chosen(case)
    if "window" in options:
        found["sliding_window"] = stage.sliding_window
    if layers := stage.layer_types * case.topology.prefill.pp:
        found |= {"layer_types": layers, "num_hidden_layers": len(layers)}
    return json.dumps(found)


def has_windows(architectures: list[str]) -> bool:
    """Return whether a model's configuration names one of the stubs with a sliding window."""
    return WINDOWED in architectures or THREE_POOLS in architectures


def has_hicache(case: Case, side: str) -> bool:
    """Whether an option or the user's flag turns on a side's host cache."""
    return CACHES[side][1] in case.setup.options or HICACHE in case.given.flags(side)


def has_storage(case: Case) -> bool:
    """Return whether an option or the user's flag gives a side's host cache a storage tier."""
    is_given = any("--hicache-storage-backend" in case.given.flags(side) for side in SIDES)
    return is_given or not {"file_storage", "decode_offload"}.isdisjoint(case.setup.options)


def api_port(node: Node) -> int:
    """The ``--port`` of a node's engine."""
    return API_PORT + 1000 * node.engine + 2000 * (node.side == "decode")


def flags(case: Case, node: Node, has_attention_dp: bool) -> list[str]:
    """The flags of a node's engine, for any release. has_attention_dp: it
    has ``--attn-dp-size``.
    """
    side = "decode" if node.side == "decode" else "prefill"
    engine, setup, options = case.topology.engine(side), case.setup, case.setup.options
    share = (
        0.25 if "small_window_pool" in options else 0.5 if "half_window_pool" in options else 1.0
    )
    values = {
        "disaggregation-mode": side,
        "disaggregation-bootstrap-port": BOOTSTRAP_PORT + node.engine,
        "port": api_port(node),
        "tp-size": engine.tp * engine.dp,
        "pp-size": engine.pp,
        "attn-dp-size" if has_attention_dp else "dp-size": engine.dp,
        "max-total-tokens": setup.pages(side)
        * max(PAGE_TOKENS, case.given.number(side, ["--page-size"]) or 0),
        "swa-full-tokens-ratio": min(
            1.0, max(share, round(WINDOW_PAGES_MIN[side] / setup.pages(side) + 0.005, 2))
        ),
        "max-running-requests": setup.slots * engine.dp,
    }
    if side == "prefill":
        values["load-balance-method"] = BALANCES[case.topology.balance]
    elif "decode_offload" in options or {"file_storage", "decode_hicache"}.issubset(options):
        values["hicache-storage-backend"] = SUPPORTED["--hicache-storage-backend"]
    # By default, decode also has a host pool for the requests that it retracts.
    if side == "decode" or has_hicache(case, side):
        values["hicache-io-backend"] = SUPPORTED["--hicache-io-backend"]
    own = CACHES[side][0]
    if has_hicache(case, side):
        options += (own,) * (own not in options)
    has_cache = own in options
    if "mamba" in options:
        values["max-mamba-cache-size"] = setup.slots * engine.dp * (5 if has_cache else 1)
        values["mamba-track-interval"] = max(
            CHUNK_TOKENS, case.given.number(side, ["--page-size"]) or 0
        )
    found = [*FLAGS, *(f"--{name}={value}" for name, value in values.items())]
    found += ["--enable-dp-attention"] * (engine.dp > 1 and not has_attention_dp)
    found += ["--disable-radix-cache"] * (not has_cache)
    found += ["--disable-overlap-schedule"] * ("async_scheduling" not in options)
    return found + [flag for each in options if (flag := getattr(FEATURES.get(each), side, ""))]


def environment(case: Case) -> dict[str, str]:
    """The environment variables of all processes."""
    found = {
        f"SGLANG_DISAGGREGATION_{name}_TIMEOUT": str(case.timeout_s)
        for name in ("BOOTSTRAP", "WAITING")
    }
    found["KVPOLL_OPTIONS"] = json.dumps(kvpoll_options(case.setup.options, {}))
    return found | {
        name: "1" for each in case.setup.options if (name := FEATURES.get(each, Feature()).variable)
    }
