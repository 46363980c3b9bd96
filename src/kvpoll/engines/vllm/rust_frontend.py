"""What the scheduler can tell of an API call behind vLLM's Rust frontend.

That frontend differs from the Python one in three ways that matter to a transfer:

* a response has the ``kv_transfer_params`` of the first sample, and not of the one that ends last;
* each prompt of a list has an arrival time of its own;
* its DP load balancer cannot be patched, so the parts of one call reach different schedulers.

Only the request ids show what a request is a part of. They have the form
``[SAMPLE_]cmpl-CALL[-PROMPT][-RANDOM]``. A client can choose CALL, and ``vllm bench serve`` ends it
in a number. So the sample is certain, but the prompt's number is only a hint, which must never
cost a healthy request its transfer.
"""

from __future__ import annotations

import re
from importlib import import_module
from typing import Final

from kvpoll.engines.vllm import dynamo

_SAMPLE: Final = re.compile(r"([0-9]{1,6})_(?:cmpl|chatcmpl|generate-tokens)-")
_PROMPT: Final = re.compile(r"(?:[0-9]+_)?cmpl-.*-(0|[1-9][0-9]{0,5})(?:-[0-9a-f]{8})?")

UNASKED_S: Final = 3.0
"""How long prefill holds the blocks of what may be a later prompt of a list, unless a decode asks
for them. A decode that has no blocks free asks with its first keep-alive, within a second.
"""


def is_in_use() -> bool:
    """Return whether this server's requests come from the Rust frontend.

    Dynamo's Python worker has its own frontend, whatever the variable is set to.
    """
    is_chosen = getattr(import_module("vllm.envs"), "VLLM_USE_RUST_FRONTEND", False)
    return bool(is_chosen) and not dynamo.is_worker()


def sample_number(rid: str) -> int:
    """Return which of a prompt's ``n`` samples a request is, counted from 0."""
    found = _SAMPLE.match(rid)
    return int(found[1]) if found else 0


def may_be_first_prompt(rid: str) -> bool:
    """Return whether a request may be the first prompt of a list, behind either frontend."""
    return _prompt_number(rid) == 0


def may_be_later_prompt(rid: str) -> bool:
    """Return whether a request may be a prompt of a list other than the first."""
    return bool(_prompt_number(rid))


def _prompt_number(rid: str) -> int | None:
    found = _PROMPT.fullmatch(rid)
    return int(found[1]) if found else None
