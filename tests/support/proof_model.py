"""Every interleaving of two requests through the proof of a read path.

The decisions are those of ``statemachine/ranks``: ``Proof``, ``Claims``, ``Reads`` and
``next_step``. The library is a model: it maps a region at its first use, and finds a mapping by a
key that two processes may share.
"""

from itertools import product
from typing import NamedTuple

from kvpoll.sim.explorer.frozen import Frozen
from kvpoll.statemachine.decode.mapping_claims import Claim, Claims
from kvpoll.statemachine.decode.path_proofs import (
    NO_FALLBACK,
    RETRY_MAX_S,
    SILENCES_MAX,
    Facts,
    Proof,
    Silent,
    next_step,
)
from kvpoll.statemachine.decode.reads import Reads


class Setup(NamedTuple):
    """The prefill process and the regions of each request, and what the library is like."""

    prefills: str = "AA"
    regions: tuple = ((0,), (0, 1))
    facts: Facts = Facts()
    reports_key: bool = True  # if not, only samples can show a stale mapping
    equal_samples: bool = False  # as with two replicas; then only the claims can
    stale_region: int | None = None
    can_read: bool = True
    answers: bool = True
    is_healthy: bool = False  # every request should be read
    in_turn: bool = False  # the second prefill succeeds the first


CACHED = Facts(stays_mapped=True)
SETUPS = {
    "healthy": Setup(is_healthy=True),
    "old prefill": Setup(facts=Facts(repeats=False), is_healthy=True),
    "successor": Setup("AB", is_healthy=True, in_turn=True),
    "replicas": Setup("AB", equal_samples=True),
    "cached successor": Setup("AB", facts=CACHED, equal_samples=True, in_turn=True),
    "unreported key": Setup("AB", reports_key=False),
    "one stale region": Setup(stale_region=1),
    "no link": Setup(can_read=False),
    "short ranges": Setup(facts=Facts(read_bytes_min=2)),
    "no answer": Setup(answers=False),
    "no fallback": Setup(can_read=False, facts=Facts(may_send=False)),
    "detour": Setup(stale_region=1, facts=Facts(has_detour=True), is_healthy=True),
    "never unmapped": Setup(facts=CACHED._replace(leak="it would leak")),
}
FAULTS = ("withdraw", "cancel", "cut", "wait", "delay")
SAFE = {"read", "sent", *FAULTS}
"""The marks of paths and faults. Every other mark is a violation."""


class Library:
    """The ``Path`` to one prefill process. mapped: whose memory this connection sees in each
    region.
    """

    errors = (ConnectionError,)

    def __init__(self, world, name):
        self.world, self.name, self.mapped, self.has_failed = world, name, [None, None], False
        claim = Claim("pid 7" if world.setup.reports_key else name, name, ((0, 2),), name)
        self.proof = Proof(self, world.claims, world.setup.facts._replace(claim=claim))
        self.detour = Detour(world, name) if world.setup.facts.has_detour else None

    def owner(self, region):
        world = self.world
        found = [each.mapped[region] for each in world.paths.values() if each.mapped[region]]
        self.mapped[region] = (
            "stale" if region == world.setup.stale_region else found[0] if found else self.name
        )
        world.require(not world.setup.facts.leak, "mapped for ever")
        return self.mapped[region]

    def now_s(self):
        return self.world.now_s

    def open(self, waits):
        world = self.world
        world.require(not self.has_failed, "retried at once")
        if world.is_slow or not world.setup.answers:
            world.is_slow, world.timeouts = False, world.timeouts + waits
            world.require(world.timeouts <= SILENCES_MAX, "every offer waits")
            self.unmap()
            raise Silent
        if not self.world.setup.can_read:
            raise ConnectionError
        return bool(self.owner(0))

    def differs(self, request):
        owners = {self.owner(region) for region in request.regions}
        return not request.holds_pages or (
            owners != {self.name} and not self.world.setup.equal_samples
        )

    def on_proved(self, reason):
        pass

    on_unread = on_proved

    def on_failed(self, error):
        self.world.require(not self.world.setup.is_healthy or self.detour, "healthy path given up")
        self.has_failed = True
        self.close()

    def close(self):
        self.unmap()
        self.proof.closed()

    def unmap(self):
        if not self.world.setup.facts.stays_mapped:
            self.mapped = [None, None]


class Detour(Library):
    """A path that maps nothing."""

    def __init__(self, world, name):
        self.world, self.name, self.has_failed, self.detour = world, name, False, None
        self.proof = Proof(self, world.claims, Facts())

    def owner(self, region):
        return self.name

    def unmap(self):
        pass


class Request:
    """One offer. stage: the name of the method that is its next step, or "" at its end."""

    def __init__(self, world, room):
        self.world, self.room, self.regions = world, room, world.setup.regions[room]
        self.path = world.paths[world.setup.prefills[room]]
        self.stage, self.answer, self.placed, self.repeats = "arrive", None, (), 0
        self.holds_pages, self.is_hit, self.is_cancelled, self.is_freed = True, False, False, False
        world.reads.invite(room, 0)

    def arrive(self):
        if self.world.reads.take(self.room, self.room):
            path = self.world.paths[self.path.name]
            self.stage, self.path = "prove", path.detour if path.proof.takes_detour() else path

    def prove(self):
        answer = self.path.proof.answer(
            set(self.regions), len(self.regions), self if self.repeats else None, self.room
        )
        self.stage = "read"
        if answer is not None:
            self.world.reads.ended(self.room, self.room, answer, True)

    def read(self):
        """One part for each region."""
        world = self.world
        if self.is_cancelled or not self.path.proof.may_continue():
            world.reads.ended(self.room, self.room, "stopped", True)
            return
        world.require(len(self.regions) >= world.setup.facts.read_bytes_min, "emulated read")
        self.place(
            self.path.owner(self.regions[len(self.placed)]) == self.path.name and self.holds_pages
        )
        if len(self.placed) == len(self.regions):
            world.marks.add("read")
            world.reads.ended(self.room, self.room, None, True)

    def send(self):
        self.stage, self.answer = "hear", self.world.reads.refusal(self.room)
        if self.answer is None:
            self.world.marks.add("sent")
            for _ in self.regions:
                self.place(self.holds_pages)

    def place(self, is_right):
        self.world.require(not self.is_freed, "write after free")
        self.placed += (is_right,)

    def hear(self):
        """Prefill receives decode's answer."""
        world, step = self.world, next_step(self.answer, self.holds_pages)
        self.stage, self.repeats = "", self.repeats + (step == "sample")
        if step == "complete":
            world.require(self.placed == (True,) * len(self.regions), "wrong bytes")
        elif step == "fail" or not world.setup.facts.repeats:
            is_refused = not world.setup.facts.may_send and NO_FALLBACK in self.answer
            is_too_old = not world.setup.facts.repeats and step == "send" and world.timeouts
            world.require(self.is_hit or is_refused or is_too_old, "failed without a fault")
        else:
            may_send = not world.setup.is_healthy or world.timeouts == SILENCES_MAX
            world.require(step != "send" or may_send, "healthy path given up")
            world.require(step != "send" or world.setup.facts.may_send, "forbidden fallback")
            world.require(self.repeats <= 5, "repeats for ever")
            self.stage = "send" if step == "send" else "arrive"
        if not self.stage and world.setup.in_turn:
            self.path.close()

    # -- faults

    def withdraw(self):
        self.holds_pages, self.is_hit = False, True

    def cancel(self):
        self.is_hit = True
        self.world.reads.stop(self.room, self.free)

    def free(self):
        self.is_freed = True

    def cut(self):
        self.path.unmap()
        self.path.proof.disconnected()
        for each in self.world.requests:
            each.is_hit |= each.path is self.path and each.stage == "read"

    def delay(self):
        self.world.is_slow = self.world.setup.answers

    def wait(self):
        self.world.now_s += RETRY_MAX_S
        for each in self.world.paths.values():
            each.has_failed = False


class World:
    def __init__(self, setup, faults):
        self.setup, self.faults_left, self.now_s, self.marks = setup, faults, 0.0, set()
        self.is_slow, self.timeouts = False, 0
        self.claims, self.reads = Claims(), Reads(self.answered, self.cancelled)
        self.paths = {name: Library(self, name) for name in setup.prefills}
        self.requests = [Request(self, room) for room in (0, 1)]

    def answered(self, room, answer):
        self.requests[room].stage, self.requests[room].answer = "hear", answer

    def cancelled(self, room, reason):
        self.requests[room].is_cancelled = True

    def require(self, holds, violation):
        self.marks |= set() if holds else {violation}


for kind in (Library, Detour, Request, World):
    kind.__module__ = "kvpoll.model"  # ``Frozen`` copies only the objects of kvpoll


def steps(world):
    """The possible (room, step). Each path has one thread, which reads one offer at a time."""
    for request, other in (world.requests, world.requests[::-1]):
        is_queued = (
            request.stage == "prove" and other.stage == "read" and other.path is request.path
        )
        if request.stage and not (world.setup.in_turn and request.room and other.stage):
            yield from product(
                [request.room],
                FAULTS * bool(world.faults_left) + (request.stage,) * (not is_queued),
            )


def marks_of(name, faults=1, until=None):
    """The marks of all interleavings with at most so many faults. A behaviour ends at its first
    violation.
    """
    left = [Frozen(World(SETUPS[name], faults))]
    seen, marks = set(left), set()
    while left and until not in marks:
        state = left.pop()
        for room, step in steps(state.thaw()):
            world = state.thaw()
            getattr(world.requests[room], step)()
            world.faults_left -= step in FAULTS
            new, world.marks = world.marks | {step}.intersection(FAULTS), set()
            marks |= new
            if new <= SAFE and (after := Frozen(world)) not in seen:
                seen.add(after)
                left.append(after)
    return marks
