"""Checks that decode gives a prefill up only after as many missed heartbeats as it should allow.

The invariants cannot see this: they allow a request to fail during any fault of its prefill.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from kvpoll.fuzzing.checks import sources
from kvpoll.fuzzing.checks.calls import Calls
from kvpoll.fuzzing.system.rebinding import around

if TYPE_CHECKING:
    from sglang.srt.disaggregation.common.conn import CommonKVManager

RULE: Final = "dropping a prefill after too few missed heartbeats"


def watch(manager: CommonKVManager, calls: Calls) -> None:
    """Check a manager, if it counts heartbeats as decode's ``CommonKVManager`` does."""
    if type(getattr(manager, "heartbeat_failures", None)) is not dict:
        return
    if not hasattr(manager, "_handle_node_failure"):
        return
    # Our own count for each prefill's address, since it last answered or was last given up.
    misses: Counter[str] = Counter()

    class Failures(dict[str, int]):
        def __setitem__(self, address: str, count: int) -> None:
            misses[address] = misses[address] + 1 if count else 0
            super().__setitem__(address, count)

    def drop(
        original: Callable[..., object], address: str, *args: object, **kwargs: object
    ) -> object:
        missed = misses.pop(address, 0)
        # A backend may also drop a prefill for other reasons than its heartbeats.
        is_by_count = manager.heartbeat_failures.get(address, 0) >= manager.max_failures
        if is_by_count and missed < manager.max_failures:
            state = f"WaitingForInput: prefill has missed {missed} of {manager.max_failures}"
            calls.breach(calls.now(), None, RULE, state, sources.definition(original))
        return original(address, *args, **kwargs)

    manager.heartbeat_failures = Failures(manager.heartbeat_failures)
    around(manager, "_handle_node_failure", drop)
