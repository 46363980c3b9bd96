"""The control plane and its heartbeats between real processes that are stopped, killed and started
again.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

import pytest
from integration.control_stage import CALL_BOUND_S, INTERVAL_S, MISSES, Watch
from support import processes
from support.waiting import until

from kvpoll.runtime.control.messages import Command, Goodbye, Missed, Ping, Pong, Reply
from kvpoll.runtime.control.plane import CLOSE_BOUND_S, ControlPlane

PATIENCE_S = 30.0

FAR = """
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
            told = Reply(message.payload.decode(), "prefill", str(plane.dropped["wrong_target"]))
            plane.send(envelope.endpoint, envelope.node, envelope.epoch, told)
        elif isinstance(message, Goodbye):
            plane.close(linger_s=1.0)
            sys.exit(0)
"""


class Far(processes.Process):
    """A rank in a process of its own: it answers pings, and every Command with a Reply."""

    def __init__(self, node: str = "P0", epoch: int = 0, port: int = 0) -> None:
        super().__init__(processes.python("-c", FAR, node, epoch, port), forked=True)
        self.node, self.epoch = node, epoch
        self.endpoint = self.read_line()

    @property
    def port(self) -> int:
        return int(self.endpoint.rpartition(":")[2])


@pytest.fixture
def far() -> Iterator[Callable[..., Far]]:
    made: list[Far] = []

    def make(*arguments: Any) -> Far:
        made.append(Far(*arguments))
        return made[-1]

    yield make
    for each in made:
        each.close()


@pytest.fixture
def near() -> Iterator[ControlPlane]:
    with closing(ControlPlane("D0", 0, queue_messages=200)) as plane:
        yield plane


def hear(plane: ControlPlane, wanted: Callable[[Any], bool]) -> list[Any]:
    """Everything that arrives up to the first message that is wanted."""
    inbox: list[Any] = []
    end = time.monotonic() + PATIENCE_S
    while not any(wanted(message) for _, message in inbox):
        assert time.monotonic() < end, f"never heard; dropped {plane.dropped}, heard {inbox[-3:]}"
        plane.wait(0.1)
        inbox += plane.receive()
    return inbox


def ask(plane: ControlPlane, far: Far, what: str) -> Reply:
    assert plane.send(far.endpoint, far.node, far.epoch, Command("asked", what.encode()))
    inbox = hear(plane, lambda message: isinstance(message, Reply) and message.rid == what)
    reply = inbox[-1][1]
    assert isinstance(reply, Reply)
    return reply


def fill(plane: ControlPlane, far: Far, payload_bytes: int = 50_000) -> float:
    """Send what nobody answers until the queue to this peer is full. How long a send took that
    found it full, in seconds: the shortest, since a busy machine makes some of them long.
    """
    took: list[float] = []
    while len(took) < 100:
        begun = time.monotonic()
        if not plane.send(far.endpoint, far.node, far.epoch, Reply("x" * payload_bytes, "prefill")):
            took.append(time.monotonic() - begun)
    return min(took)


def test_a_stopped_peer_makes_nobody_wait_and_knows_what_it_missed(
    near: ControlPlane, far: Any
) -> None:
    """One hung prefill froze the decode scheduler, and with it the traffic to everybody else."""
    hung, well = far("P0"), far("P1")
    ask(near, hung, "before")
    hung.pause()
    assert fill(near, hung) < CALL_BOUND_S
    assert ask(near, well, "meanwhile").rid == "meanwhile"
    hung.resume()
    until(
        lambda: near.send(hung.endpoint, "P0", 0, Command("asked", b"after")),
        "its queue moves",
        pause=near.wait,
    )
    missed = 0
    # one gap, or more where its queue moved a little while it was filled
    while missed < near.dropped["queue_full"]:
        inbox = hear(near, lambda message: isinstance(message, Missed))
        missed += sum(message.count for _, message in inbox if isinstance(message, Missed))
    assert missed == near.dropped["queue_full"]


def test_a_plane_closes_in_time_whatever_its_peers_do(far: Any) -> None:
    stopped, killed = far("P0"), far("P1")
    plane = ControlPlane("D0", 0, queue_messages=200)
    for peer in (stopped, killed):
        ask(plane, peer, "before")
    stopped.pause()
    killed.kill()
    for peer in (stopped, killed):
        fill(plane, peer)
    begun = time.monotonic()
    plane.close(linger_s=0.5)
    assert time.monotonic() - begun < CLOSE_BOUND_S


def test_a_peer_that_restarts_at_its_address_gets_no_mail_of_its_predecessor(
    near: ControlPlane, far: Any
) -> None:
    first = far("P0", 0)
    ask(near, first, "before")
    first.kill()
    # more than the dead connection can swallow, less than the queue holds
    for number in range(190):
        near.send(first.endpoint, "P0", 0, Command("asked", b"too late %d" % number))
    second = far("P0", 1, first.port)
    assert second.endpoint == first.endpoint
    inbox_before = near.received
    reply = ask(near, second, "again")  # on the channel that the first one left behind
    # no reply to what was meant for the first, only a Missed
    assert near.received - inbox_before in (1, 2)
    # it did get that mail, and knew that it was not its own
    assert 1 <= int(reply.cause or 0) <= 190


def test_a_question_to_any_life_finds_the_new_one(near: ControlPlane, far: Any) -> None:
    first = far("P0", 0)
    ask(near, first, "before")
    first.kill()
    second = far("P0", 4, first.port)
    assert near.send(second.endpoint, "P0", None, Ping(9))
    heard = hear(near, lambda message: isinstance(message, Pong))
    assert [(message, each.epoch) for each, message in heard if isinstance(message, Pong)] == [
        (Pong(9), 4)
    ]


def test_a_peer_that_restarts_elsewhere_is_reached_there(near: ControlPlane, far: Any) -> None:
    first = far("P0", 0)
    ask(near, first, "before")
    first.kill()
    second = far("P0", 1)
    assert second.endpoint != first.endpoint
    near.retire(first.endpoint)
    assert ask(near, second, "again").rid == "again"
    assert list(near._channels) == [second.endpoint]


def test_a_peer_that_starts_late_gets_what_waited_for_it(near: ControlPlane, far: Any) -> None:
    probe = far("P0")
    probe.kill()
    assert near.send(probe.endpoint, "P0", 1, Command("asked", b"early"))
    far("P0", 1, probe.port)
    reply = hear(near, lambda message: isinstance(message, Reply))[-1][1]
    assert reply.rid == "early"


def test_goodbye_ends_a_peer_in_good_order(near: ControlPlane, far: Any) -> None:
    peer = far("P0")
    ask(near, peer, "before")
    near.send(peer.endpoint, "P0", 0, Goodbye("scale-down"))
    assert peer.wait() == 0


# --- heartbeats over the plane --------------------------------------------------------------------


def test_a_stopped_peer_is_suspected_never_replaced_and_restored_when_it_goes_on(
    near: ControlPlane, far: Any
) -> None:
    """Its connection stays open, so it gets more time than a killed one."""
    peer, other = far("P0"), far("P1")
    watch = Watch(near, peer, other, silent=MISSES + 4)
    watch.turn_until(lambda: watch.messages >= 4)
    peer.pause()
    watch.down.add("P0")
    watch.turn_until(lambda: ("suspected", "P0", 0) in watch.said)
    assert watch.peers.find("P0", 0).state.misses >= MISSES + 4
    peer.resume()
    watch.down.clear()
    watch.turn_until(
        lambda: ("restored", "P0") in watch.said[watch.said.index(("suspected", "P0", 0)) :]
    )
    assert not [
        word for word in watch.said if word[0] == "replaced" or word == ("suspected", "P1", 0)
    ]


def test_a_killed_peer_is_replaced_when_its_successor_answers(near: ControlPlane, far: Any) -> None:
    """The closed connection gives it away: the limit for silence is never reached."""
    peer = far("P0", 6)
    watch = Watch(near, peer, silent=10_000)
    watch.turn_until(lambda: watch.messages >= 2)
    peer.kill()
    watch.down.add("P0")
    watch.turn_until(lambda: ("suspected", "P0", 6) in watch.said)
    far("P0", 7, peer.port)
    watch.down.clear()
    watch.turn_until(lambda: watch.said[-1] == ("restored", "P0"))
    assert [word for word in watch.said if word[0] == "replaced"] == [("replaced", "P0", 6)]
    assert watch.said.index(("suspected", "P0", 6)) < watch.said.index(("replaced", "P0", 6))


def test_a_restart_faster_than_the_heartbeat_is_noticed(near: ControlPlane, far: Any) -> None:
    """SGLang's probe of the server saw nothing, and requests died one by one at their deadlines."""
    peer = far("P0", 0)
    watch = Watch(near, peer)
    watch.turn_until(lambda: watch.messages >= 2)
    peer.kill()
    far("P0", 1, peer.port)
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
heard = watch.messages
watch.turn_until(lambda: watch.messages >= heard + 3)
print([word for word in watch.said if word[0] != "restored"], flush=True)  # which one late answer is enough for
plane.close()
"""


def test_who_was_stopped_itself_suspects_nobody(far: Any) -> None:
    """SIGSTOP of the watcher for longer than all misses together: it wakes, and its peers were well
    all the time.
    """
    peer = far("P0")
    command = processes.python("-c", SLEEPER, peer.endpoint)
    with processes.Process(
        command, variables={"PYTHONPATH": os.pathsep.join(sys.path)}, forked=True
    ) as watcher:
        assert watcher.read_line() == "watching"
        watcher.pause()
        time.sleep(INTERVAL_S * (MISSES + 2))  # what is tested is this very pause
        watcher.resume()
        assert watcher.finish().stdout == "[]\n"
