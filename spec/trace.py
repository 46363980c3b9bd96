"""Defines the trace format: the events that explorer, simulator, runtime and validator share.

A trace is JSON lines. The first line is a header object (``{"kvpoll_trace": 1, ...}``: spec,
scenario and profile identity, seed, topology); each later line is one event,
``{"event": "Stepped", "t": seconds, ...}``. Times are seconds since the start of the trace. Nodes
are named by what they are: ``R`` the router, ``B0`` the bootstrap server of prefill engine 0,
``P0/dp1/pp0/tp1`` a prefill rank, ``D0/dp0/tp1`` a decode rank (dimensions of size one are left
out, so a lone rank is ``P0``).

Invariants (``spec/invariants/``) read these events and nothing else, so the same invariants check a
simulation, an exhaustive search and a production log alike.
"""

from __future__ import annotations

import functools
import json
import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import IO, Any, ClassVar, Final, Literal, NamedTuple, Self, Union

import msgspec

from kvpoll.spec import file_limits
from kvpoll.spec.evidence.rendering import Evidence, Remark
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.source import BadInput
from kvpoll.spec.vocabulary import Incarnation

FORMAT_1_BEGINNINGS: Final = ('{"t":', b'{"t":')
"""How an event's line begins in format 1. In the later ones it begins with "event"."""

WITH_ASSIGNED: Final = 3
WITH_PEERS: Final = 4
WITH_CALLS: Final = 5
WITH_END: Final = 6
VERSIONS: Final = (1, WITH_ASSIGNED, WITH_PEERS, WITH_CALLS, WITH_END)
"""``kvpoll_trace`` has one of these values.

The third format adds ``Assigned``, the fourth ``FaultBegan.peer``, ``Overwritten`` and ``Misread``,
the fifth ``Called``. The sixth promises ``Ended``. A trace has the lowest number that can hold it.
"""

NODE_FIELDS: Final = ("node", "to", "sender", "peer", "server", "target", "row_source")
"""The fields of events that name a process."""

Pair = tuple[int, int]
"""A (room, attempt) identifies one request on both the prefill and the decode side."""

Detail = int | float | str | bool | None | tuple[int | float | str | bool | None, ...]
"""A fact carries a payload of this type."""


@functools.lru_cache(maxsize=4096)
def engine_of(node: str) -> str:
    """Return the engine that a node belongs to: ``P0`` for ``P0/dp1/tp0``."""
    return NodeName.parse(node).engine


def is_of(node: str, name: str) -> bool:
    """Return whether ``node`` is the process ``name``, or a rank of the engine ``name``."""
    return node == name or node.startswith(name + "/")


def covers(target: str, node: str) -> bool:
    """Return whether a fault's target includes this node. "*" is every node, and "P0" all its
    ranks.
    """
    return target == "*" or is_of(node, target)


class Event(
    msgspec.Struct, frozen=True, gc=False, tag_field="event", tag=True, forbid_unknown_fields=True
):
    """All events derive from this class. An event's name in a trace is the name of its class.

    t: seconds since the start of the trace.
    node: the process on which it happened.
    """

    SHARED: ClassVar = True
    """The explorer holds events by reference."""

    t: float
    node: str

    def _replace(self, **changes: Any) -> Self:
        """Return a copy of the event with other field values."""
        return msgspec.structs.replace(self, **changes)

    def fits(self, pattern: Mapping[str, Any]) -> bool:
        """Return whether the event has every field value in ``pattern``.

        The key "event" matches the class name. A string that ends with * matches as a prefix. The
        name of an engine or a replica matches all its ranks.
        """
        for name, wanted in pattern.items():
            value = type(self).__name__ if name == "event" else getattr(self, name, None)
            if isinstance(wanted, str) and wanted.endswith("*"):
                matches = str(value).startswith(wanted[:-1])
            elif name in NODE_FIELDS:
                matches = is_of(str(value), str(wanted))
            else:
                matches = value == wanted
            if not matches:
                return False
        return True


class Admitted(Event, frozen=True):
    """The router accepted a request and dispatched it to these ranks, which must all finish it.

    A router that gives the decode leg to another replica reports the request again, with the new
    ranks.

    rid: the request id.
    writers: for each decode rank, the prefill ranks that must write to it; the first also fills its
        aux row. () if unknown.
    share: the fraction of these ranks' capacity that the request takes, according to the topology.
        0.0 if unknown.
    """

    rid: str
    pair: Pair
    prefill: tuple[str, ...]
    decode: tuple[str, ...]
    writers: tuple[tuple[str, ...], ...] = ()
    share: float = 0.0


class Assigned(Event, frozen=True):
    """An engine that gives its ranks no attempt numbers admitted the router's ``request`` as
    ``incarnation``.

    The rank never sees ``request``. Without this event, room and attempt are the same in both.
    """

    incarnation: Incarnation
    request: Pair


class Stepped(Event, frozen=True):
    """A room's state machine took a step that changed its state or emitted an action.

    role: "sender" (prefill) or "receiver" (decode).
    incarnation: the room's own, before the step (after it, if the step opened the room).
    fact_incarnation: the one that the fact was addressed to; the two differ if the fact is stale.
    cause: the room's first failure cause once it has failed, else None.
    actions: the names of the emitted actions, in order.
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
    """A machine received a fact that its table declares illegal in ``state``. Its state did not
    change.
    """

    role: str
    incarnation: Incarnation
    fact: str
    state: str


class LoopStopped(Event, frozen=True):
    """A scheduler or listener loop ended because of ``cause``, although its process is still
    running.
    """

    loop: str
    cause: str


class Sent(Event, frozen=True):
    """A control message left ``node``. ``serial`` pairs it with its Delivered or Lost."""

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
    """``node`` sent an HTTP request to ``server``.

    repeat: the number of earlier tries for the same purpose.
    """

    server: str
    route: str
    repeat: int


class Answered(Event, frozen=True):
    """An HTTP request of ``node`` ended.

    status: the status code, "refused" or "timeout".
    """

    server: str
    route: str
    status: int | str


class Reserved(Event, frozen=True):
    """Pages of ``pool`` ("kv" or "aux") on ``node`` were allocated to an incarnation."""

    pool: str
    incarnation: Incarnation
    pages: tuple[int, ...]


class Released(Event, frozen=True):
    """Pages went back to the free list of ``pool`` on ``node``.

    free: the pool's number of free pages afterwards.
    """

    pool: str
    incarnation: Incarnation
    pages: tuple[int, ...]
    free: int


class Computed(Event, frozen=True):
    """Rank ``node`` finished the forward pass that fills ``pages`` with ``chunk`` of the request's
    KV cache. A decode rank does that only for a prompt whose KV it has not got from prefill.
    """

    incarnation: Incarnation
    chunk: int
    pages: tuple[int, ...]


class WritePosted(Event, frozen=True):
    """A one-sided write was posted: from ``source_pages`` of ``node`` to ``target_pages`` of
    ``target``.

    incarnation: the *decode-side* incarnation whose pages were addressed.
    row: the aux row that the write also fills, or None.

    Until WriteSettled, bytes may be read at the source and placed at the target.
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
    """Bytes of a write reached these pages of ``node`` (all of them, or a part of a
    partial write).
    """

    write: int
    incarnation: Incarnation
    pages: tuple[int, ...]


class WriteSettled(Event, frozen=True):
    """No byte of this write will be read or placed any more. ``ok``: everything was placed."""

    write: int
    ok: bool


class Fenced(Event, frozen=True):
    """Decode rank ``node`` has fenced this incarnation's pages against further writes.

    No further byte of such a write is placed, whether or not the write has settled.
    """

    incarnation: Incarnation


class Addressed(Event, frozen=True):
    """Decode rank ``node`` published its pages to prefill rank ``peer``.

    peer_epoch: the peer's process epoch as decode knew it.
    current_epoch: the peer's actual epoch.
    """

    incarnation: Incarnation
    peer: str
    peer_epoch: int
    current_epoch: int


class PageTag(NamedTuple):
    """Identifies the contents of ``length`` consecutive pages.

    pair: the request that they were written for.
    source: the prefill rank that wrote them.
    part: the index of the first of them in the prompt.
    chunk: the prefill chunk that they belong to.
    """

    pair: Pair
    source: str
    part: int
    chunk: int
    length: int = 1


Contents = dict[str, tuple[PageTag | None, ...]]
"""Maps each prefill rank to the tags of what it wrote to a request's pages, in page order."""


class Committed(Event, frozen=True):
    """Decode rank ``node`` started decoding from its pages.

    components: the prefill ranks that were expected to fill their share of every page.
    contents: what the pages actually hold from each of them, or None if that was not inspected.
    row_pair, row_source: the request and the prefill rank that the content of the aux row names.
    """

    incarnation: Incarnation
    components: tuple[str, ...]
    contents: Contents | None
    row_pair: Pair | None
    row_source: str | None = None


class Overwritten(Event, frozen=True):
    """A write for ``pair`` landed in a page that the engine's own allocator had taken back.

    holder: the request that has the page now, or None if it is free.
    posted_by: the source line that posted the write.
    """

    pair: Pair | None
    pool: str
    page: int
    holder: Pair | None
    posted_by: str


class Misread(Event, frozen=True):
    """A forward pass of ``node`` used wrong data.

    what: the data that it wanted, such as "KV of token 3".
    found: what was there.
    """

    pair: Pair
    what: str
    found: str


class Called(Event, frozen=True):
    """An engine called its connector. No invariant reads this.

    call: the method with its arguments.
    result: what it returned, if anything.
    code: the connector's source line.
    """

    pair: Pair | None
    call: str
    result: str
    code: str


class CollectiveEntered(Event, frozen=True):
    """Rank ``node`` entered a collective of ``group``. All ranks of the group must agree on
    ``kind`` and ``shape``.

    sequence: the collective's number in the group, or a name where ranks keep no count (a
        pipeline's forward passes).
    ranks: the size of the group.
    """

    group: str
    sequence: int | str
    kind: str
    shape: Any
    ranks: int


class Decided(Event, frozen=True):
    """Rank ``node`` applied a decision of its agreement group about a request: "admit", "conclude"
    or "drop".
    """

    group: str
    rid: str
    outcome: str


class Queued(Event, frozen=True):
    """A request moved between scheduler queues, which have the names of SGLang's metrics. "" is no
    queue.
    """

    rid: str
    left: str
    entered: str

    def delta(self, queue: str) -> int:
        """Return the change in the length of ``queue``: -1, 0 or 1."""
        return (self.entered == queue) - (self.left == queue)


class Stalled(Event, frozen=True):
    """A scheduler step of ``node`` was blocked on a peer for ``blocked_s`` seconds.

    on: what it waited for.
    """

    blocked_s: float
    on: str


class Waited(Event, frozen=True):
    """A request waits on ``node`` for a resource that ``holders`` have. No holders means that the
    wait has ended.
    """

    pair: Pair
    resource: str
    holders: tuple[Pair, ...]


class GivenUp(Event, frozen=True):
    """A request was abandoned from outside the protocol: its client disconnected, or an engine
    aborted it.
    """

    pair: Pair
    cause: str


class Resulted(Event, frozen=True):
    """The client received its response.

    cause: the error, if not ``ok``.
    ttft_s: the time to the first token, or None if not ``ok``.
    """

    rid: str
    pair: Pair
    ok: bool
    cause: str | None
    ttft_s: float | None


class FaultBegan(Event, frozen=True, omit_defaults=True):
    """An injected fault took effect on ``node``.

    severs: the targets that it makes unreachable (see ``covers``).
    peer: from where they are unreachable, if not from everywhere.
    """

    fault: str
    kind: str
    severs: tuple[str, ...]
    peer: str = "*"


class FaultEnded(Event, frozen=True):
    """An injected fault stopped acting."""

    fault: str
    kind: str


class Marked(Event, frozen=True):
    """A named situation occurred. Scenarios list the marks that they expect, to prove that a run
    reached them.
    """

    mark: str


class NodeStopped(Event, frozen=True):
    """The process instance ``epoch`` of ``node`` died. The invariants expect nothing further from
    it.
    """

    epoch: int


class NodeStarted(Event, frozen=True):
    """A process started or restarted. ``epoch`` counts its instances from 0."""

    epoch: int


class HealthReported(Event, frozen=True):
    """The health endpoint of an engine reports ``healthy`` from now on."""

    healthy: bool


class Healed(Event, frozen=True):
    """The fault phase has ended and every process is up again. From here on the liveness invariants
    must hold.
    """


class Surveyed(Event, frozen=True):
    """An idle node was inspected at the end of the recovery phase, for the leak checks.

    tables: (name, number of entries) of every per-room table, queue and pool.
    gauges: (metric name, reported value).
    overdue: the number of entries that have expired but were not removed.
    """

    tables: tuple[tuple[str, int], ...]
    gauges: tuple[tuple[str, float], ...]
    overdue: int


class Ended(Event, frozen=True):
    """A simulated run has reached its end. Without this last event, its trace has no verdict."""


class Violated(Event, frozen=True, gc=True, dict=True):
    """An invariant was violated.

    invariant: its id.
    pair: the request concerned, if any.
    text: what was observed.
    """

    invariant: str
    pair: Pair | None
    text: str

    @functools.cached_property
    def evidence(self) -> Evidence:
        """Return what was observed, as data. A trace stores only the text, so this is no field."""
        return Remark(str(self.text))

    def with_evidence(self, evidence: Evidence) -> Violated:
        """Return a copy with this evidence, and its text."""
        copy = self._replace(text=evidence.text)
        vars(copy)["evidence"] = evidence
        return copy

    def __reduce__(self) -> tuple[Any, ...]:
        return Violated, msgspec.structs.astuple(self), vars(self)


EVENTS: Final[dict[str, type[Any]]] = {kind.__name__: kind for kind in Event.__subclasses__()}
"""Holds every event above, by its name in a trace."""

_ENCODER: Final = msgspec.json.Encoder()
DECODER: Final = msgspec.json.Decoder(Union[tuple(EVENTS.values())])  # noqa: UP007  (built at run time)
"""Decodes one event from JSON. Raises ValueError for an unknown event or a field of the
wrong type.
"""


class Stream:
    """Dispatches each event to the subscribers of its type: invariant monitors, gauges, a recorder.

    A producer can ask ``wants(event_type)`` before it builds an event, so a run that is not
    recorded does not pay for its trace.
    """

    def __init__(self) -> None:
        self.observers: dict[type[Any], list[Callable[[Any], None]]] = {
            cls: [] for cls in EVENTS.values()
        }
        self.recording = False
        # It returns the type's subscribers, so it is true if there are any. A method would add a
        # Python call to every event.
        self.wants: Callable[[type[Any]], object] = self.observers.__getitem__

    def subscribe(self, event_type: type[Any], observer: Callable[[Any], None]) -> None:
        """Call ``observer`` with every later event of this type, in order of subscription."""
        self.observers[event_type].append(observer)

    def subscribe_all(self, observer: Callable[[Any], None]) -> None:
        """Call ``observer`` with every later event of any type, before the observers of
        that type.
        """
        self.recording = True
        for observers in self.observers.values():
            observers.insert(0, observer)

    def emit(self, event: Any) -> None:
        """Deliver one event."""
        for observer in self.observers[type(event)]:
            observer(event)


def encode(event: Event) -> str:
    """Encode an event as one JSON line without a newline. Tuples become lists."""
    return _ENCODER.encode(event).decode()


def decode(line: str | bytes, where: str = "trace") -> Any:
    """Decode one JSON line of the current format. Raises BadInput, prefixed with ``where``, if it
    is not an event.
    """
    try:
        return DECODER.decode(line)
    except (ValueError, RecursionError) as error:
        raise BadInput(f"{where}: {error}") from None


def read_header(line: str, where: str = "trace") -> dict[str, Any]:
    """Decode the first line of a trace. Raises BadInput, prefixed with ``where``, if it is not a
    header.
    """
    try:
        header = json.loads(line)
    except (ValueError, RecursionError):
        header = None
    if not isinstance(header, dict) or header.get("kvpoll_trace") not in VERSIONS:
        raise BadInput(
            f'{where}: a kvpoll trace starts with a header line {{"kvpoll_trace": 1, ...}}'
        )
    return header


def read_trace(file: IO[str], name: str) -> tuple[dict[str, Any], Iterator[Any]]:
    """Return the header of a trace file of any release, and a lazy iterator over its events.

    Raises BadInput with ``name`` and the line number for a bad header and, during iteration, for a
    line that is not an event or is out of time order.
    """
    lines = file_limits.TRACE_LINE.lines(file, name)
    return read_header(next(lines, ""), f"{name}:1"), _events(lines, name)


def decoder() -> Callable[[Any], list[Any]]:
    """Make a function that decodes the lines of one trace of any release, in order, each into a
    list of events.

    The function raises ValueError for a line that is not an event.
    """
    upgraded = None

    def events_of(line: Any) -> list[Any]:
        nonlocal upgraded
        if line[:5] not in FORMAT_1_BEGINNINGS:
            return [DECODER.decode(line)]
        if upgraded is None:
            from kvpoll.spec.migrations.traces import Upgrader

            upgraded = Upgrader()
        return list(map(DECODER.decode, upgraded(line)))

    return events_of


def _events(lines: Iterable[str], name: str) -> Iterator[Any]:
    last = -math.inf
    events_of = decoder()
    for number, line in enumerate(lines, start=2):
        try:
            events = events_of(line) if line.strip() else []
        except (ValueError, RecursionError) as error:
            raise BadInput(f"{name}:{number}: {error}") from None
        for event in events:
            if event.t < last:
                raise BadInput(
                    f"{name}:{number}: time {event.t} is before {last}; "
                    "events must be sorted by time"
                )
            last = event.t
            yield event
