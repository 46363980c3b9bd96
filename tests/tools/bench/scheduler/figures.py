"""What is counted on each side, and how a row presents it."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final, NamedTuple


class Costs(NamedTuple):
    """What one request costs one side. A field that the load or the engine does not give is 0.

    * gil_ms: all timed calls of the scheduler, and the other threads' CPU time with the GIL.
    * hooks_ms, input_ms, pickling_ms: parts of that; see ``meter.Work``.
    * gil_takes: how often the other threads acquire the GIL.
    * hand_over_ms: from prefill's ``send`` until both sides have polled Success. It spans both
      sides, and is stored with decode's costs.
    * steps: from the one that admits the request to the one that ends it.
    * control_bytes: what the side sends over ZeroMQ.
    * polls: the queries of a pending device event, for all requests that arrive together.
    * gil_percent: ``gil_ms`` of all requests, as a share of the stream's time.
    """

    gil_ms: float = 0
    hooks_ms: float = 0
    input_ms: float = 0
    pickling_ms: float = 0
    gil_takes: float = 0
    hand_over_ms: float = 0
    steps: float = 0
    control_bytes: float = 0
    polls: float = 0
    gil_percent: float = 0


class Sides(NamedTuple):
    """One connector's costs under one load."""

    prefill: Costs
    decode: Costs

    @classmethod
    def from_json(cls, sides: list) -> Sides:
        prefill, decode = sides
        return cls(Costs(*prefill), Costs(*decode))


class Comparison(NamedTuple):
    """One round of one case."""

    built_in: Sides
    kvpoll: Sides

    @classmethod
    def from_json(cls, connectors: list) -> Comparison:
        built_in, kvpoll = connectors
        return cls(Sides.from_json(built_in), Sides.from_json(kvpoll))


class Figure(NamedTuple):
    """A field of ``Costs`` as a row.

    * ratio_unit: the unit of its ratio to the built-in connector. Without one, the row has kvpoll's
      own value.
    * is_of_decode: only decode's value counts. Otherwise ``combine`` joins those of both sides.
    * needs_rounds: False for a count that one round is enough for.
    """

    field: str
    title: str
    unit: str
    ratio_unit: str = ""
    is_of_decode: bool = False
    needs_rounds: bool = True
    combine: Callable[[Iterable[float]], float] = sum

    def of(self, costs: Costs) -> float:
        return getattr(costs, self.field)


GIL_TIME: Final = Figure("gil_ms", "GIL time", " ms", ratio_unit="x the time")
GIL_SHARE: Final = Figure("gil_percent", "GIL share of the busier side", "%", combine=max)
HOOKS: Final = Figure("hooks_ms", "scheduler hooks", " ms", ratio_unit="x the time")
DIGEST: Final = Figure("input_ms", "digest in the input thread", " ms")
PICKLING: Final = Figure("pickling_ms", "pickling", " ms", ratio_unit="x the time")
GIL_TAKES: Final = Figure("gil_takes", "GIL acquisitions", "", ratio_unit="x as many")
HAND_OVER: Final = Figure(
    "hand_over_ms", "hand-over", " ms", ratio_unit="x the time", is_of_decode=True
)
STEPS: Final = Figure("steps", "steps to the first token on a busy decode", "", is_of_decode=True)
BYTES: Final = Figure("control_bytes", "control bytes", " bytes", needs_rounds=False)
POLLS: Final = Figure("polls", "polls of a device event that takes 50 ms", "", needs_rounds=False)
