"""The outside of a rank and its loop, without sockets: what one listener, handler or timer raises
concerns no other.
"""

from __future__ import annotations

import errno
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
from support.endpoint_stage import LAYOUT
from support.memory_transport import Fabric, MemoryTransport

from kvpoll.harness.cluster.launcher import Launcher
from kvpoll.runtime.control import messages as wire
from kvpoll.runtime.control.messages import Envelope
from kvpoll.runtime.hosting.host import Host
from kvpoll.runtime.hosting.loop import Loop
from kvpoll.runtime.hosting.memory import RankMemory
from kvpoll.runtime.hosting.writes import Reach
from kvpoll.runtime.observability.trace_file import TraceFile
from kvpoll.runtime.transports.interface import Progress
from kvpoll.spec.protocol import load
from kvpoll.spec.trace import Marked
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.prefill.chunks import Chunks
from kvpoll.statemachine.ranks import messages
from kvpoll.statemachine.ranks.host import Listing
from kvpoll.statemachine.ranks.messages import Destination
from kvpoll.statemachine.ranks.peers import PeerTable

PROTOCOL = load()
PROFILE = PROTOCOL.profile("reference").with_values({"heartbeat_interval_s": 0.2})

MEMORY = RankMemory(LAYOUT, MemoryTransport, {"fabric": Fabric()})


class Wire:
    """A control plane of nobody: what is in ``inbox`` arrives, what is sent is kept."""

    node, epoch = "D0", 1
    role = "receiver"

    def __init__(self) -> None:
        self.inbox: list[tuple[Envelope, Any]] = []
        self.sent: list[tuple[str, Any]] = []

    def receive(self) -> list[tuple[Envelope, Any]]:
        inbox, self.inbox = self.inbox, []
        return inbox

    def send(
        self, endpoint: str, node: str, epoch: int | None, message: Any, may_wait: bool = False
    ) -> bool:
        self.sent.append((node, message))
        return True

    def hear(self, node: str, *messages: Any, epoch: int = 1) -> None:
        """These messages arrive from a node."""
        envelope = Envelope(
            node, epoch, f"tcp://127.0.0.1:{1000 + sum(node.encode())}", 1, self.node
        )
        self.inbox += [(envelope, message) for message in messages]

    def retire(self, endpoint: str) -> None:
        self.sent.append((endpoint, "retired"))

    def is_refused(self, endpoint: str) -> bool:
        return True

    def is_rejected(self, endpoint: str) -> bool:
        return False

    def drop(self, reason: str, what: str) -> None: ...
    def flush(self) -> None: ...
    def wake(self) -> None: ...


class Rank:
    """Notes what it is told; an acknowledgement of room 13 is more than it can bear."""

    MESSAGES = (messages.Abort, messages.AbortAck)

    node, epoch = "D0", 1
    role = "receiver"

    def __init__(self, host: Host) -> None:
        self.host = host
        self.peers = PeerTable(self)
        self.told: list[Any] = []
        self.busy_with: set[str] = set()
        self.entries: dict[Any, Any] = {}

    def concerns(self, node: str, epoch: int) -> bool:
        return node in self.busy_with

    def receive(self, message: messages.Message) -> None:
        if message.addressed.room == 13:
            raise LookupError("room 13")
        if isinstance(message, messages.Goodbye):
            self.peers.ended(message.node, message.sender_epoch)
        elif isinstance(message, messages.AbortAck):
            self.told.append(message.addressed.room)

    def missed(self, peer: Any, is_refused: bool) -> None:
        self.peers.missed(peer, is_refused)

    def suspect(self, name: str, epoch: int) -> None:
        self.told.append(f"{name} is suspected")

    def declare_dead(self, name: str, epoch: int) -> None: ...
    def rerouted(self, name: str) -> None: ...

    def restored(self, name: str) -> None:
        self.told.append(f"{name} is back")


@pytest.fixture
def host() -> Any:
    plane: Any = Wire()
    made = Host(
        PROTOCOL,
        PROFILE,
        plane,
        Loop(plane),
        SimpleNamespace(page_tokens=4, chunk_tokens=0),
        {},
        MEMORY,
        Rank,
    )
    made.start()
    yield made
    made.close()


def turn(host: Any, forward_s: float = 0.0) -> None:
    """One turn of the loop, so much later."""
    host.loop.origin -= forward_s
    host.loop.turn(host.receive, wait_s=0)


def pinged(host: Any) -> list[str]:
    """The peers that get a heartbeat during the next three intervals."""
    before = len(host.plane.sent)
    for _ in range(4):
        turn(host, 0.15)
    return sorted(
        {node for node, message in host.plane.sent[before:] if isinstance(message, wire.Ping)}
    )


def test_a_message_that_raises_leaves_the_rest_of_the_inbox(host: Any) -> None:
    host.plane.hear("P0", *(wire.AbortAck(Incarnation(room, 0, 1), 0) for room in (12, 13, 14)))
    turn(host)
    assert host.rank.told == [12, 14]
    assert dict(host.loop.failed) == {"LookupError: room 13": 1}


def test_a_listener_that_raises_is_counted_and_the_others_hear_the_event(
    host: Any, caplog: Any
) -> None:
    heard: list[Any] = []

    def full(event: Any) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    host.stream.subscribe(Marked, full)
    host.stream.subscribe(Marked, heard.append)
    for number in range(100):
        host.emit(Marked(0.0, "D0", f"mark {number}"))
    assert len(heard) == 100
    assert host.loop.failed.total() == 100
    assert len(caplog.records) == 1, "one line a kind, and not one an event"


def meet(host: Any, name: str, own_name: str | None = None, answers: bool = True) -> Any:
    """Let the host watch a listed prefill rank."""
    listing = Listing(1, "tcp://127.0.0.1:1", own_name, features=wire.FEATURES)
    peer = host.rank.peers.meet(name, listing)
    if answers:
        host.take(Envelope(peer.own_name, 1, peer.address, 1, "D0", 1), wire.Pong(0))
    return peer


def metadata(room: int, pages: tuple[int, ...]) -> messages.Metadata:
    own = Incarnation(room, 0, 1)
    return messages.Metadata(own, Destination("D0", own, 0, pages, row=None, publication=1))


def sent_about_rooms(host: Any) -> list[tuple[str, int]]:
    return [
        (type(each).__name__, each.incarnation.room)
        for _, each in host.plane.sent
        if hasattr(each, "incarnation")
    ]


def test_the_first_metadata_opens_the_pages_and_the_aux_row_whichever_rank_gets_it(
    host: Any,
) -> None:
    allowed: dict[Incarnation, Any] = {}
    host._codec._checks_writes = True
    host.transport.accept = allowed.__setitem__
    own, page = Incarnation(1, 0, 1), LAYOUT.page_bytes
    host.rank.entries[own.pair] = SimpleNamespace(incarnation=own, row=1)
    meet(host, "P0/tp1")
    host.send("D0", "P0/tp1", metadata(1, pages=(2, 3)))
    assert allowed[own](
        np.array([2 * page, LAYOUT.row_offset(1)]), np.array([2 * page, LAYOUT.row_bytes])
    )


def test_only_pages_wait_for_a_first_answer_and_only_while_their_request_lives(host: Any) -> None:
    meet(host, "P0", answers=False)
    host.send("D0", "P0", metadata(1, pages=()))
    host.send("D0", "P0", metadata(2, pages=(2,)))
    host.send("D0", "P0", metadata(3, pages=(3,)))
    assert sent_about_rooms(host) == [("Metadata", 1)]
    own = Incarnation(2, 0, 1)
    host.send("D0", "P0", messages.Abort(own, 0, "D0", own, cause=None))
    meet(host, "P0")
    assert sent_about_rooms(host) == [("Metadata", 1), ("Metadata", 3), ("Abort", 2)]


@pytest.fixture
def left(host: Any) -> list[str]:
    """The names with which the transport is told to let a peer go."""
    names: list[str] = []
    host.transport.let_go = names.append
    host.writes.can = replace(host.writes.can, disconnect=None)
    return names


def test_a_peer_is_let_go_by_its_own_name_once_it_is_gone_under_all_names(
    host: Any, left: list[str]
) -> None:
    meet(host, "one", own_name="P0")
    meet(host, "other", own_name="P0")
    host.rank.peers.forget_engine("one")
    assert left == []
    host.rank.peers.forget_engine("other")
    assert left == ["P0"]


def test_a_name_that_has_never_answered_does_not_keep_a_peer(host: Any, left: list[str]) -> None:
    meet(host, "one", own_name="P0")
    meet(host, "listed late", own_name="P0", answers=False)
    host.rank.peers.forget_engine("one")
    assert left == ["P0"]


def test_failure_detection_goes_on_after_a_tick_that_raised(host: Any) -> None:
    host.rank.peers.meet("P0", Listing(1))
    turn(host)

    def broken(name: str, epoch: int) -> None:
        raise LookupError("once")

    host.rank.suspect = broken
    for _ in range(12):
        turn(host, 0.15)
    assert host.loop.failed["LookupError: once"] == 1
    del host.rank.suspect
    host.rank.peers.meet("P1", Listing(1))
    for _ in range(12):
        turn(host, 0.15)
    assert "P1 is suspected" in host.rank.told


def test_a_silent_peer_is_forgotten_once_no_room_waits_for_it(host: Any) -> None:
    """Every decode process has a name of its own: what was kept of the crashed ones was never given
    back, nor that of 100,000 names that told of a room and asked nothing.
    """
    host.rank.busy_with = {"busy"}
    own = Incarnation(1, 0, 1)
    for node in ("busy", "idle"):
        host.plane.hear(node, wire.Abort(own, 0, own))
    host.plane.hear("passer-by", wire.Ping(1), wire.Status(own, 0, "Failed"))
    for _ in range(12):
        turn(host, 0.15)
    assert host.rank.told == ["busy is suspected", "idle is suspected"]
    assert list(host.rank.peers.watched) == pinged(host) == ["busy"]
    assert ("tcp://127.0.0.1:1414", "retired") in host.plane.sent
    host.plane.hear("busy", wire.Goodbye())
    turn(host)
    assert not host.rank.peers.watched and not pinged(host)


def test_a_goodbye_is_addressed_to_one_instance_of_its_peer(host: Any) -> None:
    """A successor at the same address would free pages that this rank still writes to."""
    own = Incarnation(1, 0, 1)
    host.plane.hear("peer", wire.Abort(own, 0, own), epoch=7)
    turn(host)
    sent = []
    host.plane.send = lambda _, node, epoch, message, *more: sent.append((node, epoch, message))
    host.send("D0", "peer", messages.Goodbye(Incarnation(0, 0, 7), "D0", 1))
    assert sent == [("peer", 7, wire.Goodbye("closed"))]


def test_what_was_dropped_for_want_of_a_channel_is_said_again_when_there_is_one(host: Any) -> None:
    """No gap told of it: decode had its bytes, and waited for their Success until its deadline."""
    own, sent = Incarnation(1, 0, 1), []
    for has_channel, told in ((False, []), (True, ["P0 is back"])):
        host.plane.send = lambda *what, is_sent=has_channel: sent.append(what[3]) or is_sent
        for _ in range(6):
            host.plane.hear("P0", wire.Abort(own, 0, own))
            turn(host, 0.15)
            host.send("D0", "P0", messages.AbortAck(own, 0, "P0", 1))
        assert host.rank.told == told
    assert sent.count(wire.Missed(1)) == 1, (
        "decode has to ask again for the outcome of a room that is cleared"
    )


def test_a_write_that_never_drains_is_over_with_its_owner_also_where_that_has_a_successor(
    host: Any,
) -> None:
    """Only the present life of a silent peer was looked after: source pages were kept for good
    after a quick restart.
    """
    own, stuck = Incarnation(1, 0, 1), Progress("failed", False, "broken off")
    writer = SimpleNamespace(write_ended=lambda own, outcome: host.rank.told.append(outcome))
    host.rank.declare_dead = partial(
        Chunks.settle_if_ended, SimpleNamespace(rank=host.rank, _writes=1)
    )
    host.plane.hear("D", wire.Abort(own, 0, own))
    host.writes.use(Mock(poll=lambda handle: stuck))
    host.writes.post(
        writer,
        own,
        Destination("D", own, 0, (1,), None, memory=Reach(b"", LAYOUT.to_bytes(), "D", 1)),
        0,
        0,
        (1,),
        True,
    )
    host.plane.hear("D", wire.Abort(own, 0, own), epoch=2)
    turn(host, 0.15)
    assert host.rank.told == ["failed"]
    host.confirm_exit = lambda peer, fence: peer.epoch == 1
    for _ in range(4):
        turn(host, 0.15)
    assert host.rank.told[:2] == ["failed", "settled"]


def test_a_trace_ends_where_the_disk_is_full(tmp_path: Path) -> None:
    """It raises once, and keeps no file; a line that was cut short is the last one, as after
    SIGKILL.
    """
    trace = TraceFile(tmp_path / "trace", {})
    trace._file.close()
    room = 70

    class Disk:
        name = "disk"
        content = b""
        closed = False

        def close(self) -> None:
            self.closed = True

        def write(self, data: bytes) -> int:
            placed = data[: room - len(self.content)]
            self.content += placed
            return len(placed)

    disk: Any = Disk()
    trace._file = disk
    trace(Marked(0.0, "D0", "one"))
    whole = disk.content
    with pytest.raises(OSError, match="the trace ends here"):
        trace(Marked(0.0, "D0", "two"))
    room = 1000
    trace(Marked(0.0, "D0", "three"))
    assert disk.content.startswith(whole) and b"three" not in disk.content and disk.closed


def test_what_was_due_before_the_end_happens_however_late_the_process_is(host: Any) -> None:
    """A load lost two thirds of its requests: its process had waited for a core, and found the time
    to be over.
    """
    done: list[str] = []
    cluster: Any = SimpleNamespace(loop=host.loop, receive=host.receive)
    host.loop.after(0.0, lambda: setattr(host.loop, "origin", host.loop.origin - 100))
    host.loop.after(5.0, done.append, "due")
    host.loop.after(500.0, done.append, "too early")
    Launcher.run_until(cluster, host.loop.now + 10)
    assert done == ["due"]


def test_what_the_engine_asked_before_a_message_came_is_done_before_it_is_heard(host: Any) -> None:
    """Decode published for a room that came back, and was told how its former use had ended on
    prefill.
    """
    host.plane.hear("P0", wire.AbortAck(Incarnation(12, 0, 1), 0))
    host.loop.post(host.rank.told.append, "asked")
    turn(host)
    assert host.rank.told == ["asked", 12]
