"""Works around two faults in how SGLang's decode retracts requests when its pool is full."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import TYPE_CHECKING

from kvpoll.engines.sglang import hooks, releases

if TYPE_CHECKING:
    from sglang.srt.managers.schedule_batch import NextBatchPlan, ScheduleBatch
    from sglang.srt.managers.scheduler import Scheduler

    from kvpoll.engines.sglang.hooks import Hook


def keep_receiving(
    process: Callable[..., object], scheduler: Scheduler, *args: object, **kwargs: object
) -> object:
    """Keep ending transfers while a retracted request waits, which SGLang before 1.0 does not.

    If that request needs the pages of a transfer, decode would never serve anything again.
    """
    result = process(scheduler, *args, **kwargs)
    if scheduler.disagg_decode_prealloc_queue.retracted_queue:  # This is equal on all ranks.
        scheduler.waiting_queue.extend(scheduler.disagg_decode_transfer_queue.pop_transferred())
    return result


class _TooEarlyError(Exception):
    """Leaves SGLang's update of the running batch before it has retracted or allocated anything."""


class DeferredRetraction:
    """Postpones a retraction by one step, in which the result of the last forward pass arrives.

    With overlap scheduling, SGLang would save a Mamba state that includes that pass, discard the
    pass's token, and later apply the same input to the state again.
    """

    def __init__(self) -> None:
        self._has_pass_in_flight = False
        self._postponed: ScheduleBatch | None = None
        self.hooks: dict[str, Hook] = {
            hooks.PLAN_DECODE: self._plan,
            hooks.UPDATE_BATCH: self._update,
            releases.retract_target(): self._retract,
        }

    def _plan(
        self,
        plan: Callable[..., NextBatchPlan],
        scheduler: Scheduler,
        *args: object,
        **kwargs: object,
    ) -> NextBatchPlan:
        """Plan a step. If its retraction was postponed, put the real running batch back."""
        last_batch = scheduler.last_batch
        # With DP attention, a rank that skips a step runs an idle batch.
        self._has_pass_in_flight = last_batch is not None and not last_batch.forward_mode.is_idle()
        planned = plan(scheduler, *args, **kwargs)
        postponed = self._postponed
        self._postponed = None
        if postponed is None:
            return planned
        return type(planned)(batch_to_run=planned.batch_to_run, running_batch=postponed)

    def _update(
        self,
        update: Callable[..., object],
        scheduler: Scheduler,
        batch: ScheduleBatch,
        *args: object,
        **kwargs: object,
    ) -> object:
        try:
            return update(scheduler, batch, *args, **kwargs)
        except _TooEarlyError:
            self._postponed = batch
            # A batch that looks empty makes SGLang skip this step's forward pass.
            return SimpleNamespace(is_empty=lambda: True)

    def _retract(self, retract: Callable[..., object], *args: object, **kwargs: object) -> object:
        if self._has_pass_in_flight:
            raise _TooEarlyError
        return retract(*args, **kwargs)
