"""SGLang's device events, on the stand-in device. It has one stream here, on which only the forward
passes run.
"""

from __future__ import annotations

from typing import Any, Final

import torch

from kvpoll.fuzzing.libraries import device
from kvpoll.fuzzing.virtual import private
from kvpoll.fuzzing.virtual.kernel import running, sleep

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
        if running.task and running.task.is_main and self.stream and self.stream.done < self.count:
            sleep(self.wait_s)  # a transfer that has not waited for the pass lands meanwhile
        super().synchronize()


def lag_decode(scheduler: Any) -> None:
    """Make decode's passes last long enough for a transfer to overtake one.

    Copies by torch are not queued, so the passes finish at once where a GPU would order such a copy
    after them.
    """
    Event.wait_s = device.device().pass_s = DECODE_PASS_S
    allocator = scheduler.token_to_kv_pool_allocator
    save = allocator.get_cpu_copy

    def save_after_passes(*arguments: Any, **more: Any) -> Any:
        device.synchronize()
        return save(*arguments, **more)

    allocator.get_cpu_copy = save_after_passes
    if (stream := getattr(scheduler, "schedule_stream", None)) is not None:
        stream.wait_stream = device.synchronize


def install() -> None:
    """Put it in the place of torch's events."""
    vars(torch.cpu)["Event"] = vars(torch.cuda)["Event"] = Event
    private.variable(Event, "wait_s")
