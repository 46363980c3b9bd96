"""The vLLM adapter's default timeouts. They follow from the order of a request: prefill answers, then decode starts."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from kvpoll.spec.protocol import load

KEPT: Final = {"admission_timeout_s": 45.0, "bootstrap_timeout_s": 60.0, "announced_timeout_s": 1.0}
"""Timeouts that are shorter than the runtime's. None of them limits computing or queueing.

bootstrap: prefill holds computed blocks this long for a decode that may never get the request. admission: must be below
that. announced: prefill admits a request before decode gets it, so a room that it does not know has ended.
"""

LOOKUPS: Final = {"topology_refused_attempts": 2}
"""The bootstrap server ran when prefill answered, so if it refuses connections now, it has ended, and the KV with it.

The first refusal may only be a pooled connection to an earlier process.
"""


def numbers(given: Mapping[str, Any]) -> dict[str, Any]:
    """The option ``numbers``, completed. A shorter bootstrap timeout shortens the default admission timeout with it.

    Raises BadInput for an unknown name, or for a value that is no valid number.
    """
    own = {name: load().value(name, value) for name, value in given.items()}
    share = min(1.0, float((KEPT | own)["bootstrap_timeout_s"]) / KEPT["bootstrap_timeout_s"])
    return KEPT | {"admission_timeout_s": KEPT["admission_timeout_s"] * share} | LOOKUPS | own
