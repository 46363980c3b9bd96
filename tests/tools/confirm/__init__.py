"""Confirms the fuzzer's findings that need no injected fault on real servers:
``make confirm-findings``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from kvpoll.harness.servers.server import Refused

COUNT = 16
"""The tokens of each answer, at temperature 0."""

CONTROL = "Ordinary requests (control)"


class Deployment(NamedTuple):
    """A model, and for each connector the requests that it gets.

    single, pair: start servers, given the model's folder and one for logs, and for a pair its
        connector.
    probes: by connector and title. Each yields prompts with their answers from a pair.
    """

    make: Callable[..., None]
    single: Callable[..., Any]
    pair: Callable[..., Any]
    probes: Mapping[str, Mapping[str, Callable[..., Any]]]


async def outcome(pair, request):
    """The tokens of an answer, or the text of its error."""
    try:
        return pair.tokens(await request)
    except Refused as error:
        return str(error)
