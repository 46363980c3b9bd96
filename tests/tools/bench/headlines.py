"""The figures that docs/benchmarks.md shows: those by which a user would choose."""

from __future__ import annotations

from typing import Final, NamedTuple


class Headline(NamedTuple):
    """Names a recorded row by its part and title, and says what it is to a newcomer."""

    part: str
    what: str
    label: str
    method: str


SERVING: Final = "Two servers of a 135M model behind the engine's router, with its own benchmark"
GIL: Final = "One rank at 20 requests a second, with 512 tokens over NIXL and emulated passes"

HEADLINES: Final = (
    Headline(
        "serving",
        "vLLM over NIXL: median time between tokens",
        "vLLM's time between tokens, beside NixlConnector",
        SERVING,
    ),
    Headline(
        "serving",
        "vLLM over NIXL: median time to first token",
        "vLLM's time to the first token, beside NixlConnector",
        "The same",
    ),
    Headline(
        "serving",
        "SGLang over Mooncake: median time between tokens",
        "SGLang's time between tokens, beside its Mooncake backend",
        "The same",
    ),
    Headline(
        "serving",
        "SGLang over Mooncake: median time to first token",
        "SGLang's time to the first token, beside its Mooncake backend",
        "The same",
    ),
    Headline(
        "engines",
        "SGLang: 200 requests, 8 at once, beside Mooncake over TCP",
        "SGLang's time for 200 requests to a tiny model, beside Mooncake",
        "Real servers, with so little to compute that the connector's cost shows",
    ),
    Headline(
        "first-token",
        "vLLM 0.36.0, steps of 30 ms: first token, beside NixlConnector",
        "Steps to the first token on a busy vLLM decode, beside NixlConnector",
        "Real servers with emulated passes. The gap to the second token doubles",
    ),
    Headline(
        "scheduler",
        "vLLM, NIXL, 512 tokens, 20 a second: GIL time",
        "GIL time for a request in vLLM, beside NixlConnector",
        GIL,
    ),
    Headline(
        "scheduler",
        "SGLang, NIXL, 512 tokens, 20 a second: GIL time",
        "GIL time for a request in SGLang, beside its NIXL backend",
        "The same",
    ),
    Headline(
        "scheduler",
        "the watcher on SGLang, NIXL, 512 tokens, 20 a second: GIL time",
        "The GIL time of SGLang's NIXL backend with the watcher, beside that without",
        "The same",
    ),
    Headline(
        "transfers",
        "kvpoll-nixl beside the bare library, 1 MiB",
        "Writes through kvpoll, beside bare NIXL",
        "Pieces of 1 MiB between two processes, over TCP",
    ),
    Headline(
        "hunting",
        "held-out races on TP8, --first: found in 10 CPU s",
        "Known races that `run --swarm --first` finds in 10 CPU seconds",
        "28 races that it was not tuned on, on 4 x TP8 and 2 x DP16. The plain swarm finds 10",
    ),
    Headline(
        "exploring",
        "every order of a pair of ranks, 4 profiles, 4 invariants",
        "The explorer, beside TLC",
        "Every interleaving of a pair of ranks, on one thread",
    ),
)
