"""Adds the waits for the GPU that SGLang 1.0 has and earlier releases lack.

A transfer is not ordered by any CUDA stream, so it must wait for an event before it touches pages
that a queued kernel may still write. Without these waits:

* Before 1.0.1, with overlap scheduling, a finished request's last pass overwrites the KV that has
  arrived for the next request. It also overwrites the reset of DeepSeek-V4's state. Decode waits
  only if that pass may use the new pages (``reuse``).
* Before 1.0.1, a prefill pipeline sends a chunk that its pass is still writing.
* Before 0.5.23, a last pass overwrites a retracted request that is being restored, and prefill
  sends a cached prefix that HiCache is still loading.

The fuzzer shows the overwritten KV with ``device_lag``, also with drafts, and so does
``kvpoll run vllm-45357 --adapter sglang --set step_publish=at_once``. The rest is from SGLang's
source, and none of it has run on a GPU.

The other writers of a freed page need no wait:

* Without overlap scheduling, a pass runs on the scheduler's stream, as does the zeroing of a
  unified pool. SGLang waits for that stream when it reads the page numbers back.
* A pipeline frees pages only after their pass.
* A new Mamba slot is cleared or copied by a prefill pass, which a transferred request never takes.
* HiCache's loads and decode's offloading keep their pages locked until the copy has ended.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple

from kvpoll.engines.sglang import hooks, releases
from kvpoll.engines.sglang.reuse import Reuse

if TYPE_CHECKING:
    import torch
    from sglang.srt.managers.scheduler import Scheduler

    from kvpoll.engines.sglang.hooks import Hook


class SleepingEvent(NamedTuple):
    """Joins one of SGLang's events, on which a wait would spin, with a twin on which it sleeps.

    Only SGLang's event decides. The end of the wait just has it queried.
    """

    query: Callable[[], bool]
    synchronize: Callable[[], None]


class Streams:
    """Orders one scheduler's transfers after its forward passes, unless SGLang does so itself."""

    def __init__(self) -> None:
        self._sglang_waits = releases.waits_for_passes()
        self._scheduler: Scheduler = None  # The first step sets it.
        self._reuse = Reuse()
        self._guards_publish = False
        self._has_queued_reset = False
        self._before_publish: torch.Event | None = None
        self._launch: torch.Event | None = None
        self._launch_twin: torch.Event | None = None

    def hooks(
        self, side: str, has_host_cache: bool, has_request_state: bool = False
    ) -> dict[str, Hook]:
        """Return the hooks that this release needs, for ``hooks.install``.

        has_host_cache: HiCache is enabled.
        has_request_state: decode resets a state for each request, as with DeepSeek-V4.
        """
        by_target: dict[str, Hook] = {}
        if side == "decode":
            if releases.restores_too_early():
                by_target[hooks.RESTORE_KV] = self._restore
            if has_request_state and not self._sglang_waits:
                by_target[hooks.RESET_STATE] = self._reset
        elif has_host_cache and releases.sends_prefix_too_early():
            # Without the early send, the prefix goes with the first chunk.
            by_target[hooks.SEND_PREFIX] = lambda *_: None
        return by_target

    def begin_step(self, scheduler: Scheduler) -> None:
        """Forget the last step's events, and give a pipeline's latest launch a twin."""
        self._scheduler = scheduler
        self._before_publish = None
        self._has_queued_reset = False
        self._guards_publish = (
            not self._sglang_waits
            and scheduler.enable_overlap
            and scheduler.disaggregation_mode.value == "decode"
        )
        if self._guards_publish:
            self._reuse.begin_step(scheduler)
        launch = getattr(scheduler, "launch_event", None)
        if launch is not self._launch:
            self._launch = launch
            self._launch_twin = None if launch is None else self._record()

    def before_send(self, given: torch.Event | None) -> torch.Event | SleepingEvent | None:
        """Return the event that a chunk must wait for, or None. given: SGLang's, if it has one."""
        if given is None:
            # A pipeline stage sends a chunk while its last launch may still be writing it.
            return None if self._sglang_waits else self._launch_twin
        if self._scheduler is None or given.query():
            return given
        is_launch = given is self._launch
        twin = self._launch_twin if is_launch and self._launch_twin else self._record()
        return SleepingEvent(given.query, twin.synchronize)

    def before_publish(self) -> torch.Event | None:
        """Return the event that a request's new pages must wait for, or None.

        The requests of a step share one event, from the first that needs it on.
        """
        if not self._guards_publish or self._before_publish is not None:
            return self._before_publish
        if self._has_queued_reset or self._reuse.is_possible(self._scheduler):
            self._before_publish = self._record()
        return self._before_publish

    def _record(self) -> torch.Event:
        """Record an event after the launched passes. Unlike SGLang's, a wait for it sleeps."""
        make = self._scheduler.device_module.Event
        event: torch.Event
        try:
            event = make(blocking=True)
        except TypeError:  # The events of a CPU or XPU have no such option.
            event = make()
        event.record(self._scheduler.forward_stream)
        return event

    def _restore(self, restore: Callable[..., object], *args: object, **kwargs: object) -> object:
        """Restore a retracted request after the pass in flight, which may write to its pages."""
        if self._scheduler.enable_overlap:
            self._scheduler.schedule_stream.wait_stream(self._scheduler.forward_stream)
        return restore(*args, **kwargs)

    def _reset(self, reset: Callable[..., object], *args: object, **kwargs: object) -> object:
        """Reset a request's state after the pass in flight, and before prefill's writes."""
        scheduler = self._scheduler
        if scheduler is None or not scheduler.enable_overlap:
            return reset(*args, **kwargs)
        # The next publish records a new event, and so waits for the reset too.
        self._before_publish = None
        self._has_queued_reset = True
        with scheduler.device_module.stream(scheduler.forward_stream):
            return reset(*args, **kwargs)
