"""What happened, one event at a time: the format that explorer, simulator, runtime and validator share.

A trace is JSON lines. The first line is a header object (``{"kvpoll_trace": 1, ...}``: spec, scenario and
profile identity, seed, topology); each later line is one event, ``{"event": "Stepped", "t": seconds, ...}``.
Times are seconds since the start of the trace. Nodes are named by what they are: ``R`` the router, ``B0`` the
bootstrap server of prefill engine 0, ``P0/dp1/pp0/tp1`` a prefill rank, ``D0/dp0/tp1`` a decode rank
(dimensions of size one are left out, so a lone rank is ``P0``).

Invariants (``spec/invariants/``) read these events and nothing else, which is why one set of them can judge a
simulation, an exhaustive search and a production log alike.
"""

from __future__ import annotations

import functools
import json
import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import IO, Any, ClassVar, Final, Literal, NamedTuple, Self, Union

import msgspec

from kvpoll.compat.traces import BEGINNINGS, Upgrader
from kvpoll.spec.source import BadInput
from kvpoll.spec.vocabulary import Incarnation

TraceError = BadInput
"""The name that release 324105f gave the errors of this module."""

WITH_ASSIGNED: Final = 3
VERSIONS: Final = (1, WITH_ASSIGNED)
"""The values of ``kvpoll_trace``. The third format adds ``Assigned``; a trace that cannot have that event keeps 1."""

Pair = tuple[int, int]
"""(room, attempt): what both sides of one request have in common."""

Detail = int | float | str | bool | None | tuple[int | float | str | bool | None, ...]
"""What a fact can say besides."""


@functools.lru_cache(maxsize=4096)
def engine_of(node: str) -> str:
    """``P0`` for ``P0/dp1/tp0``."""
    return node.partition("/")[0]


def is_of(node: str, name: str) -> bool:
    """Is this node the process of that name, or a rank of the engine of that name?"""
    return node == name or node.startswith(name + "/")


def covers(target: str, node: str) -> bool:
    """Does a fault's target name this node? "*" is everyone, "P0" is engine P0 with all its ranks."""
    return target == "*" or is_of(node, target)


class Event(msgspec.Struct, frozen=True, gc=False, tag_field="event", tag=True, forbid_unknown_fields=True):
    """What all events have. Its name in a trace is that of its class."""

    SHARED: ClassVar = True
    """The explorer holds events by reference."""

    t: float
    node: str

    def _replace(self, **changes: Any) -> Self:
        """The same event with other values."""
        return msgspec.structs.replace(self, **changes)

    def fits(self, pattern: Mapping[str, Any]) -> bool:
        """Is it the ``event`` of a pattern, with the values that it names? A text that ends with * is a beginning."""
        for name, wanted in pattern.items():
            value = type(self).__name__ if name == "event" else getattr(self, name, None)
            is_beginning = isinstance(wanted, str) and wanted.endswith("*")
            if not (str(value).startswith(wanted[:-1]) if is_beginning else value == wanted):
                return False
        return True


class Admitted(Event, frozen=True):
    """The router accepted a request and dispatched it to these ranks (node names), which must all finish it.

    writers: for each decode rank the prefill ranks that have to write to it, first the one that also fills its aux
    row; () where the trace does not say. share: how much it takes of what these ranks can serve at once, as the
    topology states it (1.0: all); 0.0 where the trace does not say.
    """

    rid: str
    pair: Pair
    prefill: tuple[str, ...]
    decode: tuple[str, ...]
    writers: tuple[tuple[str, ...], ...] = ()
    share: float = 0.0


class Assigned(Event, frozen=True):
    """An engine that gives its ranks no attempt numbers admitted the router's ``request`` as ``incarnation``.

    The rank never sees ``request``. Without this event, room and attempt are the same in both.
    """

    incarnation: Incarnation
    request: Pair


class Stepped(Event, frozen=True):
    """A room machine took a step that changed something or ordered something.

    role: "sender" (prefill) or "receiver" (decode). incarnation: the room's own, before the step (after it, if
    the step opened the room). fact_incarnation: the one the fact was meant for; they differ when the fact is
    stale. poll/lease: machine states by name; cause: first failure cause once Failed, else None.
    """

    role: Literal["sender", "receiver"]
    incarnation: Incarnation
    fact: str
    fact_incarnation: Incarnation
    detail: Detail
    poll_before: str
    poll_after: str
    lease_before: str
    lease_after: str
    cause: str | None
    actions: tuple[str, ...]


class IllegalFactRaised(Event, frozen=True):
    """A machine was offered a fact that its table declares illegal in that state; nothing moved."""

    role: str
    incarnation: Incarnation
    fact: str
    state: str


class LoopStopped(Event, frozen=True):
    """A scheduler or listener loop ended although its process lives (``cause`` says what stopped it)."""

    loop: str
    cause: str


class Sent(Event, frozen=True):
    """A control message left ``node`` for ``to``. ``serial`` pairs it with its Delivered or Lost."""

    to: str
    message: str
    incarnation: Incarnation
    serial: int


class Delivered(Event, frozen=True):
    """A control message arrived at ``node`` from ``sender``."""

    sender: str
    message: str
    incarnation: Incarnation
    serial: int


class Lost(Event, frozen=True):
    """A control message meant for ``node`` was lost (disconnect, crash, partition)."""

    sender: str
    message: str
    incarnation: Incarnation
    serial: int


class Requested(Event, frozen=True):
    """``node`` sent an HTTP request to ``server``. ``repeat`` counts earlier tries for the same purpose."""

    server: str
    route: str
    repeat: int


class Answered(Event, frozen=True):
    """The HTTP request of ``node`` ended: status code, or "refused", or "timeout"."""

    server: str
    route: str
    status: int | str


class Reserved(Event, frozen=True):
    """Pages of ``pool`` ("kv" or "aux") on ``node`` were handed to an incarnation."""

    pool: str
    incarnation: Incarnation
    pages: tuple[int, ...]


class Released(Event, frozen=True):
    """Pages went back to the free list of ``pool`` on ``node``; ``free`` is the pool's own count after it."""

    pool: str
    incarnation: Incarnation
    pages: tuple[int, ...]
    free: int


class Computed(Event, frozen=True):
    """The forward pass that fills ``chunk`` of the incarnation's KV, these pages of prefill rank ``node``, is over."""

    incarnation: Incarnation
    chunk: int
    pages: tuple[int, ...]


class WritePosted(Event, frozen=True):
    """A one-sided write was posted: from ``source_pages`` of ``node`` to ``target_pages`` of ``target``.

    incarnation: the *decode-side* incarnation whose pages were addressed. ``row`` is the aux row that the write
    also fills, or None. From here until WriteSettled bytes may be read at the source and placed at the target.
    """

    write: int
    incarnation: Incarnation
    target: str
    chunk: int
    last: bool
    source_pages: tuple[int, ...]
    target_pages: tuple[int, ...]
    row: int | None


class WriteLanded(Event, frozen=True):
    """Bytes of a write reached these pages of ``node`` (all of them, or a part of a partial write)."""

    write: int
    incarnation: Incarnation
    pages: tuple[int, ...]


class WriteSettled(Event, frozen=True):
    """No byte of this write will be read or placed any more. ``ok``: everything was placed."""

    write: int
    ok: bool


class Fenced(Event, frozen=True):
    """``node`` places what arrives itself, and refuses from now on what comes for its incarnation: no byte of a write
    to it will be placed any more, whether that write has settled or not.
    """

    incarnation: Incarnation


class Addressed(Event, frozen=True):
    """Decode rank ``node`` published its pages to prefill rank ``peer``.

    peer_epoch: process epoch of the peer as the decode rank knew it; current_epoch: as it really was.
    """

    incarnation: Incarnation
    peer: str
    peer_epoch: int
    current_epoch: int


class PageTag(NamedTuple):
    """What a page holds, as data: who wrote it, for whom, and which page of the prompt it is (``part``). Of ``length``
    pages in a row it is the first.
    """

    pair: Pair
    source: str
    part: int
    chunk: int
    length: int = 1


Contents = dict[str, tuple[PageTag | None, ...]]
"""For each prefill rank, what pages hold of it, in order."""


class Committed(Event, frozen=True):
    """Decode rank ``node`` started decoding from its pages.

    components: the prefill ranks that it expected to fill their share of every page.
    contents: for each of them, what every page of the prompt really holds of it, in order; None: nobody has looked.
    row_pair, row_source: for whom the aux row was filled, and by which prefill rank, as its content says.
    """

    incarnation: Incarnation
    components: tuple[str, ...]
    contents: Contents | None
    row_pair: Pair | None
    row_source: str | None = None


class CollectiveEntered(Event, frozen=True):
    """Rank ``node`` entered a collective of ``group``; all its ``ranks`` must agree on kind and shape.

    sequence: the how many-th of the group it is; where ranks do not count (the forward passes of a pipeline), a name.
    """

    group: str
    sequence: int | str
    kind: str
    shape: Any
    ranks: int


class Decided(Event, frozen=True):
    """Rank ``node`` applied a decision of its agreement group about a request: "admit", "conclude" or "drop"."""

    group: str
    rid: str
    outcome: str


class Queued(Event, frozen=True):
    """A request went from one scheduler queue to another; names are SGLang's metrics, "" is outside of all."""

    rid: str
    left: str
    entered: str

    def delta(self, queue: str) -> int:
        """By how much a queue is longer now."""
        return (self.entered == queue) - (self.left == queue)


class Stalled(Event, frozen=True):
    """A scheduler step of ``node`` waited ``blocked_s`` seconds for a peer (``on`` says for what)."""

    blocked_s: float
    on: str


class Waited(Event, frozen=True):
    """A request waits on ``node`` for a resource, until one of ``holders`` moves on. No holders: the wait is over."""

    pair: Pair
    resource: str
    holders: tuple[Pair, ...]


class GivenUp(Event, frozen=True):
    """Somebody outside gave the request up: its client left, or one side was told to abort it."""

    pair: Pair
    cause: str


class Resulted(Event, frozen=True):
    """The client got its answer. cause: what it was told when not ok. ttft_s: seconds to the first token."""

    rid: str
    pair: Pair
    ok: bool
    cause: str | None
    ttft_s: float | None


class FaultBegan(Event, frozen=True):
    """An injected fault took effect on ``node``. ``severs`` names what it cuts off meanwhile (``covers``)."""

    fault: str
    kind: str
    severs: tuple[str, ...]


class FaultEnded(Event, frozen=True):
    """An injected fault stopped acting."""

    fault: str
    kind: str


class Marked(Event, frozen=True):
    """Something that a scenario wants to have witnessed (a `sometimes` mark)."""

    mark: str


class NodeStopped(Event, frozen=True):
    """A process died; nothing is expected from it any more."""

    epoch: int


class NodeStarted(Event, frozen=True):
    """A process began a life; ``epoch`` counts its lives from 0."""

    epoch: int


class HealthReported(Event, frozen=True):
    """What the health endpoint of an engine says from now on."""

    healthy: bool


class Healed(Event, frozen=True):
    """The hostile phase is over: faults have stopped, restarts are done. Liveness must now come true."""


class Surveyed(Event, frozen=True):
    """The state of an idle node at the end of the healed phase.

    tables: (name, entries) of every per-room table, queue, pool in use. gauges: (metric name, reported value).
    overdue: entries whose expiry time has passed although nobody removed them.
    """

    tables: tuple[tuple[str, int], ...]
    gauges: tuple[tuple[str, float], ...]
    overdue: int


class Violated(Event, frozen=True):
    """An invariant does not hold: ``invariant`` is its id, ``text`` says what was seen."""

    invariant: str
    pair: Pair | None
    text: str


EVENTS: Final[dict[str, type[Any]]] = {kind.__name__: kind for kind in Event.__subclasses__()}
"""Every event above, by its name in a trace."""

_ENCODER: Final = msgspec.json.Encoder()
DECODER: Final = msgspec.json.Decoder(Union[tuple(EVENTS.values())])  # noqa: UP007  (built at run time)
"""Makes an event of its JSON. Raises ValueError for what is none, or has a field of another type."""


class Stream:
    """Hands each event to those who asked for its type: invariant monitors, gauges, a recorder.

    An event type that nobody asked for costs its producer one look (``wants``), so a run that is not recorded
    does not pay for its trace.
    """

    def __init__(self) -> None:
        self.observers: dict[type[Any], list[Callable[[Any], None]]] = {cls: [] for cls in EVENTS.values()}
        self.recording = False
        self.wants: Callable[[type[Any]], object] = self.observers.__getitem__  # true if anybody listens for this type

    def subscribe(self, event_type: type[Any], observer: Callable[[Any], None]) -> None:
        """Call ``observer`` with every later event of this type, in order of subscription."""
        self.observers[event_type].append(observer)

    def subscribe_all(self, observer: Callable[[Any], None]) -> None:
        """Call ``observer`` with every later event of any type, before the observers of that type."""
        self.recording = True
        for observers in self.observers.values():
            observers.insert(0, observer)

    def emit(self, event: Any) -> None:
        """Deliver one event."""
        for observer in self.observers[type(event)]:
            observer(event)


def encode(event: Event) -> str:
    """One event as one JSON line (no newline). Tuples become lists; ``decode`` turns them back."""
    return _ENCODER.encode(event).decode()


def decode(line: str | bytes, where: str = "trace") -> Any:
    """The event that one JSON line holds. Raises BadInput naming ``where`` when it is not one."""
    try:
        return DECODER.decode(line)
    except (ValueError, RecursionError) as error:
        raise BadInput(f"{where}: {error}") from None


def read_header(line: str, where: str = "trace") -> dict[str, Any]:
    """The header object of a trace. Raises BadInput when the line is not one."""
    try:
        header = json.loads(line)
    except json.JSONDecodeError:
        header = None
    if not isinstance(header, dict) or header.get("kvpoll_trace") not in VERSIONS:
        raise BadInput(f'{where}: a kvpoll trace starts with a header line {{"kvpoll_trace": 1, ...}}')
    return header


def read_trace(file: IO[str], name: str) -> tuple[dict[str, Any], Iterator[Any]]:
    """Header and events of an open trace file, streaming. Errors name ``name`` and the line."""
    return read_header(file.readline(), f"{name}:1"), _events(file, name)


def decoder() -> Callable[[Any], list[Any]]:
    """A function from the next line of one trace, of any release, to its events. It may raise ValueError."""
    upgraded = Upgrader()

    def events_of(line: Any) -> list[Any]:
        if line[:5] in BEGINNINGS:
            return list(map(DECODER.decode, upgraded(line)))
        return [DECODER.decode(line)]

    return events_of


def _events(lines: Iterable[str], name: str) -> Iterator[Any]:
    last, events_of = -math.inf, decoder()
    for number, line in enumerate(lines, start=2):
        try:
            events = events_of(line) if line.strip() else []
        except (ValueError, RecursionError) as error:
            raise BadInput(f"{name}:{number}: {error}") from None
        for event in events:
            if event.t < last:
                raise BadInput(f"{name}:{number}: time {event.t} is before {last}; events must be sorted by time")
            last = event.t
            yield event
