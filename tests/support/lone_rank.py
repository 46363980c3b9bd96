"""One rank whose test plays the engine, the peers and the bootstrap server.

This reaches interleavings that are rare in a simulation. Nothing is delivered or answered unless
the test does it. The default room is 7, with the pages 1 and 2.
"""

from itertools import count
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
    Receipt,
    Status,
    trace_name,
)
from kvpoll.statemachine.ranks.timers import Timers
from kvpoll.statemachine.roles import Machines
from support.part_models import Clock

OWN = Incarnation(7, 0, 0)
PAGES = (1, 2)
DIGEST = b"ours"
ONE_RANK = Sizes()


def profile_with(*defects, **values):
    """Return the reference profile with these defects and these changed values."""
    return load().changed(load().profile("+".join(["reference", *defects])), (), values)


class HttpCall(NamedTuple):
    """A call to the bootstrap server. ``reply(status, body)`` answers it."""

    route: str
    detail: Any
    repeat: int
    reply: Any


class RunningWrite(NamedTuple):
    """A write that prefill has posted, and whose outcome the test has yet to report."""

    writer: Any
    own: Incarnation
    destination: Destination


class LoneRank(Clock):
    """The host and the client of a rank, which record what it does.

    http: its unanswered calls.
    exited: the (name, epoch) of the peers whose exit the host confirms.
    """

    later = Clock.after
    wait = Clock.advance

    def __init__(self, kind, node, profile=None, heeds=None, **config):
        super().__init__()
        self.profile = profile or profile_with()
        self.machines = Machines(load(), self.profile, heeds)
        self.stream = SimpleNamespace(recording=False)
        self.sent = []
        self.http = []
        self.events = []
        self.marks = []
        self.freed = []
        self.unwatched = []
        self.reasons = {}
        self.exited = set()
        self.rank = kind(self, self, RankConfig(node, node, 0, ONE_RANK, 64, 4)._replace(**config))

    # -- for the test

    def state(self, room=7):
        """Return a room's poll, followed by its failure cause if it has one."""
        entry = self.rank.rooms.get(room)
        if not entry:
            return "Absent"
        return " ".join(filter(None, (entry.local.poll, entry.local.cause)))

    def take_sent(self):
        """Return the messages since the last call, each as its recipient, name and cause."""
        lines = []
        for recipient, message in self.sent:
            cause = getattr(message, "cause", None) or ""
            lines.append(f"{recipient} {trace_name(message)} {cause}".strip())
        self.sent = []
        return lines

    def answer(self, status=200, body=None):
        """Answer the oldest HTTP call."""
        self.http.pop(0).reply(status, body)

    def give_up(self, room=7, attempt=0):
        """Abort and release a request, as its engine would."""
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

    log = dropped = problem = polled = health_changed = _ignore
    watch_peer = probe_peer = true_epoch = _ignore
    abandon = refuse = settle_writes = stop_reads = _ignore
    pages_taken = clear_row = committed = setup_finished = _ignore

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
    """Return the TP index in a node's name, or 0 if it has none."""
    return int(node.partition("/tp")[2] or 0)


class Prefill(LoneRank):
    """The prefill rank P0. ``writes`` lists its running writes."""

    def __init__(self, profile=None, **config):
        super().__init__(Sender, "P0", profile, **config)
        self.writes = []

    def post(self, writer, own, destination, *chunk):
        self.writes.append(RunningWrite(writer, own, destination))

    def digest_of(self, entry, aux):
        return aux or b""

    def admit(self, room=7, attempt=None, **options):
        return self.rank.admit(self.rank.pair_of(room, attempt), **options)

    def gets_metadata(
        self, node="D0", room=7, attempt=0, epoch=0, to_epoch=0, pages=PAGES, **fields
    ):
        """Deliver decode's pages. A rank with a TP index has ``siblings=2`` by default."""
        siblings = 2 if "/tp" in node else 1
        theirs = Incarnation(room, attempt, epoch)
        destination = Destination(node, theirs, _bit(node), pages, 0, siblings)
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
        write = self.writes.pop(0)
        for outcome in outcomes:
            write.writer.write_ended(write.own, outcome)

    def serve(self, node="D0", room=7, attempt=0):
        """Play a whole successful request."""
        entry = self.start(node, room, attempt)
        self.end_write("completed")
        self.rank.release(entry.incarnation.pair)
        assert self.take_sent()[-1] == f"{node} Status Success"


class Decode(LoneRank):
    """The decode rank D0. ``changes`` has the callback of each generation it opens or closes."""

    def __init__(
        self, profile=None, prefill=ONE_RANK, mla=False, by_room=True, guard="", path=None, **config
    ):
        self.write_guard = guard
        self.changes = []
        self.is_own_prompt = True
        self.expected = (DIGEST, len(DIGEST))
        self._publications = count(1)
        self._plan = Plan(prefill, by_room, mla)
        self._path = path or Path()
        super().__init__(Receiver, "D0", profile, **config)

    def plan(self, engine):
        return self._plan

    def path_to(self, peer, epoch):
        return self._path

    def publication_number(self, node, own):
        return next(self._publications)

    def expected_digest(self, entry):
        return self.expected

    def compares_prompt(self, entry):
        return True

    def has_own_prompt(self, entry):
        return self.is_own_prompt

    def open_generation(self, *arguments):
        self.changes.append(arguments[-1])

    close_generation = open_generation

    def admit(self, room=7, attempt=None, engine="P0", dp=None):
        return self.rank.admit(self.rank.pair_of(room, attempt), engine, dp)

    def restart_prefill(self, sizes):
        """Let the bootstrap server list these sizes from now on."""
        self._plan = self._plan._replace(sizes=sizes)

    def answer_routes(self, epoch=0, **listing):
        """Answer the lookups of topologies and endpoints, and those that follow from them."""
        while self.http and self.http[0].route == "GET /route":
            self.answer(200, {self.http[0].detail: Listing(epoch, **listing)})

    def set_up(self, room=7, **options):
        """Admit a request, and answer its lookups."""
        entry = self.admit(room, **options)
        self.answer_routes()
        return entry

    def expose(self, room=7, pages=PAGES, **options):
        """Admit a request, and publish its pages."""
        entry = self.set_up(room, **options)
        self.rank.publish(entry.incarnation.pair, pages)
        self.take_sent()
        return entry

    def writer(self, bit=0, own=OWN):
        """Return the name of a room's prefill rank."""
        routes = self.rank.routes.get(self.rank.key(own), ())
        return next((route.node for route in routes if route.bit == bit), "P0")

    def gets_status(self, cause=None, bit=0, own=OWN, **receipt):
        """Deliver a failure, or else a Success whose receipt is right except for these fields."""
        node = self.writer(bit, own)
        if cause:
            self.rank.receive(Status(own, bit, node, "Failed", cause))
            return
        entry = self.rank.entries.get(own.pair)
        number = entry.publication.number if entry and entry.publication else 0
        right = Receipt(number, DIGEST)
        self.rank.receive(Status(own, bit, node, "Success", receipt=right._replace(**receipt)))

    def gets_ack(self, bit=0, epoch=0, own=OWN):
        self.rank.receive(AbortAck(own, bit, self.writer(bit, own), epoch))
