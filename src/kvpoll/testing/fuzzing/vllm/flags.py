"""Reads a user's flags with vLLM's own parser."""

from __future__ import annotations

import functools
from typing import Any, Final

from vllm.engine.arg_utils import EngineArgs
from vllm.utils.argparse_utils import FlexibleArgumentParser

from kvpoll.testing.fuzzing.given import parse_flags

REFUSED: Final = (
    "model$", "dtype", "hf_(?!overrides)", "quantization", "kv_cache_dtype",
    "num_gpu_blocks_override", "kv_transfer_config", "kv_offloading", "distributed_executor",
    "worker_", "nnodes", "data_parallel", ".*_context_parallel", "spec",
    "mamba_(?!block_size|cache_mode)",
)  # fmt: skip
"""Patterns of the arguments that the fuzzer sets, or that its model and workers would
not follow.
"""


@functools.cache
def _parser() -> Any:
    return EngineArgs.add_cli_args(FlexibleArgumentParser())


@functools.cache
def parse(words: tuple[str, ...]) -> dict[str, Any]:
    """The ``EngineArgs`` that these words set. Raises BadInput."""
    return parse_flags(_parser(), words, REFUSED) if words else {}
