"""Implements SGLang's device events on the stand-in device.

There is one stream here, on which only the forward passes run.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import torch

from kvpoll.fuzzing.libraries import device
from kvpoll.fuzzing.virtual import private
from kvpoll.fuzzing.virtual.kernel import running, sleep

if TYPE_CHECKING:
    from sglang.srt.managers.scheduler import Scheduler

DECODE_PASS_S: Final = 0.05


class Event(device.Event):
    """Stands for the passes that have been launched so far, whichever stream SGLang names.

    wait_s: how long the scheduler of this process waits for a pass.
    """

    wait_s = 0.0

    def record(self, stream: object = None) -> None:
        super().record()

    def wait(self, stream: object = None) -> None:
        """One stream is always in order."""

    def synchronize(self) -> None:
        is_scheduler = running.task and running.task.is_main
        is_pending = self.stream and self.stream.done < self.count
        if is_scheduler and is_pending:
            # A transfer that has not waited for the pass lands meanwhile.
            sleep(self.wait_s)
        super().synchronize()


def lag_decode(scheduler: Scheduler) -> None:
    """Make decode's passes last long enough for a transfer to overtake one.

    Copies by torch are not queued, so the passes finish at once where a GPU would order such a copy
    after them.
    """
    Event.wait_s = DECODE_PASS_S
    device.device().pass_s = DECODE_PASS_S
    allocator = scheduler.token_to_kv_pool_allocator
    get_cpu_copy = allocator.get_cpu_copy

    def copy_after_passes(*args: object, **kwargs: object) -> object:
        device.synchronize()
        return get_cpu_copy(*args, **kwargs)

    allocator.get_cpu_copy = copy_after_passes
    stream = getattr(scheduler, "schedule_stream", None)
    if stream is not None:
        stream.wait_stream = device.synchronize


def install() -> None:
    """Replace torch's events."""
    for module in (torch.cpu, torch.cuda):
        vars(module)["Event"] = Event
    private.variable(Event, "wait_s")
