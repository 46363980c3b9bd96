"""Keeps the blocks of a failed load out of an engine's pool while prefill may still write them.

vLLM recomputes a prompt only after its load is reported as finished, and that must not wait for a
prefill that may never answer. So each rank pins the blocks, with a reference of its own in the
block pool, until they are free on that rank. The request continues in other blocks. The vLLM
adapter and the simulated prefill-first engines run this code.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Generic, TypeVar

Load = TypeVar("Load")
Block = TypeVar("Block")


class FailedLoads(Generic[Load, Block]):
    """Tracks a decode rank's failed loads until their blocks are free.

    pinned: the blocks of each failed load that are not free yet.
    pin, unpin: the blocks that its next report asks the scheduler to pin, and to unpin.
    """

    def __init__(self) -> None:
        self.pinned: dict[Load, list[Block]] = {}
        self.pin: list[Block] = []
        self.unpin: list[Block] = []

    def add(self, load: Load, blocks: list[Block], pages_free: bool) -> None:
        """Pin a failed load's blocks. The load must not be reported as finished before its pins."""
        if not pages_free:
            self.pinned[load] = blocks
            self.pin += blocks

    def unpin_free(self, pages_free: Callable[[Load], bool]) -> None:
        """Unpin the loads whose blocks nothing can write any more."""
        free_loads = [load for load in self.pinned if pages_free(load)]
        for load in free_loads:
            self.unpin += self.pinned.pop(load)

    def report(self) -> tuple[list[Block], list[Block]]:
        """Take the blocks to pin and to unpin."""
        taken = (self.pin, self.unpin)
        self.pin = []
        self.unpin = []
        return taken


class Pins(Generic[Load, Block]):
    """Counts the scheduler's references to pinned blocks. A block is pinned once for each rank.

    count: the references that are held.
    to_pin, to_unpin: changes that the pool has not taken yet.
    withheld: failed loads that the engine does not know to be over.
    """

    def __init__(self) -> None:
        self.count = 0
        self.to_pin: list[Block] = []
        self.to_unpin: list[Block] = []
        self.withheld: set[Load] = set()

    @property
    def has_work(self) -> bool:
        """Return whether the engine must keep stepping. Ranks can report only in a step."""
        return self.count > 0 or bool(self.to_pin)

    def add(self, pin: Iterable[Block], unpin: Iterable[Block]) -> None:
        """Take a report of one or more ranks."""
        self.to_pin += pin
        self.to_unpin += unpin

    def change(self, pin: Callable[[Block], None], unpin: Callable[[Block], None]) -> None:
        """Change the pool's references, pins first."""
        # A block leaves its list only afterwards, so if the pool raises, the next call resumes.
        while self.to_pin:
            pin(self.to_pin[-1])
            self.to_pin.pop()
            self.count += 1
        while self.to_unpin:
            unpin(self.to_unpin[-1])
            self.to_unpin.pop()
            self.count -= 1

    def finished(self, loads: set[Load], failed: set[Load]) -> set[Load]:
        """Return the loads whose blocks the engine may free, given those that just finished.

        While a pin is missing, no failed load is among them.
        """
        if self.to_pin:
            self.withheld |= loads & failed
            return loads - self.withheld
        loads = loads | self.withheld
        self.withheld = set()
        return loads
