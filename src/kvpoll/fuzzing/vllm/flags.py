"""Reads a user's flags with vLLM's own parser."""

from __future__ import annotations

import functools
from typing import Any

from vllm.engine.arg_utils import EngineArgs
from vllm.utils.argparse_utils import FlexibleArgumentParser

from kvpoll.fuzzing import limits
from kvpoll.fuzzing.given import parse_flags


@functools.cache
def _parser() -> FlexibleArgumentParser:
    return EngineArgs.add_cli_args(FlexibleArgumentParser())


@functools.cache
def parse(words: tuple[str, ...]) -> dict[str, Any]:
    """Return the fields of ``EngineArgs`` that these words set. Raises BadInput."""
    if not words:
        return {}  # Building the parser is slow.
    why_refused = functools.partial(limits.why_unsupported, limits.VLLM)
    return parse_flags(_parser(), words, why_refused)
