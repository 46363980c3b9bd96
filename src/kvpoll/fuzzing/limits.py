"""Everything that the fuzzer refuses or replaces in a deployment, and why.

Any other deployment is started, and the engine's own checks decide. ``docs/fuzz-reference.md``
lists the rows that cause no error, and a test keeps it equal to them.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Collection
from typing import Final, NamedTuple

from kvpoll.fuzzing.case import SIDES, Topology

VLLM: Final = "vLLM"
SGLANG: Final = "SGLang"
BOTH: Final = "Both"


class Handling(enum.Enum):
    """What the fuzzer does with a conflict."""

    NOT_RUN = "Refused by the fuzzer"
    NOT_GENERATED = "Run only in a replay"
    TRIED = "Refused by the engine or connector"
    LIFTED = "Refused only by older releases, or in one mode"


class Conflict(NamedTuple):
    """Two features that do not work together.

    scope: the engine, connector or backend in which they conflict.
    first, second: words of ``features``. "a or b" is either one, and "no a" its absence.
    error: a pattern for the error with which the tested code refuses them.
    """

    scope: str
    first: str
    second: str
    why: str
    handling: Handling = Handling.TRIED
    error: str = ""

    def explains(self, error: str) -> bool:
        """Return whether an error of the tested code is its refusal of this conflict."""
        return bool(self.error and re.search(self.error, error))

    def pair_in(self, features: Collection[str]) -> str | None:
        """Return the two features in words, if a deployment has both."""
        first = _find(self.first, features)
        second = _find(self.second, features)
        return f"{first} and {second}" if first and second else None


class Unsupported(NamedTuple):
    """Flags that the fuzzer refuses. pattern: matches the start of their argparse destinations."""

    engine: str
    pattern: str
    why: str


class Replaced(NamedTuple):
    """A setting that is accepted, but does not reach the engine as it was given."""

    engine: str
    what: str
    how: str


CONFLICTS: Final = (
    Conflict(
        scope=VLLM,
        first="hybrid_mla",
        second="window",
        why="the stub model's MLA layers have no window",
        handling=Handling.NOT_RUN,
    ),
    Conflict(
        scope=VLLM,
        first="context_parallel",
        second="window",
        why="the stub model does not divide a window between ranks",
        handling=Handling.NOT_RUN,
    ),
    Conflict(
        scope=VLLM,
        first="decode pp",
        second="speculation",
        why="the stub drafts before a pipeline has returned its token, and then reads wrong KV",
        handling=Handling.NOT_GENERATED,
    ),
    Conflict(
        scope=VLLM,
        first="blocks_first",
        second="kernel_blocks or larger_prefill_blocks",
        why="a kernel can divide only a contiguous block",
        error="contiguous pages",
    ),
    Conflict(
        scope=VLLM,
        first="mamba",
        second="decode tp above the KV heads",
        why="with drafts, vLLM can give decode smaller blocks than prefill's, which must fit in",
        handling=Handling.LIFTED,
        error="not divisible by remote block size|page size .tokens. differs",
    ),
    Conflict(
        scope="ExampleConnector",
        first="prefill tp or decode tp",
        second="the connector ExampleConnector",
        why="its file names have no rank, so the ranks overwrite each other's KV",
        handling=Handling.NOT_GENERATED,
    ),
    Conflict(
        scope="KvpollConnector",
        first="decode pp",
        second="disaggregation",
        why="only a producer may have a pipeline",
        error="pipeline-parallel-size on decode",
    ),
    Conflict(
        scope="KvpollConnector",
        first="prefill pp",
        second="speculation",
        why="with a pipeline, only decode may have a draft model",
        error="together with a draft",
    ),
    Conflict(
        scope="KvpollConnector",
        first="context_parallel",
        second="unequal tp",
        why="both sides must divide a context in the same way",
        error="mismatch",
    ),
    Conflict(
        scope="KvpollConnector",
        first="larger_decode_blocks or larger_prefill_blocks",
        second="context_parallel or saving_partner",
        why="a divided context, and a window that a partner stores, need equal block sizes",
        error="mismatch",
    ),
    Conflict(
        scope="MoRIIOConnector",
        first="window",
        second="no key read_mode",
        why="its writes support no window",
        error="sliding-window",
    ),
    Conflict(
        scope="MoRIIOConnector",
        first="speculation",
        second="window or mamba",
        why="it supports drafts only with full attention",
        handling=Handling.LIFTED,
        error="speculative",
    ),
    Conflict(
        scope="MoRIIOConnector",
        first="mamba",
        second="unequal tp",
        why="it cannot divide a Mamba state",
        handling=Handling.LIFTED,
        error="heterogeneous",
    ),
    Conflict(
        scope="MoRIIOConnector",
        first="decode pp",
        second="disaggregation",
        why="only a producer may have a pipeline",
        error="pipeline_parallel",
    ),
    Conflict(
        scope="MoRIIOConnector",
        first="prefill pp",
        second="key read_mode",
        why="only its writes support a pipeline",
        error="pipeline_parallel",
    ),
    Conflict(
        scope="MoRIIOConnector",
        first="key read_mode",
        second="unequally divided heads",
        why="its reads cannot divide heads or states",
        error="KV heads|heterogeneous",
    ),
    Conflict(
        scope="MooncakeConnector",
        first="larger_decode_blocks or larger_prefill_blocks",
        second="disaggregation",
        why="it needs equal block sizes",
        error="mismatch|P num blocks|block count",
    ),
    Conflict(
        scope="MooncakeConnector",
        first="context_parallel",
        second="larger prefill tp",
        why="it needs equal numbers of blocks",
        error="mismatch|P num blocks|block count",
    ),
    Conflict(
        scope="MooncakeStoreConnector",
        first="unequal tp",
        second="no key store_tp_size",
        why="the engines would divide the store's objects differently",
        handling=Handling.NOT_GENERATED,
    ),
    Conflict(
        scope="MooncakeStoreConnector",
        first="mamba",
        second="no prefix_cache",
        why="only the prefix cache divides a Mamba state into blocks",
        error="[Mm]amba",
    ),
    Conflict(
        scope="NixlConnector",
        first="decode pp",
        second="disaggregation",
        why="only a producer may have a pipeline",
        error="pipeline_parallel",
    ),
    Conflict(
        scope="NixlConnector",
        first="prefill pp",
        second="bidirectional or blocks_first",
        why="it supports neither with a pipeline",
        error="with PP|support PP",
    ),
    Conflict(
        scope="NixlConnector",
        first="host_buffer",
        second="larger_decode_blocks",
        why="the host buffer needs equal block sizes",
        error="with host buffer",
    ),
    Conflict(
        scope="NixlConnector",
        first="bidirectional",
        second="larger_decode_blocks",
        why="prefill cannot read larger blocks, which shows only in a second turn",
        handling=Handling.NOT_GENERATED,
    ),
    Conflict(
        scope="NixlConnector",
        first="permuted",
        second="window or mamba",
        why="it cannot permute a hybrid cache",
        error="HMA does not",
    ),
    Conflict(
        scope="NixlConnector",
        first="larger prefill tp",
        second="prefill tp above the KV heads",
        why="decode cannot gather from ranks that share a head",
        handling=Handling.LIFTED,
        error="tp_ratio < 0",
    ),
    Conflict(
        scope="NixlConnector",
        first="prefill pp",
        second="disaggregation",
        why="it reads from one stage only",
        handling=Handling.LIFTED,
        error="Number of KV layers must match|support pipeline_parallel",
    ),
    Conflict(
        scope="NixlConnector",
        first="host_buffer",
        second="mamba",
        why="it does not register the states in its host buffer",
        handling=Handling.LIFTED,
        error="NotFoundError in register_local",
    ),
    Conflict(
        scope="NixlPushConnector",
        first="decode pp",
        second="disaggregation",
        why="only a producer may have a pipeline",
        error="pipeline_parallel",
    ),
    Conflict(
        scope="NixlPushConnector",
        first="larger_decode_blocks or larger_prefill_blocks",
        second="disaggregation",
        why="it needs equal block sizes",
        error="block size",
    ),
    Conflict(
        scope="NixlPushConnector",
        first="larger prefill tp",
        second="prefill tp above the KV heads",
        why="decode cannot gather from ranks that share a head",
        handling=Handling.LIFTED,
        error="tp_ratio < 0",
    ),
    Conflict(
        scope="NixlPushConnector",
        first="host_buffer",
        second="mamba",
        why="it does not register the states in its host buffer",
        handling=Handling.LIFTED,
        error="NotFoundError in register_local",
    ),
    Conflict(
        scope="NixlPushConnector",
        first="unequal tp",
        second="decode tp above the KV heads",
        why="prefill cannot write to ranks that share a head",
        handling=Handling.LIFTED,
        error="tp_ratio < 0",
    ),
    Conflict(
        scope="OffloadingConnector",
        first="store_threshold",
        second="file_tier or key secondary_tiers",
        why="tiers take no threshold",
        error="store_threshold",
    ),
    Conflict(
        scope="OffloadingConnector",
        first="two_block_chunks",
        second="key block_size",
        why="both set the size of a chunk",
        error="blocks_per_chunk",
    ),
    Conflict(
        scope="OffloadingConnector",
        first="mamba",
        second="no prefix_cache",
        why="only the prefix cache divides a Mamba state into blocks",
        error="block|prefix",
    ),
    Conflict(
        scope=SGLANG,
        first="decode_hicache",
        second="decode pp",
        why="SGLang's pipeline loop never completes HiCache's copies, with any backend",
        handling=Handling.NOT_GENERATED,
    ),
    Conflict(
        scope=SGLANG,
        first="decode pp",
        second="unequal pp",
        why="decode needs one stage, or as many as prefill",
        error="pp size|decode PP",
    ),
    Conflict(
        scope=SGLANG,
        first="decode_hicache",
        second="window",
        why="decode's prefix cache keeps windows only on the device",
        error="hierarchical-cache",
    ),
    Conflict(
        scope=SGLANG,
        first="decode_hicache",
        second="mamba",
        why="decode's prefix cache keeps states only on the device",
        handling=Handling.LIFTED,
        error="hierarchical-cache",
    ),
    Conflict(
        scope=SGLANG,
        first="decode_offload",
        second="window or mamba",
        why="it offloads only full attention and MLA",
        error="decode offload",
    ),
    Conflict(
        scope=SGLANG,
        first="late_allocation",
        second="window or mamba or decode_cache or decode pp",
        why="the policy supports none of these",
        error="prefill_complete",
    ),
    Conflict(
        scope=SGLANG,
        first="late_allocation",
        second="the backend kvpoll or the backend mori",
        why="only Mooncake and NIXL have the policy",
        error="prefill_complete",
    ),
    Conflict(
        scope=SGLANG,
        first="late_allocation",
        second="larger prefill tp",
        why="with MLA, the policy needs a response from every prefill rank",
        handling=Handling.LIFTED,
        error="prefill_complete requires decode attention TP",
    ),
    Conflict(
        scope=SGLANG,
        first="mamba",
        second="prefix_cache or decode_cache",
        why="on a CPU, the cache needs `page_size_1` and no overlap scheduling",
        handling=Handling.LIFTED,
        error="extra_buffer|Page size mismatch",
    ),
    Conflict(
        scope=SGLANG,
        first="mamba beside window",
        second="unequal pp",
        why="its backends cannot pair such states; Inkling, which has both, runs in no pipeline",
        handling=Handling.LIFTED,
        error="requires layer ids on both peers",
    ),
    Conflict(
        scope="mori",
        first="window",
        second="unequal tp",
        why="it cannot divide a window between ranks",
        error="support",
    ),
)

UNSUPPORTED: Final = (
    Unsupported(
        engine=VLLM,
        pattern="model$|hf_(?!overrides)|quantization",
        why="it runs a stub model without weights",
    ),
    Unsupported(
        engine=VLLM,
        pattern="num_gpu_blocks_override",
        why="each case sets the size of its pools",
    ),
    Unsupported(
        engine=VLLM,
        pattern="kv_transfer_config|kv_offloading",
        why="the command's first argument names the connectors",
    ),
    Unsupported(
        engine=VLLM,
        pattern="distributed_executor|worker_|nnodes|data_parallel",
        why="it runs all ranks itself, in one process",
    ),
    Unsupported(
        engine=VLLM,
        pattern="prefill_context_parallel",
        why="a case has no ranks for it",
    ),
    Unsupported(
        engine=VLLM,
        pattern="spec_",
        why="it reads drafts only from --speculative-config",
    ),
    Unsupported(
        engine=VLLM,
        pattern="mamba_.*dtype",
        why="the stub model's state has fixed types",
    ),
    Unsupported(
        engine=SGLANG,
        pattern="model_path|load_format|quantization|.*lora|cpu_offload|offload_",
        why="it runs a stub model without weights",
    ),
    Unsupported(
        engine=SGLANG,
        pattern="device$|.*attention_backend",
        why="the stub model runs on the CPU, without kernels",
    ),
    Unsupported(
        engine=SGLANG,
        pattern="host$|port$|nnodes|disaggregation_(mode|transfer_backend|bootstrap_port)",
        why="it runs all ranks itself, in one process",
    ),
    Unsupported(
        engine=SGLANG,
        pattern="max_total_tokens|hicache_size",
        why="each case sets the size of its pools",
    ),
    Unsupported(
        engine=SGLANG,
        pattern="load_balance",
        why="it takes the place of the DP controller, and each case chooses a method",
    ),
    Unsupported(
        engine=SGLANG,
        pattern="(attn_)?d?cp_size",
        why="the stub model does not divide a context between ranks",
    ),
    Unsupported(
        engine=SGLANG,
        pattern="speculative",
        why="SGLang's draft workers need a real model's hidden states and GPU kernels",
    ),
    Unsupported(
        engine=SGLANG,
        pattern="enable_(hisparse|unified_memory)",
        why="SGLang accepts these only with a GPU's attention backend",
    ),
    Unsupported(
        engine=SGLANG,
        pattern="enable_lmcache",
        why="it has no stand-in for LMCache's CUDA kernels",
    ),
)

REPLACED: Final = (
    Replaced(
        engine=BOTH,
        what="TP, PP and DP sizes",
        how="They fix the generated ones. Shrinking may lower them, and a replay has its own.",
    ),
    Replaced(
        engine=VLLM,
        what="`--max-model-len`",
        how="It is lowered to what the case's pool holds.",
    ),
    Replaced(
        engine=VLLM,
        what="CUDA graphs and the tokenizer",
        how="They are off.",
    ),
    Replaced(
        engine=VLLM,
        what="The method and model in `--speculative-config`",
        how="An EAGLE drafter without layers takes their place.",
    ),
    Replaced(
        engine=VLLM,
        what="DP ranks",
        how="They step independently, as with a dense model.",
    ),
    Replaced(
        engine=VLLM,
        what="A connector's role, engine id, addresses, files and buffer device",
        how="Each case sets them. The role `kv_both` is kept.",
    ),
    Replaced(
        engine=VLLM,
        what="The timeouts of a built-in connector",
        how="They are lowered to the case's, 30 s by default.",
    ),
    Replaced(
        engine=VLLM,
        what="The size of a built-in cache",
        how="It is scaled to the pool, so that the cache evicts.",
    ),
    Replaced(
        engine=SGLANG,
        what="`--enable-hierarchical-cache`",
        how="It also turns on that side's prefix cache.",
    ),
    Replaced(
        engine=SGLANG,
        what="The copies and storage of host pools",
        how="The I/O backend is `direct`, and storage is `file`. Other values are refused.",
    ),
)


def features(topology: Topology, options: Collection[str]) -> set[str]:
    """Return a deployment's options, and words for its parallel sizes, such as "decode pp"."""
    found = set(options)
    if {"mamba", "window"} <= found:
        found.add("mamba beside window")
    for side in SIDES:
        engine = topology.engine(side)
        found.update(f"{side} {axis}" for axis in ("tp", "dp", "pp") if getattr(engine, axis) > 1)
    if not topology.alone:
        relations = {
            "unequal tp": topology.prefill.tp != topology.decode.tp,
            "unequal pp": topology.prefill.pp != topology.decode.pp,
            "larger prefill tp": topology.prefill.tp > topology.decode.tp,
            "disaggregation": True,
        }
        found.update(name for name, holds in relations.items() if holds)
    return found


def conflicts_in(scopes: Collection[str], present: Collection[str]) -> dict[str, Conflict]:
    """Return the conflicts among a deployment's features, by their two features in words."""
    found = {}
    for conflict in CONFLICTS:
        pair = conflict.scope in scopes and conflict.pair_in(present)
        if pair:
            found[pair] = conflict
    return found


def why_unsupported(engine: str, destination: str) -> str | None:
    """Return why the fuzzer refuses the flag with this argparse destination, if it does."""
    for row in UNSUPPORTED:
        if row.engine == engine and re.match(row.pattern, destination):
            return row.why
    return None


def _find(alternatives: str, present: Collection[str]) -> str | None:
    for word in alternatives.split(" or "):
        is_negated = word.startswith("no ")
        if (word.removeprefix("no ") in present) != is_negated:
            return word
    return None
