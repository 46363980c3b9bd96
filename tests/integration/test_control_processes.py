"""The control plane and its heartbeats, with peers that are paused, killed and restarted."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

import pytest
from integration.control_stage import CALL_BOUND_S, INTERVAL_S, MISSES, Watch, bodies, port_of
from support import processes
from support.waiting import until

from kvpoll.runtime.control.messages import Command, Goodbye, Missed, Ping, Pong, Reply
from kvpoll.runtime.control.plane import CLOSE_BOUND_S, ControlPlane

PATIENCE_S = 30.0

PEER = """
import os, sys
from kvpoll.runtime.control.messages import Command, Goodbye, Reply
from kvpoll.runtime.control.plane import ControlPlane

node, epoch, port = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
plane = ControlPlane(node, epoch, port=port, queue_messages=200)
print(plane.endpoint, flush=True)
parent = os.getppid()
while os.getppid() == parent:
    plane.wait(0.2)
    for envelope, message in plane.receive():
        if isinstance(message, Command):
            reply = Reply(message.payload.decode(), "prefill", str(plane.dropped["wrong_target"]))
            plane.send(envelope.endpoint, envelope.node, envelope.epoch, reply)
        elif isinstance(message, Goodbye):
            plane.close(linger_s=1.0)
            sys.exit(0)
"""


class Peer(processes.Process):
    """A rank in a process of its own: it answers pings, and every Command with a Reply."""

    def __init__(self, node: str = "P0", epoch: int = 0, port: int = 0) -> None:
        super().__init__(processes.python("-c", PEER, node, epoch, port), forked=True)
        self.node = node
        self.epoch = epoch
        self.endpoint = self.read_line()

    @property
    def port(self) -> int:
        return port_of(self.endpoint)


@pytest.fixture
def start_peer() -> Iterator[Callable[..., Peer]]:
    made: list[Peer] = []

    def make(*arguments: Any) -> Peer:
        made.append(Peer(*arguments))
        return made[-1]

    yield make
    for each in made:
        each.close()


@pytest.fixture
def plane() -> Iterator[ControlPlane]:
    with closing(ControlPlane("D0", 0, queue_messages=200)) as plane:
        yield plane


def receive_until(plane: ControlPlane, is_wanted: Callable[[Any], bool]) -> list[Any]:
    """Return everything that arrives up to the first wanted message."""
    inbox: list[Any] = []
    end = time.monotonic() + PATIENCE_S
    while not any(map(is_wanted, bodies(inbox))):
        assert time.monotonic() < end, f"dropped {plane.dropped}, last received {inbox[-3:]}"
        plane.wait(0.1)
        inbox += plane.receive()
    return inbox


def ask(plane: ControlPlane, peer: Peer, what: str) -> Reply:
    """Send a command and return its reply, whose cause counts the peer's misaddressed messages."""
    assert plane.send(peer.endpoint, peer.node, peer.epoch, Command("asked", what.encode()))
    inbox = receive_until(plane, lambda message: isinstance(message, Reply) and message.rid == what)
    reply = bodies(inbox)[-1]
    assert isinstance(reply, Reply)
    return reply


def fill_queue(plane: ControlPlane, peer: Peer) -> float:
    """Fill the queue to a peer, and return the seconds that a send to the full queue takes.

    That is the shortest of 100 sends, since a busy machine makes some of them long.
    """
    needs_no_answer = Reply("x" * 50_000, "prefill")
    took_s: list[float] = []
    while len(took_s) < 100:
        begun = time.monotonic()
        if not plane.send(peer.endpoint, peer.node, peer.epoch, needs_no_answer):
            took_s.append(time.monotonic() - begun)
    return min(took_s)


def test_a_paused_peer_blocks_no_send_and_later_reports_what_it_missed(
    plane: ControlPlane, start_peer: Any
) -> None:
    """One hung prefill froze the decode scheduler, and with it the traffic to all other peers."""
    hung = start_peer("P0")
    healthy = start_peer("P1")
    ask(plane, hung, "before")

    hung.pause()
    assert fill_queue(plane, hung) < CALL_BOUND_S
    assert ask(plane, healthy, "meanwhile").rid == "meanwhile"

    hung.resume()
    until(
        lambda: plane.send(hung.endpoint, "P0", 0, Command("asked", b"after")),
        "its queue moves",
        pause=plane.wait,
    )
    missed = 0
    # There are several gaps if the queue moved a little while it was being filled.
    while missed < plane.dropped["queue_full"]:
        inbox = receive_until(plane, lambda message: isinstance(message, Missed))
        missed += sum(message.count for message in bodies(inbox) if isinstance(message, Missed))
    assert missed == plane.dropped["queue_full"]


def test_a_plane_closes_in_time_whatever_its_peers_do(start_peer: Any) -> None:
    stopped = start_peer("P0")
    killed = start_peer("P1")
    plane = ControlPlane("D0", 0, queue_messages=200)
    for peer in (stopped, killed):
        ask(plane, peer, "before")
    stopped.pause()
    killed.kill()
    for peer in (stopped, killed):
        fill_queue(plane, peer)
    begun = time.monotonic()
    plane.close(linger_s=0.5)
    assert time.monotonic() - begun < CLOSE_BOUND_S


def test_a_peer_that_restarts_at_its_address_drops_the_messages_for_its_predecessor(
    plane: ControlPlane, start_peer: Any
) -> None:
    first = start_peer("P0", 0)
    ask(plane, first, "before")
    first.kill()
    # more than the dead connection can swallow, less than the queue holds
    for number in range(190):
        plane.send(first.endpoint, "P0", 0, Command("asked", b"too late %d" % number))
    second = start_peer("P0", 1, first.port)
    assert second.endpoint == first.endpoint
    received_before = plane.received
    reply = ask(plane, second, "again")  # This uses the channel to the first process.
    assert plane.received - received_before in (1, 2), "only that reply, and perhaps a Missed"
    dropped_as_misaddressed = int(reply.cause or 0)
    assert 1 <= dropped_as_misaddressed <= 190


def test_a_ping_without_an_epoch_reaches_the_restarted_peer(
    plane: ControlPlane, start_peer: Any
) -> None:
    first = start_peer("P0", 0)
    ask(plane, first, "before")
    first.kill()
    second = start_peer("P0", 4, first.port)
    assert plane.send(second.endpoint, "P0", None, Ping(9))
    inbox = receive_until(plane, lambda message: isinstance(message, Pong))
    [(envelope, pong)] = [(each, message) for each, message in inbox if isinstance(message, Pong)]
    assert pong == Pong(9)
    assert envelope.epoch == 4


def test_a_peer_that_restarts_elsewhere_is_reached_there(
    plane: ControlPlane, start_peer: Any
) -> None:
    first = start_peer("P0", 0)
    ask(plane, first, "before")
    first.kill()
    second = start_peer("P0", 1)
    assert second.endpoint != first.endpoint
    plane.retire(first.endpoint)
    assert ask(plane, second, "again").rid == "again"
    assert list(plane._channels) == [second.endpoint]


def test_a_peer_that_starts_late_gets_what_waited_for_it(
    plane: ControlPlane, start_peer: Any
) -> None:
    probe = start_peer("P0")
    probe.kill()
    assert plane.send(probe.endpoint, "P0", 1, Command("asked", b"early"))
    start_peer("P0", 1, probe.port)
    inbox = receive_until(plane, lambda message: isinstance(message, Reply))
    assert bodies(inbox)[-1].rid == "early"


def test_a_peer_exits_cleanly_after_a_goodbye(plane: ControlPlane, start_peer: Any) -> None:
    peer = start_peer("P0")
    ask(plane, peer, "before")
    plane.send(peer.endpoint, "P0", 0, Goodbye("scale-down"))
    assert peer.wait() == 0


# --- heartbeats over the plane --------------------------------------------------------------------


def replacements(watch: Watch) -> list[Any]:
    return [conclusion for conclusion in watch.said if conclusion[0] == "replaced"]


def test_a_paused_peer_is_suspected_and_then_restored_but_never_replaced(
    plane: ControlPlane, start_peer: Any
) -> None:
    """Its connection stays open, so it gets more time than a killed one."""
    peer = start_peer("P0")
    other = start_peer("P1")
    watch = Watch(plane, peer, other, silent=MISSES + 4)
    watch.turn_until(lambda: watch.messages >= 4)
    peer.pause()
    watch.down.add("P0")
    watch.turn_until(lambda: ("suspected", "P0", 0) in watch.said)
    assert watch.peers.find("P0", 0).state.misses >= MISSES + 4
    suspected_at = watch.said.index(("suspected", "P0", 0))

    peer.resume()
    watch.down.clear()
    watch.turn_until(lambda: ("restored", "P0") in watch.said[suspected_at:])
    assert replacements(watch) == []
    assert ("suspected", "P1", 0) not in watch.said


def test_a_killed_peer_is_replaced_when_its_successor_answers(
    plane: ControlPlane, start_peer: Any
) -> None:
    """It is suspected for its closed connection, long before the limit for silence."""
    peer = start_peer("P0", 6)
    watch = Watch(plane, peer, silent=10_000)
    watch.turn_until(lambda: watch.messages >= 2)
    peer.kill()
    watch.down.add("P0")
    watch.turn_until(lambda: ("suspected", "P0", 6) in watch.said)
    start_peer("P0", 7, peer.port)
    watch.down.clear()
    watch.turn_until(lambda: watch.said[-1] == ("restored", "P0"))
    assert replacements(watch) == [("replaced", "P0", 6)]
    assert watch.said.index(("suspected", "P0", 6)) < watch.said.index(("replaced", "P0", 6))


def test_a_restart_faster_than_the_heartbeat_is_noticed(
    plane: ControlPlane, start_peer: Any
) -> None:
    """SGLang's probe of the server saw nothing, and requests died one by one at their deadlines."""
    peer = start_peer("P0", 0)
    watch = Watch(plane, peer)
    watch.turn_until(lambda: watch.messages >= 2)
    peer.kill()
    start_peer("P0", 1, peer.port)
    watch.turn_until(lambda: ("replaced", "P0", 0) in watch.said)
    assert watch.peers.find("P0", 1).state == ("Alive", 1, 0)


SLEEPER = """
import sys, time
from integration.control_stage import Watch
from kvpoll.runtime.control.plane import ControlPlane

class Peer:
    node, endpoint, epoch = "P0", sys.argv[1], 0

plane = ControlPlane("D0", 0)
watch = Watch(plane, Peer)
watch.turn_until(lambda: watch.messages >= 3)
gaps = watch.beats.gaps
print("watching", flush=True)
watch.turn_until(lambda: watch.beats.gaps > gaps)
received = watch.messages
watch.turn_until(lambda: watch.messages >= received + 3)
# One late answer is enough for "restored", so that is left out.
print([each for each in watch.said if each[0] != "restored"], flush=True)
plane.close()
"""


def test_a_watcher_that_was_itself_paused_suspects_no_peer(start_peer: Any) -> None:
    """The pause is longer than all allowed misses together, but the peer is healthy throughout."""
    peer = start_peer("P0")
    command = processes.python("-c", SLEEPER, peer.endpoint)
    with processes.Process(
        command, variables={"PYTHONPATH": os.pathsep.join(sys.path)}, forked=True
    ) as watcher:
        assert watcher.read_line() == "watching"
        watcher.pause()
        time.sleep(INTERVAL_S * (MISSES + 2))  # The length of this pause is the test's input.
        watcher.resume()
        assert watcher.finish().stdout == "[]\n"
