"""The waits for the GPU that SGLang 1.0 has and earlier releases lack. Transfers follow no CUDA
stream.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from kvpoll.engines.sglang import hooks, releases


class Streams:
    """Orders one scheduler's transfers after its forward passes. It adds nothing to a release that
    does so itself.
    """

    def __init__(self) -> None:
        self._holds_pages, self._holds_chunks = (
            releases.waits_to_publish(),
            releases.waits_to_send(),
        )
        self._scheduler: Any = None
        self._before_publish: Any = None
        self.before_send: Any = None

    def hooks(
        self, side: str, has_host_cache: bool, has_request_state: bool = False
    ) -> dict[str, Callable[..., Any]]:
        """The hooks, for ``hooks.install``. has_request_state: decode resets a state for each
        request (DeepSeek-V4).
        """
        if side == "decode":
            restores = {hooks.RESTORE_KV: self._restore} if releases.restores_too_early() else {}
            return restores | (
                {hooks.RESET_STATE: self._reset}
                if has_request_state and not self._holds_pages
                else {}
            )
        is_unsafe = has_host_cache and releases.sends_prefix_too_early()
        # the prefix then goes with the first chunk
        return {hooks.SEND_PREFIX: lambda *_: None} if is_unsafe else {}

    def begin_step(self, scheduler: Any) -> None:
        """Set ``before_send``: a pipeline stage sends a chunk while its last launch may still be
        writing it.
        """
        self._scheduler, self._before_publish = scheduler, None
        self.before_send = None if self._holds_chunks else getattr(scheduler, "launch_event", None)

    def before_publish(self) -> Any:
        """The event that this step's pages must wait for, or None.

        With overlap scheduling, decode frees a finished request's pages while one more pass writes
        to them.
        """
        scheduler = self._scheduler
        if (
            self._before_publish is None
            and not self._holds_pages
            and scheduler
            and scheduler.enable_overlap
        ):
            event = scheduler.device_module.Event()
            event.record(scheduler.forward_stream)
            self._before_publish = event
        return self._before_publish

    def _restore(self, restore: Callable[..., Any], *arguments: Any, **more: Any) -> Any:
        """A retracted request may get such pages too."""
        if self._scheduler.enable_overlap:
            self._scheduler.schedule_stream.wait_stream(self._scheduler.forward_stream)
        return restore(*arguments, **more)

    def _reset(self, reset: Callable[..., Any], *arguments: Any, **more: Any) -> Any:
        """The reset must follow the pass in flight, and precede prefill's writes. So the next
        publish waits for it.
        """
        scheduler = self._scheduler
        if scheduler is None or not scheduler.enable_overlap:
            return reset(*arguments, **more)
        self._before_publish = None
        with scheduler.device_module.stream(scheduler.forward_stream):
            return reset(*arguments, **more)
