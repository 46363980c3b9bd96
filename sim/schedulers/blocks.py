"""The block pool of a simulated prefill-first decode engine, in which failed loads are pinned as in
vLLM.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress

from kvpoll.sim.schedulers.memory import KVMemory
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.scheduling.pins import FailedLoads, Pins

PinReport = tuple[list[Incarnation], list[Incarnation]]


class BlockPool:
    """Counts references to the pages of failed loads. All pages of a request are one block, named
    like its load.

    references: the request's own, and the pins. ended: loads that have failed since the last step.
    """

    def __init__(
        self, free: Callable[[Incarnation], None], pages_free: Callable[[Incarnation], bool]
    ) -> None:
        self._free, self._pages_free = free, pages_free
        self.loads: FailedLoads[Incarnation, Incarnation] = FailedLoads()
        self.pins: Pins[Incarnation, Incarnation] = Pins()
        self.references: dict[Incarnation, int] = {}
        self.ended: set[Incarnation] = set()

    def load_failed(self, own: Incarnation) -> None:
        """The engine has released a request whose load has failed."""
        self.references[own] = 1
        self.ended.add(own)
        self.loads.add(own, [own], self._pages_free(own))

    def report(self) -> PinReport:
        """The loads that this rank asks the scheduler to pin and unpin."""
        self.loads.unpin_free(self._pages_free)
        return self.loads.report()

    def step(self, reports: Iterable[PinReport], memory: KVMemory) -> bool:
        """The scheduler takes the reports of all ranks. Returns False if it has to try again.

        A fault that makes allocations fail makes pins fail too.
        """

        def pin(own: Incarnation) -> None:
            if memory.fail_next:
                memory.fail_next.pop(0)()
                memory.host.mark(memory.node, "allocation_failed")
                raise MemoryError
            memory.host.mark(memory.node, "blocks_pinned")
            self.references[own] = self.references.get(own, 0) + 1

        for report in reports:
            self.pins.add(*report)
        with suppress(MemoryError):
            self.pins.change(pin, self._unreference)
        ended, self.ended = self.ended, set()
        for own in sorted(self.pins.finished(ended, ended)):
            self._unreference(own)
        return not self.pins.to_pin

    def _unreference(self, own: Incarnation) -> None:
        self.references[own] -= 1
        if not self.references[own]:
            del self.references[own]
            self._free(own)
