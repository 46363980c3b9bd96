"""The conformance suites of SGLang's built-in backends and of kvpoll's, to run or to subclass."""

from __future__ import annotations

from kvpoll.fuzzing.backend import built_in
from kvpoll.testing.backend import BackendConformance


class Mooncake(built_in.Mooncake, BackendConformance):
    """The suite for SGLang's Mooncake backend, over TCP."""


class Nixl(built_in.Nixl, BackendConformance):
    """The suite for SGLang's NIXL backend, over UCX."""


class Mori(built_in.Mori, BackendConformance):
    """The suite for SGLang's mori backend. Without an AMD GPU, only the fuzzer can run it."""


class Kvpoll(built_in.Kvpoll, BackendConformance):
    """The suite for kvpoll's backend."""
