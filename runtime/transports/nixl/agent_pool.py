"""Several LIBFABRIC agents as one ``Agent``, so that a peer can block or break only its own.

``libfabric.py`` says why peers cannot use an agent together. An agent for each peer would be too
expensive, because each opens all NICs and registers all memory. So a peer *borrows* an agent for as
long as it has parts in flight, and another one is started only if a peer has to wait.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from kvpoll.runtime.system import clock, threads
from kvpoll.runtime.transports.interface import Region, TransportError, one_line
from kvpoll.runtime.transports.nixl import libfabric
from kvpoll.runtime.transports.nixl.agent import Descriptor
from kvpoll.runtime.transports.nixl.libfabric import SINK, FabricAgent
from kvpoll.runtime.transports.plans.parts import Part
from kvpoll.runtime.transports.writing.writer_thread import Broken, Refused
from kvpoll.spec.bounded import put_newest

PATIENCE_S: Final = 0.1
"""Wait after which a peer starts another agent.

It doubles with each agent that is moving bytes, since more of them do not speed up a full link.
"""

MOVING_S: Final = 1.0
"""An agent counts as moving bytes for this long after a part has landed."""

DEPARTED_MAX: Final = 64
"""Departed peers after which an agent is destroyed, which alone frees what it keeps for them."""

SUSPECTS_MAX: Final = 4096
WATCH_PAUSE_S: Final = 0.5


@dataclass(eq=False)
class _Member:
    """An agent that starts transfers. Peers are known by the names of their agents.

    * registered: how many of the pool's regions it has.
    * borrower: the peer that has used it last, and has it to itself while ``parts`` is not 0.
    * is_retired: it takes no more calls, and is to be destroyed.
    """

    agent: FabricAgent
    registered: int = 0
    borrower: str = ""
    parts: int = 0
    landed_s: float = -MOVING_S
    peers: set[str] = field(default_factory=set)
    departed: set[str] = field(default_factory=set)
    is_retired: bool = False


@dataclass(eq=False)
class _Ticket:
    """A part in flight. needs_read: it is a write, whose arrival only a later read proves."""

    member: _Member
    body: Descriptor
    transfer: Any
    needs_read: bool


class AgentPool:
    """See ``agents.agent.Agent``. Peers reach this process through an agent that is never lent.

    * make: starts an agent, with or without a progress thread. Raises TransportError.
    * has_thread: whether the agent that peers reach has one.
    """

    def __init__(self, make: Callable[[bool], FabricAgent], has_thread: bool) -> None:
        self._make = make
        self._target = make(has_thread)
        self._regions: list[Region] = []
        self._describe: Callable[[FabricAgent], Descriptor]
        self._changed = threading.Condition()  # It guards the next three, and the members.
        self._members: list[_Member] = []
        self._suspects: dict[str, None] = {}  # The peers that have broken their last agent.
        self._is_growing = False
        self._closed = threading.Event()
        self._watch = threads.Thread(
            "kvpoll-nixl-watch", lambda: threads.repeat(self._check_agents, self._pause)
        )

    def register(self, regions: Sequence[Region]) -> None:
        """Register memory. Peers need only that of the first call, and not the staging buffers."""
        if not self._regions:
            regions = [*regions, SINK]
            self._target.register(regions)
        self._regions.extend(regions)

    def describe(self, regions: Sequence[Region], **common: Any) -> Descriptor:
        self._describe = lambda agent: agent.describe(regions, **common)
        # Started earlier, the thread would keep a pool alive whose registration has failed.
        self._watch.start()
        return self._describe(self._target)

    def progress(self) -> None:
        self._target.progress()

    def is_full(self) -> bool:
        self._target.progress()
        return self._target.contacted_by >= libfabric.PEERS_MAX

    def keep_mapped(self, body: Descriptor) -> None:
        """No-op: the backend maps no memory."""

    # -- transfers

    def connection(self, body: Descriptor) -> int:
        """Return 0: the backend reconnects by itself."""
        return 0

    def start(self, body: Descriptor, part: Part, is_read: bool, is_test: bool = False) -> _Ticket:
        try:
            member = self._borrow(body.agent) or self._grow(body.agent)
            with self._calling(member):
                self._register_rest(member)
                transfer = member.agent.start(body, part, is_read)
        except TransportError as error:
            raise Refused(one_line(error)) from None
        return _Ticket(member, body, transfer, needs_read=not is_read and body.scratch != 0)

    def landed(self, ticket: _Ticket) -> bool:
        member = ticket.member
        if member.is_retired:
            raise Broken("nixl: the connection was dropped after another failure")
        with self._calling(member):
            if not member.agent.landed(ticket.transfer):
                return False
            if ticket.needs_read:
                self._read_after_write(ticket)
                return False
        with self._changed:
            member.parts -= 1
            member.landed_s = clock.wall_s()
            self._suspects.pop(member.borrower, None)
            self._changed.notify_all()
        return True

    def _read_after_write(self, ticket: _Ticket) -> None:
        part = Part.single(
            own=(SINK.address, False), theirs=(ticket.body.scratch, False), nbytes=SINK.nbytes
        )
        try:
            ticket.transfer = ticket.member.agent.start(ticket.body, part, is_read=True)
        except Refused as error:  # The write's bytes may still arrive.
            raise Broken(str(error)) from None
        ticket.needs_read = False

    def disconnect(self, body: Descriptor) -> None:
        """Retire the agent in which a peer has parts. Other agents keep their connections to it."""
        with self._changed:
            for member in self._members:
                if body.agent in member.peers:
                    member.departed.add(body.agent)
                if member.parts and member.borrower == body.agent:
                    self._retire_broken(member)

    @contextlib.contextmanager
    def _calling(self, member: _Member) -> Iterator[None]:
        """Retire an agent if a call fails, because more errors may wait for its next borrower."""
        try:
            yield
        except Exception as error:
            with self._changed:
                self._retire_broken(member)
            if member.agent.was_interrupted:
                error.args = (f"nixl: no answer within {libfabric.BLOCKED_S:g} s",)
            raise

    def _retire_broken(self, member: _Member) -> None:
        member.is_retired = True
        put_newest(self._suspects, member.borrower, None, SUSPECTS_MAX)
        self._changed.notify_all()

    # -- lending

    def _borrow(self, peer: str) -> _Member | None:
        """Wait for an agent. Returns None if the caller is to start one."""
        began_s = clock.wall_s()
        with self._changed:
            while True:
                usable = [each for each in self._members if self._may_serve(each, peer)]
                ready = [each for each in usable if not each.parts or each.borrower == peer]
                if ready:
                    # The best is the one that it has now, and then one that needs no new contact.
                    best = max(ready, key=lambda each: (each.parts, peer in each.peers))
                    return self._lend(best, peer)
                now_s = clock.wall_s()
                moving = sum(now_s < each.landed_s + MOVING_S for each in usable)
                has_waited = now_s >= began_s + PATIENCE_S * 2**moving
                if (has_waited or not usable) and not self._is_growing:
                    self._is_growing = True
                    return None
                self._changed.wait(PATIENCE_S)

    def _may_serve(self, member: _Member, peer: str) -> bool:
        if member.is_retired:
            return False
        if peer in self._suspects:
            # It would probably break this agent too, whose other peers would have to reconnect.
            return member.peers == {peer}
        return peer in member.peers or len(member.peers) < libfabric.PEERS_MAX

    def _lend(self, member: _Member, peer: str) -> _Member:
        member.borrower = peer
        member.parts += 1
        member.peers.add(peer)
        member.departed.discard(peer)
        return member

    def _grow(self, peer: str) -> _Member:
        """Start an agent, and lend it to a peer. Raises TransportError."""
        try:
            member = _Member(self._make(False))
            try:
                self._register_rest(member)
                self._describe(member.agent)  # This gives it the regions for its prepared lists.
            except BaseException:
                member.agent.close()
                raise
            with self._changed:
                self._members.append(member)
                return self._lend(member, peer)
        finally:
            self._is_growing = False

    def _register_rest(self, member: _Member) -> None:
        if missing := self._regions[member.registered :]:
            member.agent.register(missing)
            member.registered += len(missing)

    # -- the watch's thread

    def _agents(self) -> list[FabricAgent]:
        return [self._target, *(member.agent for member in self._members.copy())]

    def _pause(self) -> bool:
        """Wait for the next check. Returns False if none is needed any more."""
        if not self._closed.wait(WATCH_PAUSE_S):
            return True
        has_calls = any(agent.is_in_call for agent in self._agents())
        if has_calls:
            time.sleep(WATCH_PAUSE_S)
        return has_calls

    def _check_agents(self) -> None:
        """Interrupt the calls that are blocked, and destroy the agents that are retired."""
        with self._changed:
            members = self._members.copy()
            for member in members:
                if not member.parts and len(member.departed) >= DEPARTED_MAX:
                    member.is_retired = True
        for agent in self._agents():
            if agent.is_blocked:
                with contextlib.closing(self._make(True)) as helper:
                    agent.interrupt(helper)
        for member in members:
            if member.is_retired and not member.agent.is_in_call:
                member.agent.close()
                with self._changed:
                    self._members.remove(member)

    def end_watch(self) -> None:
        """End the thread, as soon as there is no call that it may have to interrupt."""
        self._closed.set()
        if self._watch.is_alive():
            self._watch.join(WATCH_PAUSE_S)

    def close(self) -> None:
        for agent in self._agents():
            agent.close()
        self.end_watch()
