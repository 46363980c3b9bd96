"""Pins the blocks of failed loads in a simulated decode engine, as vLLM's adapter does."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress

from kvpoll.sim.schedulers.memory import KVMemory
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.scheduling.pins import FailedLoads, Pins

PinReport = tuple[list[Incarnation], list[Incarnation]]
"""Lists the loads that a rank asks the scheduler to pin, and those to unpin."""


class BlockPool:
    """Counts the references to the pages of failed loads.

    All pages of a request are one block, which is named like its load.

    references: for each block, one for the request itself and one for each pin.
    ended: the loads that have failed since the last step.
    """

    def __init__(
        self, free: Callable[[Incarnation], None], pages_free: Callable[[Incarnation], bool]
    ) -> None:
        self._free = free
        self._pages_free = pages_free
        self.loads: FailedLoads[Incarnation, Incarnation] = FailedLoads()
        self.pins: Pins[Incarnation, Incarnation] = Pins()
        self.references: dict[Incarnation, int] = {}
        self.ended: set[Incarnation] = set()

    def load_failed(self, own: Incarnation) -> None:
        """Take over the pages of a released request whose load has failed."""
        self.references[own] = 1
        self.ended.add(own)
        self.loads.add(own, [own], self._pages_free(own))

    def report(self) -> PinReport:
        """Return the loads that this rank asks the scheduler to pin and unpin."""
        self.loads.unpin_free(self._pages_free)
        return self.loads.report()

    def step(self, reports: Iterable[PinReport], memory: KVMemory) -> bool:
        """Apply the reports of all ranks. Return False if a pin has to be tried again.

        A fault that makes allocations fail makes pins fail too.
        """

        def pin(own: Incarnation) -> None:
            if memory.fail_next:
                record_fault = memory.fail_next.pop(0)
                record_fault()
                memory.host.mark(memory.node, "allocation_failed")
                raise MemoryError
            memory.host.mark(memory.node, "blocks_pinned")
            self.references[own] = self.references.get(own, 0) + 1

        for to_pin, to_unpin in reports:
            self.pins.add(to_pin, to_unpin)
        with suppress(MemoryError):
            self.pins.change(pin, self._unreference)
        ended = self.ended
        self.ended = set()
        for own in sorted(self.pins.finished(ended, ended)):
            self._unreference(own)
        return not self.pins.to_pin

    def _unreference(self, own: Incarnation) -> None:
        self.references[own] -= 1
        if not self.references[own]:
            del self.references[own]
            self._free(own)
