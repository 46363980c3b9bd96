"""SGLang's device events, on the stand-in device. It has one stream here, on which only the forward passes run."""

from __future__ import annotations

import torch

from kvpoll.testing.fuzzing.libraries import device
from kvpoll.testing.fuzzing.virtual.kernel import running, sleep


class Event(device.Event):
    """Stands for the passes that have been launched so far, whichever stream SGLang names."""

    def record(self, stream: object = None) -> None:
        super().record()

    def wait(self, stream: object = None) -> None:
        """One stream is always in order."""

    def synchronize(self) -> None:
        if running.task and running.task.is_main and self.stream and self.stream.done < self.count:
            sleep(0)  # a transfer that has not waited for the pass lands meanwhile
        super().synchronize()


def install() -> None:
    """Put it in the place of torch's events."""
    vars(torch.cpu)["Event"] = vars(torch.cuda)["Event"] = Event
