"""Works around two faults of SGLang's decode scheduler when its pool is full and it retracts
running requests.
"""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from kvpoll.engines.sglang import hooks, releases


def keep_receiving(process: Callable[..., Any], scheduler: Any, *rest: Any, **more: Any) -> Any:
    """Hook: before 1.0, SGLang ends no transfer while a retracted request waits. If that request
    needs the pages of a transfer, decode never serves anything again.
    """
    result = process(scheduler, *rest, **more)
    if scheduler.disagg_decode_prealloc_queue.retracted_queue:  # the same on all ranks
        scheduler.waiting_queue.extend(scheduler.disagg_decode_transfer_queue.pop_transferred())
    return result


class _TooEarlyError(Exception):
    """Leaves SGLang's update of the running batch before it has retracted or allocated anything."""


class SettledRetraction:
    """Postpones a retraction by one step, in which the result of the last forward pass arrives.

    With overlap scheduling, SGLang would save a Mamba state that includes that pass, discard the
    pass's token, and later apply the same input to the state again.
    """

    def __init__(self) -> None:
        self._is_in_flight = False
        self._postponed: Any = None
        self.hooks: dict[str, Callable[..., Any]] = {
            hooks.PLAN_DECODE: self._plan,
            hooks.UPDATE_BATCH: self._update,
            releases.retract_target(): self._retract,
        }

    def _plan(self, plan: Callable[..., Any], scheduler: Any, *rest: Any, **more: Any) -> Any:
        # with DP attention, a rank that skips a step runs an idle batch
        last = scheduler.last_batch
        self._is_in_flight = last is not None and not last.forward_mode.is_idle()
        planned = plan(scheduler, *rest, **more)
        batch, self._postponed = self._postponed, None
        return (
            planned
            if batch is None
            else type(planned)(batch_to_run=planned.batch_to_run, running_batch=batch)
        )

    def _update(
        self, update: Callable[..., Any], scheduler: Any, batch: Any, *rest: Any, **more: Any
    ) -> Any:
        try:
            return update(scheduler, batch, *rest, **more)
        except _TooEarlyError:
            self._postponed = batch
            return SimpleNamespace(is_empty=lambda: True)

    def _retract(self, retract: Callable[..., Any], *arguments: Any, **more: Any) -> Any:
        if self._is_in_flight:
            raise _TooEarlyError
        return retract(*arguments, **more)
