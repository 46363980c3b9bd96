"""The interface between the player and the tested code. A *driver* is a subclass of ``Cluster``."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from typing import Any, ClassVar, NamedTuple

from kvpoll.fuzzing.case import (
    ANSWER_MAX,
    PROMPT_MAX,
    Case,
    Node,
    Part,
    Request,
    Route,
    Setup,
    Topology,
)
from kvpoll.fuzzing.checks.evidence import Evidence
from kvpoll.fuzzing.checks.sources import Raised
from kvpoll.fuzzing.checks.tables import Entries
from kvpoll.fuzzing.given import Given
from kvpoll.fuzzing.limits import Conflict
from kvpoll.fuzzing.system.processes import Processes
from kvpoll.spec.invariants.catalogue import Observer, observed_by
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import Event, LoopStopped, Pair, Stepped, Surveyed
from kvpoll.spec.vocabulary import Incarnation


def cannot_run(name: str, lacks: str) -> BadInput:
    """The error for a connector or backend that would only give false findings."""
    return BadInput(
        f"the fuzzer cannot run {name}, because it lacks {lacks}; see docs/fuzz-reference.md"
    )


class Job(NamedTuple):
    """A request as the router has dispatched it.

    * number: counts the requests of a case from 0. attempt: counts those of its room.
    * request: its step.
    * second: the side on which the second engine has it.
    * retries: the job of which it repeats one leg.
    """

    number: int
    room: int
    attempt: int
    prefill_dp: int
    decode_dp: int
    request: Request = Request()
    second: str | None = None
    retries: Job | None = None

    @property
    def rid(self) -> str:
        """Its name in a trace."""
        return f"r{self.number}"

    @property
    def pair(self) -> Pair:
        """Its identity in a trace."""
        return self.room, self.attempt

    @property
    def incarnation(self) -> Incarnation:
        """Its identity in the events of a rank."""
        return Incarnation(self.room, self.attempt, 0)

    def dp(self, side: str) -> int:
        """The DP rank that runs it on this side."""
        return self.prefill_dp if side == "prefill" else self.decode_dp

    def engine(self, side: str) -> int:
        """The number of the engine that runs it on this side."""
        return int(side == self.second)


def connector_in(title: str) -> str:
    """Return the part of a ``Cluster.title`` that stays the same in every release of its engine."""
    _, _, connector = title.partition(", ")
    return connector or title


class Cluster(ABC):
    """The schedulers of one case.

    The class attributes declare what cases may contain. The player starts, kills and pauses the
    processes, and is the router. A driver reports back through these attributes:

    * events: what its ranks have done.
    * ended: the legs that have ended, as (side, job, the cause of its failure or None).
    * is_broken: the case cannot go on, as after a crash or wrong KV.
    * has_loaded: decode has used transferred KV.
    * token_limit: an engine may refuse a request whose prompt and answer are longer.
    * stops: times that the clock must not skip.
    * is_active: an engine has made progress without an event in this turn.
    * is_only_polling: the schedulers have no timers now, so time may pass in larger steps.
    * fired: the aborts and library faults that have reached it, named as in ``ingredients``.
    * logged: the first warning from each source line of the tested code.
    """

    # -- the tested code

    title: ClassVar[str] = ""
    """Its name, after ``prepare``: "ENGINE RELEASE, CONNECTOR", or a name without a comma."""

    invariants: ClassVar[tuple[str, ...]] = observed_by(Observer.FUZZED_RANKS)
    """Those that its events decide."""

    libraries: ClassVar[Mapping[str, object]] = {}
    """Stand-ins, by module name."""

    paths: ClassVar[tuple[str, ...]] = ()
    """The files that its configuration names. Each case finds them as before the search."""

    lookup_s: ClassVar[float] = 90.0
    """The longest search for prefill. SGLang's decode asks 15 times, for up to 6 s each."""

    has_rooms: ClassVar[bool] = True
    """Whether the router chooses rooms, and so may reuse one."""

    is_prefill_first = False
    """Whether decode gets a request only when prefill has answered it."""

    is_cache: ClassVar[bool] = False
    """Whether it has nothing but caches."""

    is_cache_shared: ClassVar[bool] = False
    """Whether one engine can load what another has stored."""

    # -- what a deployment may have

    pipelines: ClassVar[bool] = False
    """Whether it supports pipeline parallelism."""

    options: ClassVar[tuple[tuple[str, ...], ...]] = ()
    """Groups of choices for ``Setup.options``. A case has at most one of each; "a+b" is both."""

    combinable: ClassVar[frozenset[str]] = frozenset()
    """The options that are in a group only to be drawn less often, and go with any other."""

    given: ClassVar[Given] = Given()
    """The user's flags and request fields."""

    implied: ClassVar[Mapping[str, str]] = {}
    """The option that each flag turns on."""

    # -- what a step may name

    targets: ClassVar[tuple[str, ...]] = ("bootstrap", "prefill", "decode")
    routes: ClassVar[tuple[Route, ...]] = ()
    faults: ClassVar[tuple[str, ...]] = (
        "crash",
        "message_drop",
        "late_start",
        "pause",
        "slow",
        "message_delay",
    )

    cache_faults: ClassVar[tuple[str, ...]] = ()
    """The faults of its cache's transfers. Empty if it has no cache."""

    fields: ClassVar[Mapping[str, Mapping[str, Any]]] = {}
    """For each name in ``Request.fields``, what it adds to an HTTP request."""

    token_limit = PROMPT_MAX + ANSWER_MAX
    has_loaded = True

    def __init__(self, case: Case, processes: Processes) -> None:
        self.case = case
        self.processes = processes
        self.events: list[Any] = []
        self.ended: list[tuple[str, Job, str | None]] = []
        self.is_broken = False
        self.evidence = Evidence()
        self.stops: list[float] = []
        self.is_active = False
        self.is_only_polling = False
        self.fired: set[str] = set()
        self.logged: dict[str, str] = {}

    @classmethod  # noqa: B027
    def prepare(cls) -> None:
        """Import the tested code. This runs once, and all processes are forked after it."""

    @classmethod  # noqa: B027
    def prepare_deployment(cls, case: Case) -> None:
        """Do slow work that only some deployments need, such as compiling an extension.

        What this loads or writes is kept. What an engine does while it starts is discarded.
        """

    @classmethod
    def accepts(cls, topology: Topology) -> bool:
        """Whether it can run this topology. The search leaves the others out."""
        return cls.pipelines or topology.prefill.pp == topology.decode.pp == 1

    @classmethod
    def accepts_setup(cls, topology: Topology, setup: Setup) -> bool:
        """Whether it can run these options together, in a topology that it accepts."""
        return setup == Setup() and topology.second is None

    @classmethod
    def conflicts(cls, topology: Topology, setup: Setup) -> dict[str, Conflict]:
        """Return the declared conflicts of a deployment, as ``limits.conflicts_in`` does."""
        return {}

    @classmethod
    def check(cls, given: Given) -> None:
        """Raise BadInput unless it can run with these flags and request fields."""
        raise BadInput(
            "this driver takes no engine flags or request fields; leave them out, "
            "or add --schedulers"
        )

    @classmethod
    def parts(cls, setup: Setup) -> tuple[Part, ...]:
        """What a request transfers besides its KV, as ``Fault.part`` names it."""
        return ()

    @classmethod
    def evicting_pages(cls, case: Case) -> int:
        """Return how many pages of other prompts push a prefix into the engine's own host cache.

        That is 0 if it has no such cache.
        """
        return 0

    @abstractmethod
    def make(self, node: Node) -> Any:
        """Create the object that ``processes.call`` calls.

        This runs in the node's new process, and may block.
        """

    @abstractmethod
    def submit(self, side: str, job: Job) -> None:
        """A request reaches an engine that is up."""

    @abstractmethod
    def abort(self, side: str, job: Job) -> None:
        """An engine is told to abort a request that it was given and has not ended."""

    @abstractmethod
    def turn(self) -> None:
        """Let every scheduler that is not blocked take one step. Must not wait for one that is."""

    @abstractmethod
    def forget(self, side: str) -> None:
        """An engine has been killed. The player fails its requests."""

    def leg_timeout_s(self, side: str) -> float:
        """Return how long this side's connector waits for the other leg of a request."""
        return self.case.timeout_s

    def survey(self) -> None:  # noqa: B027
        """All requests have ended: emit ``Surveyed`` for each rank."""

    def emit(self, event: Callable[..., Event], node: str, *fields: Any, **named: Any) -> None:
        """Record an event of this class at the present time."""
        self.events.append(event(self.processes.clock.now, node, *fields, **named))

    def step(
        self, node: str, job: Job, fact: str, before: str, after: str, cause: str | None = None
    ) -> None:
        """Record that a request's poll has changed on a rank."""
        self.emit(
            Stepped,
            node,
            role="sender" if NodeName.parse(node).is_prefill else "receiver",
            incarnation=job.incarnation,
            fact=fact,
            fact_incarnation=job.incarnation,
            detail=None,
            poll_before=before,
            poll_after=after,
            # The tested code has no leases. ``Memory`` watches its pages instead.
            lease_before="Unreserved",
            lease_after="Unreserved",
            cause=cause,
            actions=(),
        )

    def surveyed(self, node: str, tables: Mapping[str, int]) -> None:
        """Record how many entries each table of an idle rank has."""
        sizes = tuple((name, int(count)) for name, count in sorted(tables.items()) if count)
        self.emit(Surveyed, node, tables=sizes, gauges=(), overdue=0)
        for name, count in tables.items():
            if isinstance(count, Entries):
                self.evidence.left[node, name] = count.rooms

    def crashed(self, node: str, loop: str, cause: str) -> None:
        """A thread or a process has ended by an exception. The case stops here."""
        self.emit(LoopStopped, node, loop, str(cause))
        if isinstance(cause, Raised):
            self.evidence.raised.append(cause)
        self.is_broken = True
