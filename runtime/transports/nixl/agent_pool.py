"""Several LIBFABRIC agents as one ``Agent``, so that a peer can block or break only its own.

``libfabric.py`` says why peers cannot use an agent together. An agent for each peer would be too
expensive, because each opens all NICs and registers all memory. So a peer *borrows* an agent for as
long as it has parts in flight, and peers that are more than the agents take turns, part by part.

The start of an agent takes seconds, so it is never left to a request. The pool has some from the
beginning, and starts another in the background for each that a silent peer holds or has broken.
"""

from __future__ import annotations

import contextlib
import math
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

READY_AGENTS: Final = 2
"""Agents that are kept available, so that one is left when a peer falls silent."""

STALLED_S: Final = 0.5
"""Time without a landed part after which a borrowed agent no longer counts as available."""

SURPLUS_S: Final = 30.0
"""Time without use after which an agent beyond those is destroyed."""

RETRY_S: Final = 5.0
"""Pause after an agent has failed to start, unless a peer has no other."""

WAIT_STEP_S: Final = 0.1
"""Interval at which a waiting peer looks for stalled agents."""

DEPARTED_MAX: Final = 64
"""Departed peers after which an agent is destroyed, which alone frees what it keeps for them."""

SUSPECTS_MAX: Final = 4096
WATCH_PAUSE_S: Final = 0.5


@dataclass(eq=False)
class _Member:
    """An agent that starts transfers. Peers are known by the names of their agents.

    * registered: how many of the pool's regions it has.
    * borrower: the peer that has used it last, and has it to itself while ``parts`` is not 0.
    * active_s: when a part has last landed, or else when it was borrowed or started.
    * is_retired: it takes no more calls, and is to be destroyed.
    """

    agent: FabricAgent
    registered: int = 0
    borrower: str = ""
    parts: int = 0
    active_s: float = field(default_factory=clock.wall_s)
    peers: set[str] = field(default_factory=set)
    departed: set[str] = field(default_factory=set)
    is_retired: bool = False

    def is_available(self, now_s: float) -> bool:
        """Return whether any peer can have it, now or after the parts in flight."""
        is_stalled = self.parts > 0 and now_s > self.active_s + STALLED_S
        return not (self.is_retired or is_stalled or len(self.peers) >= libfabric.PEERS_MAX)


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
        self._changed = threading.Condition()  # It guards the next six, and the members.
        self._members: list[_Member] = []
        self._suspects: dict[str, None] = {}  # The peers that have broken their last agent.
        self._waiting: list[str] = []  # The peers that wait for an agent, in order.
        self._starter: threads.Thread | None = None  # It starts an agent in the background.
        self._failure = ""  # Why the last start has failed.
        self._failed_s = -math.inf
        self._ready_agents = 0  # How many to keep available.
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

    def fill(self, is_sure: bool) -> None:
        """Start the agents for transfers, after ``describe``. Blocks.

        is_sure: it will start transfers. Otherwise one agent must do until the first.
        """
        count = READY_AGENTS if is_sure else 1
        for _ in range(count):
            self._add_member()
        self._ready_agents = count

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

    def is_wanted_by_others(self, body: Descriptor) -> bool:
        if not self._waiting:
            return False
        with self._changed:
            for member in self._members:
                if member.parts and member.borrower == body.agent:
                    others = [peer for peer in self._waiting if peer != body.agent]
                    return any(self._may_serve(member, peer) for peer in others)
        return False

    def start(self, body: Descriptor, part: Part, is_read: bool, is_test: bool = False) -> _Ticket:
        try:
            member = self._borrow(body.agent)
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
            member.active_s = clock.wall_s()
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

    def _borrow(self, peer: str) -> _Member:
        """Wait for an agent, behind the peers that came first. Raises TransportError."""
        began_s = clock.wall_s()
        with self._changed:
            self._ready_agents = READY_AGENTS
            self._waiting.append(peer)
            try:
                while (member := self._next_for(peer)) is None:
                    if self._closed.is_set():
                        raise TransportError("nixl: the agent is closed")
                    if self._failed_s > began_s and not self._usable_by(peer):
                        raise TransportError(self._failure)
                    self._replenish()
                    self._changed.wait(WAIT_STEP_S)
                return self._lend(member, peer)
            finally:
                self._waiting.remove(peer)
                if self._waiting:
                    self._changed.notify_all()

    def _next_for(self, peer: str) -> _Member | None:
        """Return the agent that a waiting peer can have now, if any."""
        ahead = self._waiting[: self._waiting.index(peer)]
        free = []
        for member in self._usable_by(peer):
            if member.parts and member.borrower == peer:
                return member
            if not member.parts and not any(self._may_serve(member, each) for each in ahead):
                free.append(member)
        # The best one needs no new contact. The unused ones are kept for suspects.
        return max(free, key=lambda each: (peer in each.peers, len(each.peers)), default=None)

    def _usable_by(self, peer: str) -> list[_Member]:
        return [member for member in self._members if self._may_serve(member, peer)]

    def _may_serve(self, member: _Member, peer: str) -> bool:
        if member.is_retired:
            return False
        if peer in self._suspects:
            # It would probably break this agent too, whose other peers would have to reconnect.
            if member.peers:
                return member.peers == {peer}
            now_s = clock.wall_s()
            return any(each.is_available(now_s) for each in self._members if each is not member)
        return peer in member.peers or len(member.peers) < libfabric.PEERS_MAX

    def _lend(self, member: _Member, peer: str) -> _Member:
        if not member.parts:
            member.active_s = clock.wall_s()
        member.borrower = peer
        member.parts += 1
        member.peers.add(peer)
        member.departed.discard(peer)
        return member

    # -- starting agents

    def _replenish(self) -> None:
        """Start an agent in the background, if one is missing. The caller holds the lock."""
        if self._closed.is_set() or (self._starter is not None and self._starter.is_alive()):
            return
        now_s = clock.wall_s()
        available = sum(member.is_available(now_s) for member in self._members)
        lacks_spare = available < self._ready_agents and now_s > self._failed_s + RETRY_S
        if lacks_spare or not all(map(self._usable_by, self._waiting)):
            starter = threads.Thread("kvpoll-nixl-start", self._add_member, self._note_failure)
            try:
                starter.start()
            except RuntimeError as error:
                self._note_failure(f"nixl: no agent can start: {one_line(error)}")
            else:
                self._starter = starter

    def _add_member(self) -> None:
        try:
            member = _Member(self._make(False))
            try:
                self._register_rest(member)
                self._describe(member.agent)  # This gives it the regions for its prepared lists.
            except BaseException:
                member.agent.close()
                raise
        except TransportError as error:
            self._note_failure(one_line(error))
            return
        with self._changed:
            self._members.append(member)
            self._changed.notify_all()

    def _note_failure(self, reason: str) -> None:
        with self._changed:
            self._failure = reason
            self._failed_s = clock.wall_s()
            self._changed.notify_all()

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
        """Interrupt the calls that are blocked, and replace the agents that are retired."""
        with self._changed:
            members = self._members.copy()
            for member in members:
                if not member.parts and len(member.departed) >= DEPARTED_MAX:
                    member.is_retired = True
            self._retire_surplus()
            self._replenish()
        for agent in self._agents():
            if agent.is_blocked:
                with contextlib.closing(self._make(True)) as helper:
                    agent.interrupt(helper)
        for member in members:
            if member.is_retired and not member.agent.is_in_call:
                member.agent.close()
                with self._changed:
                    self._members.remove(member)

    def _retire_surplus(self) -> None:
        """Retire an agent that was started for a peer that has answered again."""
        now_s = clock.wall_s()
        available = [member for member in self._members if member.is_available(now_s)]
        if len(available) > READY_AGENTS:
            oldest = min(available, key=lambda member: member.active_s)
            if not oldest.parts and now_s > oldest.active_s + SURPLUS_S:
                oldest.is_retired = True

    def end_watch(self) -> None:
        """End the thread, as soon as there is no call that it may have to interrupt."""
        self._closed.set()
        if self._watch.is_alive():
            self._watch.join(WATCH_PAUSE_S)

    def close(self) -> None:
        with self._changed:
            self._closed.set()
            starter = self._starter
        if starter is not None:
            starter.join()
        for agent in self._agents():
            agent.close()
        self.end_watch()
