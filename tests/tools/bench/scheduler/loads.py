"""The requests that a pair of schedulers gets."""

from __future__ import annotations

from typing import Final, NamedTuple

USUAL_STEP_S: Final = 0.01


class Load(NamedTuple):
    """A steady stream of requests, or single requests under a scheduler that never sleeps.

    * tokens: the length of each prompt.
    * is_scattered: its pages are in random order.
    * per_s: the requests per second of a stream. With 0, they are single requests.
    * switch_s: for single requests, Python's switch interval. With 0, the connector chooses it.

    For a stream:

    * at_once: how many requests arrive together.
    * length_s: how long it is measured.
    * step_s: the time from one step of a scheduler to the next.
    * event_s: how long a device event is pending.
    * counts_bytes: count what is sent over ZeroMQ. That costs time, so such a load is not timed.

    For a stream of SGLang:

    * has_pipeline: prefill has pipeline stages, so each chunk waits for the latest launch.
    * defers_publish: decode publishes pages a step after it has allocated them, with any backend.
    """

    tokens: int
    is_scattered: bool = False
    per_s: int = 0
    switch_s: float = 0.0

    at_once: int = 1
    length_s: float = 2.0
    step_s: float = USUAL_STEP_S
    event_s: float = 0.002
    counts_bytes: bool = False
    has_pipeline: bool = False
    defers_publish: bool = False

    @property
    def is_stream(self) -> bool:
        return self.per_s > 0

    def __str__(self) -> str:
        """Describe the load in a row's title, without what is usual."""
        tokens = "scattered tokens" if self.is_scattered else "tokens"
        words = [f"{self.tokens:,} {tokens}"]
        if self.is_stream:
            words.append(
                f"{self.at_once} at once" if self.at_once > 1 else f"{self.per_s} a second"
            )
        if self.step_s != USUAL_STEP_S:
            words.append(f"steps of {self.step_s * 1e3:g} ms")
        lasts_most_of_a_step = self.step_s / 2 < self.event_s <= self.step_s
        if lasts_most_of_a_step:
            words.append(f"device events of {self.event_s * 1e3:g} ms")
        if self.has_pipeline:
            words.append("a prefill pipeline")
        if self.defers_publish:
            words.append("1.0.1's deferred publish")
        if self.switch_s:
            words.append(f"{self.switch_s * 1e3:g} ms switch interval")
        return ", ".join(words)


CALM: Final = Load(512, per_s=20)
BUSY: Final = Load(512, per_s=200, length_s=1)
SLOW_STEPS: Final = Load(512, per_s=10, length_s=4, step_s=0.03)

GPU_WAITS: Final = SLOW_STEPS._replace(length_s=3, event_s=0.025)
"""As with overlap scheduling on a GPU, an event is pending until the step's forward pass ends."""

PIPELINE: Final = GPU_WAITS._replace(has_pipeline=True)

DEFERRED_PUBLISH: Final = GPU_WAITS._replace(defers_publish=True)
"""The default of SGLang 1.0.1 on CUDA. ``GPU_WAITS`` is that of 0.5."""

LONG_PROMPTS: Final = Load(8192, per_s=20, step_s=0.025)
"""It shows the work that grows with the prompt, such as its digest and its list of pages."""

COUNTED: Final = Load(512, per_s=5, step_s=0.2, counts_bytes=True)
"""Its steps are so long that their number does not depend on the time of the transfer."""

SLOW_EVENTS: Final = Load(512, per_s=4, length_s=0.5, event_s=0.05, has_pipeline=True)
SLOW_EVENTS_IN_BATCHES: Final = SLOW_EVENTS._replace(per_s=128, at_once=32)
"""Together, these two show whether the polls of a pending event grow with the waiting requests."""

SINGLE_SHORT: Final = Load(512, switch_s=0.005)
SINGLE_LONG: Final = Load(8192, is_scattered=True, switch_s=0.005)
"""Both connectors get Python's default switch interval, which kvpoll's adapter would shorten."""
