"""Every interleaving of two requests through the check of a read path.

The decisions are those of ``statemachine/ranks``: ``PathCheck``, ``Claims``, ``Reads`` and
``next_step``. The library is a model: it maps a region at its first use, and finds a mapping by a
key that two processes may share.
"""

from itertools import product
from typing import NamedTuple

from kvpoll.sim.explorer.frozen import Frozen
from kvpoll.statemachine.decode.mapping_claims import Claim, Claims
from kvpoll.statemachine.decode.path_checks import (
    NO_FALLBACK,
    RETRY_MAX_S,
    SILENCES_MAX,
    Facts,
    PathCheck,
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
    """The ``Path`` to one prefill process. ``mapped`` says whose memory it sees in each region."""

    errors = (ConnectionError,)

    def __init__(self, world, name):
        self.world = world
        self.name = name
        self.mapped = [None, None]
        self.has_failed = False
        claim = Claim("pid 7" if world.setup.reports_key else name, name, ((0, 2),), name)
        self.check = PathCheck(self, world.claims, world.setup.facts._replace(claim=claim))
        self.detour = Detour(world, name) if world.setup.facts.has_detour else None

    def owner(self, region):
        """Map a region, and return whose memory that gives. An existing mapping is reused."""
        world = self.world
        existing = [path.mapped[region] for path in world.paths.values() if path.mapped[region]]
        if region == world.setup.stale_region:
            self.mapped[region] = "stale"
        elif existing:
            self.mapped[region] = existing[0]
        else:
            self.mapped[region] = self.name
        world.require(not world.setup.facts.leak, "mapped for ever")
        return self.mapped[region]

    def now_s(self):
        return self.world.now_s

    def open(self, waits):
        world = self.world
        world.require(not self.has_failed, "retried at once")
        if world.is_slow or not world.setup.answers:
            world.is_slow = False
            if waits:
                world.timeouts += 1
            world.require(world.timeouts <= SILENCES_MAX, "every offer waits")
            self.unmap()
            raise Silent
        if not self.world.setup.can_read:
            raise ConnectionError
        return bool(self.owner(0))

    def differs(self, request):
        """Return whether the samples that this path reads differ from those of the offer."""
        if request is None:  # A mutant compares nothing.
            return False
        owners = {self.owner(region) for region in request.regions}
        if not request.holds_pages:
            return True
        return owners != {self.name} and not self.world.setup.equal_samples

    def on_passed(self, reason):
        pass

    on_unread = on_passed

    def on_failed(self, error):
        self.world.require(not self.world.setup.is_healthy or self.detour, "healthy path given up")
        self.has_failed = True
        self.close()

    def close(self):
        self.unmap()
        self.check.closed()

    def unmap(self):
        if not self.world.setup.facts.stays_mapped:
            self.mapped = [None, None]


class Detour(Library):
    """A path that maps nothing."""

    def __init__(self, world, name):
        self.world = world
        self.name = name
        self.has_failed = False
        self.detour = None
        self.check = PathCheck(self, world.claims, Facts())

    def owner(self, region):
        return self.name

    def unmap(self):
        pass


class Request:
    """One offer. stage: the name of the method that is its next step, or "" at its end."""

    def __init__(self, world, room):
        self.world = world
        self.room = room
        self.regions = world.setup.regions[room]
        self.path = world.paths[world.setup.prefills[room]]
        self.stage = "arrive"
        self.answer = None
        self.placed = ()
        self.repeats = 0
        self.holds_pages = True
        self.is_hit = False
        self.is_cancelled = False
        self.is_freed = False
        world.reads.invite(room, 0)

    def arrive(self):
        if self.world.reads.take(self.room, self.room):
            path = self.world.paths[self.path.name]
            self.stage = "check"
            self.path = path.detour if path.check.takes_detour() else path

    def check(self):
        samples = self if self.repeats else None
        answer = self.path.check.answer(set(self.regions), len(self.regions), samples, self.room)
        self.stage = "read"
        if answer is not None:
            self.world.reads.ended(self.room, self.room, answer, True)

    def read(self):
        """Read the next part. There is one for each region."""
        world = self.world
        if self.is_cancelled or not self.path.check.may_continue():
            world.reads.ended(self.room, self.room, "stopped", True)
            return
        world.require(len(self.regions) >= world.setup.facts.read_bytes_min, "emulated read")
        region = self.regions[len(self.placed)]
        is_right_process = self.path.owner(region) == self.path.name
        self.place(is_right_process and self.holds_pages)
        if len(self.placed) == len(self.regions):
            world.marks.add("read")
            world.reads.ended(self.room, self.room, None, True)

    def send(self):
        """Prefill falls back to sending the bytes."""
        self.stage = "hear"
        self.answer = self.world.reads.refusal(self.room)
        if self.answer is None:
            self.world.marks.add("sent")
            for _ in self.regions:
                self.place(self.holds_pages)

    def place(self, is_right):
        self.world.require(not self.is_freed, "write after free")
        self.placed += (is_right,)

    def hear(self):
        """Prefill receives decode's answer."""
        world = self.world
        step = next_step(self.answer, self.holds_pages)
        self.stage = ""
        if step == "sample":
            self.repeats += 1
        if step == "complete":
            world.require(self.placed == (True,) * len(self.regions), "wrong bytes")
        elif step == "fail":
            is_refused = not world.setup.facts.may_send and NO_FALLBACK in self.answer
            world.require(self.is_hit or is_refused, "failed without a fault")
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
        """Prefill gives up the pages that it has offered."""
        self.holds_pages = False
        self.is_hit = True

    def cancel(self):
        """Decode stops the request's reads, and then frees its pages."""
        self.is_hit = True
        self.world.reads.stop(self.room, self.free)

    def free(self):
        self.is_freed = True

    def cut(self):
        """The connection of this request's path breaks."""
        self.path.unmap()
        self.path.check.disconnected()
        for each in self.world.requests:
            each.is_hit |= each.path is self.path and each.stage == "read"

    def delay(self):
        """The next attempt to open a path times out."""
        self.world.is_slow = self.world.setup.answers

    def wait(self):
        """Enough time passes for a failed path to be tried again."""
        self.world.now_s += RETRY_MAX_S
        for each in self.world.paths.values():
            each.has_failed = False


class World:
    """One state of the model: both requests, their paths, and the marks of the current step."""

    def __init__(self, setup, faults):
        self.setup = setup
        self.faults_left = faults
        self.now_s = 0.0
        self.marks = set()
        self.is_slow = False
        self.timeouts = 0
        self.claims = Claims()
        self.reads = Reads(self.answered, self.cancelled)
        self.paths = {name: Library(self, name) for name in setup.prefills}
        self.requests = [Request(self, room) for room in (0, 1)]

    def answered(self, room, answer):
        self.requests[room].stage = "hear"
        self.requests[room].answer = answer

    def cancelled(self, room, reason):
        self.requests[room].is_cancelled = True

    def require(self, holds, violation):
        if not holds:
            self.marks.add(violation)


for kind in (Library, Detour, Request, World):
    kind.__module__ = "kvpoll.model"  # ``Frozen`` copies only the objects of kvpoll


def steps(world):
    """Yield each possible (room, step). A path has one thread, which reads one offer at a time."""
    for request, other in (world.requests, world.requests[::-1]):
        awaits_turn = world.setup.in_turn and request.room and other.stage
        if not request.stage or awaits_turn:
            continue
        is_path_busy = other.stage == "read" and other.path is request.path
        is_queued = request.stage == "check" and is_path_busy
        if world.faults_left:
            yield from product([request.room], FAULTS)
        if not is_queued:
            yield request.room, request.stage


def marks_of(name, faults=1, until=None):
    """Return the marks of all interleavings with at most so many faults.

    An interleaving ends at its first violation, and the search when it finds the mark ``until``.
    """
    unexplored = [Frozen(World(SETUPS[name], faults))]
    seen = set(unexplored)
    marks = set()
    while unexplored and until not in marks:
        state = unexplored.pop()
        for room, step in steps(state.thaw()):
            world = state.thaw()
            getattr(world.requests[room], step)()
            step_marks = set(world.marks)
            world.marks = set()
            if step in FAULTS:
                world.faults_left -= 1
                step_marks.add(step)
            marks |= step_marks
            if not step_marks <= SAFE:
                continue
            successor = Frozen(world)
            if successor not in seen:
                seen.add(successor)
                unexplored.append(successor)
    return marks
