"""One rank whose test plays the engine, the peers and the bootstrap server, for orders that are
rare in a simulation.

Nothing is delivered or answered unless the test does it. The default room is 7, with the pages 1
and 2.
"""

from types import SimpleNamespace
from typing import Any, NamedTuple

from kvpoll.spec.protocol import load
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.decode.receiver import Receiver
from kvpoll.statemachine.mapping import Sizes
from kvpoll.statemachine.prefill.sender import Sender
from kvpoll.statemachine.ranks.client import RankConfig
from kvpoll.statemachine.ranks.host import Listing, Path, Plan
from kvpoll.statemachine.ranks.messages import (
    Abort,
    AbortAck,
    Destination,
    KeepAlive,
    Metadata,
    Status,
    trace_name,
)
from kvpoll.statemachine.ranks.timers import Timers
from kvpoll.statemachine.roles import Machines
from support.part_models import Clock

OWN = Incarnation(7, 0, 0)
PAGES = (1, 2)
ONE_RANK = Sizes()


def profile_with(*defects, **values):
    return load().changed(load().profile("+".join(["reference", *defects])), (), values)


class HttpCall(NamedTuple):
    route: str
    detail: Any
    repeat: int
    reply: Any


class LoneRank(Clock):
    """The host and the client of a rank. http: its unanswered calls. exited: the (name, epoch) of
    dead peers.
    """

    later, wait = Clock.after, Clock.advance

    def __init__(self, kind, node, profile=None, heeds=None, **config):
        super().__init__()
        self.profile = profile or profile_with()
        self.machines, self.stream = (
            Machines(load(), self.profile, heeds),
            SimpleNamespace(recording=False),
        )
        self.sent, self.http, self.events, self.marks, self.freed, self.unwatched = (
            [],
            [],
            [],
            [],
            [],
            [],
        )
        self.reasons, self.exited = {}, set()
        self.rank = kind(self, self, RankConfig(node, node, 0, ONE_RANK, 64, 4)._replace(**config))

    # -- for the test

    def state(self, room=7):
        """A room's poll, followed by its failure cause if it has one."""
        known = self.rank.rooms.get(room)
        return " ".join(filter(None, (known.local.poll, known.local.cause))) if known else "Absent"

    def take_sent(self):
        """The messages since the last call, each as its recipient, name and cause."""
        sent, self.sent = self.sent, []
        return [
            f"{to} {trace_name(each)} {getattr(each, 'cause', None) or ''}".strip()
            for to, each in sent
        ]

    def answer(self, status=200, body=None):
        """Answer the oldest HTTP call."""
        self.http.pop(0).reply(status, body)

    def give_up(self, room=7, attempt=0):
        self.rank.abort((room, attempt), "aborted")
        self.rank.release((room, attempt))

    def miss(self, name, epoch=0, times=2):
        """A peer refuses heartbeats. After two it is lost."""
        peer = self.rank.peers.find(name, epoch)
        for _ in range(times):
            self.rank.missed(peer, is_refused=True)

    def emitted(self, kind):
        return [each for each in self.events if isinstance(each, kind)]

    # -- for the rank

    def _ignore(self, *arguments, **fields):
        return None

    log = dropped = watch_peer = probe_peer = abandon = refuse = problem = true_epoch = (
        settle_writes
    ) = _ignore
    polled = pages_taken = clear_row = committed = setup_finished = health_changed = stop_reads = (
        _ignore
    )

    def timers(self, durations_s, fire):
        return Timers(self, durations_s, fire)

    def jitter(self, node, delay_s, low, high):
        return delay_s

    def wants(self, kind):
        return True

    def emit(self, event):
        self.events.append(event)

    def mark(self, node, mark):
        self.marks.append(mark)

    def explain(self, own, reason):
        if reason:
            self.reasons.setdefault(own.pair, reason)
        else:
            self.reasons.pop(own.pair, None)

    def why(self, pair, cause):
        return cause

    def send(self, node, to, message):
        self.sent.append((to, message))

    def request(self, node, engine, *call):
        self.http.append(HttpCall(*call))

    def confirm_exit(self, peer, fence):
        return (peer.name, peer.epoch) in self.exited

    def unwatch_peer(self, node, peer):
        self.unwatched.append(peer.name)

    def pages_freed(self, own, pages, were_taken):
        self.freed += pages


def _bit(node):
    return int(node.partition("/tp")[2] or 0)


class Prefill(LoneRank):
    """P0. writes: those that are running, as (writer, incarnation, destination)."""

    def __init__(self, profile=None, **config):
        super().__init__(Sender, "P0", profile, **config)
        self.writes = []

    def post(self, writer, own, destination, *chunk):
        self.writes.append((writer, own, destination))

    def admit(self, room=7, attempt=None, **options):
        return self.rank.admit(self.rank.pair_of(room, attempt), **options)

    def gets_metadata(
        self, node="D0", room=7, attempt=0, epoch=0, to_epoch=0, pages=PAGES, **fields
    ):
        """A rank with a TP index is one of two, unless ``siblings`` is given."""
        destination = Destination(
            node, Incarnation(room, attempt, epoch), _bit(node), pages, 0, 1 + ("/tp" in node)
        )
        self.rank.receive(
            Metadata(Incarnation(room, attempt, to_epoch), destination._replace(**fields))
        )

    def gets_abort(self, node="D0", room=7, attempt=0, cause="aborted", reason=""):
        theirs = Incarnation(room, attempt, 0)
        self.rank.receive(Abort(theirs, _bit(node), node, theirs, cause, reason))

    def gets_keep_alive(self, node="D0", room=7, attempt=0, has_published=False):
        theirs = Incarnation(room, attempt, 0)
        self.rank.receive(KeepAlive(theirs, node, theirs, has_published))

    def start(self, node="D0", room=7, attempt=0, **fields):
        """Admit a request without an attempt number, and post its only write."""
        entry = self.admit(room)
        self.gets_metadata(node, room, attempt, **fields)
        self.rank.send(entry.incarnation.pair, PAGES, True)
        return entry

    def end_write(self, *outcomes):
        """Report these outcomes of the oldest write."""
        writer, own, _ = self.writes.pop(0)
        for outcome in outcomes:
            writer.write_ended(own, outcome)

    def serve(self, node="D0", room=7, attempt=0):
        """A whole successful request."""
        entry = self.start(node, room, attempt)
        self.end_write("completed")
        self.rank.release(entry.incarnation.pair)
        assert self.take_sent()[-1] == f"{node} Status Success"


class Decode(LoneRank):
    """D0. changes: the callbacks of the generations that it has asked to open or close."""

    def __init__(
        self, profile=None, prefill=ONE_RANK, mla=False, by_room=True, guard="", path=None, **config
    ):
        self.write_guard, self.changes, self.is_own_prompt = guard, [], True
        self._plan, self._path = Plan(prefill, by_room, mla), path or Path()
        super().__init__(Receiver, "D0", profile, **config)

    def plan(self, engine):
        return self._plan

    def path_to(self, peer, epoch):
        return self._path

    def compares_prompt(self, entry):
        return True

    def has_own_prompt(self, entry):
        return self.is_own_prompt

    def open_generation(self, *arguments):
        self.changes.append(arguments[-1])

    close_generation = open_generation

    def admit(self, room=7, attempt=None, engine="P0", dp=None):
        return self.rank.admit(self.rank.pair_of(room, attempt), engine, dp)

    def answer_routes(self, epoch=0, **listing):
        """Answer the lookups of topologies and endpoints, and those that follow from them."""
        while self.http and self.http[0].route == "GET /route":
            self.answer(200, {self.http[0].detail: Listing(epoch, **listing)})

    def set_up(self, room=7, **options):
        entry = self.admit(room, **options)
        self.answer_routes()
        return entry

    def expose(self, room=7, pages=PAGES, **options):
        """Admit a request, and publish its pages."""
        entry = self.set_up(room, **options)
        self.rank.publish(entry.incarnation.pair, pages)
        self.take_sent()
        return entry

    def gets_status(self, cause=None, bit=0, own=OWN):
        self.rank.receive(Status(own, bit, "Failed" if cause else "Success", cause))

    def gets_ack(self, bit=0, epoch=0, own=OWN):
        self.rank.receive(AbortAck(own, bit, epoch))
