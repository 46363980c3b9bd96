"""A case of the fuzzer: a topology, a set-up and a list of steps, as plain data.

Every step makes sense by itself, and every fault ends by itself. So any steps can be removed from a
case.
"""

from __future__ import annotations

import functools
import itertools
import shlex
from collections.abc import Iterable
from typing import Annotated, Final, Literal, NamedTuple

import msgspec
from msgspec import Meta

from kvpoll.fuzzing.given import Given
from kvpoll.sim.inputs.faults import table
from kvpoll.spec.fault_traits import kinds_with
from kvpoll.spec.source import nearest

Side = Literal["prefill", "decode"]
Target = Literal["bootstrap", "prefill", "decode"]
Part = Literal["aux", "window", "mamba", "cache"]
FaultKind = str
Route = Literal["both", "prefill_lost", "decode_lost", "prefill_rejects", "decode_rejects", "local"]
Pages = Annotated[int, Meta(ge=5, le=256)]
Size = Literal[1, 2, 4]
Seconds = Annotated[float, Meta(ge=0, le=3600)]

SIDES: Final[tuple[Side, Side]] = ("prefill", "decode")
SERVER: Final = "B0"
REQUESTS_MAX: Final = 32
ROOM_BASE: Final = 7000
"""Is added to the room of a step, so that a room cannot be mistaken for a rank or a count."""

PAGE_TOKENS, WINDOW_TOKENS, CHUNK_TOKENS = 16, 32, 32
PROMPT_MAX, ANSWER_MAX = 100, 36
"""In tokens. The longest request fits into a pool of ten pages."""

LATE_S: Final = 8.0
"""A leg that is later than this counts among the ``ingredients`` of its case."""

ALIASES: Final[dict[str, str]] = {
    name: kind.fuzz.get("alias", name) for name, kind in table().items() if "fuzz" in kind.tools
}
"""The fuzzer's kinds in ``spec/faults.toml``, with the released names that a ``Fault`` holds."""

KINDS: Final = {alias: table()[name] for name, alias in ALIASES.items()}
"""The table's entries, by those released names."""

FAULTS: Final[dict[str, str]] = {alias: kind.fuzz["step"] for alias, kind in KINDS.items()}


@functools.cache
def faults_with(trait: str) -> tuple[str, ...]:
    """Return the fuzzer's names of the faults that have a trait in ``spec/faults.toml``."""
    return tuple(dict.fromkeys(ALIASES[name] for name in kinds_with(trait) if name in ALIASES))


COMMANDS: Final = faults_with("command")
"""The faults that are an operator's commands to a whole engine."""

LIBRARY_FAULTS: Final = faults_with("in_library")
"""The faults that wait for a call of the transfer library, at either end of which their rank is."""

START_FAULTS: Final = faults_with("in_setup")
"""The faults that restart an engine, and then wait for a call with which their rank sets up its
library.
"""

CALL_FAULTS: Final = faults_with("in_call")
"""The faults that wait for any call that their rank makes into a library."""

THREAD_HOLD: Final = "thread_hold"
"""The fault that waits for a background thread's access to a table. Only the sweep generates it."""

ARMED_FAULTS: Final = (*LIBRARY_FAULTS, *START_FAULTS, *CALL_FAULTS, THREAD_HOLD)
"""All faults that wait for a call, and so may never fire."""

ROUTES: Final = {
    "both": "",
    "prefill_lost": ", which never reaches prefill",
    "decode_lost": ", which never reaches decode",
    "prefill_rejects": ", which prefill rejects",
    "decode_rejects": ", which decode rejects",
    "local": ", which decode serves alone",
}


class Data(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The default of a field is its simplest value, which the shrinker tries first."""


class Node(NamedTuple):
    """One process: a rank, or the bootstrap server. name: as in traces, such as ``P0/dp1/tp0``.
    engine: 0 or 1.
    """

    name: str
    side: str
    dp: int = 0
    pp: int = 0
    tp: int = 0
    engine: int = 0


class Engine(Data, frozen=True):
    """The parallel sizes of one side. tp: of one DP rank."""

    tp: Size = 1
    dp: Size = 1
    pp: Size = 1


class Topology(Data, frozen=True):
    """One prefill engine with its bootstrap server, one decode engine, and a router.

    balance: prefill's ``--load-balance-method``. router_cancels: the router aborts the other leg of
        a failed request.
    second: the side that has another engine of the same sizes, which no fault hits.
    alone: there is no prefill, and decode serves whole requests. That is how a cache runs without a
        transfer connector.
    """

    prefill: Engine = Engine()
    decode: Engine = Engine()
    balance: Literal["follow_bootstrap_room", "round_robin"] = "follow_bootstrap_room"
    router_cancels: bool = True
    second: Side | None = None
    alone: bool = False

    @property
    def sides(self) -> tuple[Side, ...]:
        """The sides that have an engine."""
        return ("decode",) if self.alone else SIDES

    def engine(self, side: str) -> Engine:
        """The sizes of "prefill" or "decode". The bootstrap server belongs to prefill."""
        return self.decode if side == "decode" else self.prefill

    def ranks(self, side: str, dp: int | None = None, engine: int = 0) -> list[Node]:
        """The ranks of one engine, or of one of its DP ranks."""
        sizes, found = {axis: getattr(self.engine(side), axis) for axis in ("dp", "pp", "tp")}, []
        for place in itertools.product(*map(range, sizes.values())):
            parts = [
                f"/{axis}{index}"
                for axis, index in zip(sizes, place, strict=True)
                if sizes[axis] > 1
            ]
            found.append(
                Node(f"{side[0].upper()}{engine}{''.join(parts)}", side, *place)._replace(
                    engine=engine
                )
            )
        return [
            node
            for node in found
            if dp in (None, node.dp) and not (self.alone and side == "prefill")
        ]

    def nodes(self) -> list[Node]:
        """All processes, in the order in which they start."""
        first = [Node(SERVER, "bootstrap"), *self.ranks("prefill"), *self.ranks("decode")]
        server = [Node("B1", "bootstrap", engine=1)] * (self.second == "prefill")
        return first + server + (self.ranks(self.second, engine=1) if self.second else [])


class Setup(Data, frozen=True):
    """How the engines are configured.

    prefill_pages, decode_pages: each pool holds so many times ``PAGE_TOKENS`` tokens. slots: the
        most running requests.
    options: the features that are on, from those that the driver lists.
    """

    prefill_pages: Pages = 64
    decode_pages: Pages = 64
    slots: Annotated[int, Meta(ge=1, le=40)] = 40
    options: tuple[str, ...] = ()

    def pages(self, side: str) -> int:
        """The size of the pool of "prefill" or "decode"."""
        return self.decode_pages if side == "decode" else self.prefill_pages


class Request(Data, frozen=True, tag="request", tag_field="step"):
    """The router sends a request to both sides, unless ``route`` is another of ``ROUTES``.

    dp_shift: it goes to the prefill DP rank so many after the one that the balancing chooses, and
    decode is not told.
    late: the side that gets it ``late_s`` after the other. tokens, answer: the lengths of its
    prompt and its output.
    shared: so many of its first tokens are from the shared text number ``text``. answered: so many
    of the next ones are the model's answer to those, as in the next turn of a conversation. second:
    it uses the second engine.
    fields: further request fields, by the names that the driver lists.
    """

    room: Annotated[int, Meta(ge=1, le=999)] = 1
    dp_shift: Annotated[int, Meta(ge=0, le=3)] = 0
    late: Side | None = None
    late_s: Seconds = 0.0
    tokens: Annotated[int, Meta(ge=1, le=PROMPT_MAX)] = 4
    answer: Annotated[int, Meta(ge=1, le=ANSWER_MAX)] = 2
    shared: Annotated[int, Meta(ge=0, le=PROMPT_MAX)] = 0
    route: Route = "both"
    second: bool = False
    text: Annotated[int, Meta(ge=0, le=9)] = 0
    answered: Annotated[int, Meta(ge=0, le=PROMPT_MAX)] = 0
    fields: tuple[str, ...] = ()


class Retry(Data, frozen=True, tag="retry", tag_field="step"):
    """The router sends one leg again, with the same parameters: of the latest request, or of one
    ``back`` before it.
    """

    side: Side
    back: Annotated[int, Meta(ge=0)] = 0


class Abort(Data, frozen=True, tag="abort", tag_field="step"):
    """One side is told to abort a request: the latest one, or the one ``back`` requests
    before it.
    """

    side: Side
    back: Annotated[int, Meta(ge=0)] = 0


class Reset(Data, frozen=True, tag="reset", tag_field="step"):
    """An operator resets a side's prefix cache and its connector's cache. preempts: also its
    running requests.
    """

    side: Side
    preempts: bool = False


class Wait(Data, frozen=True, tag="wait", tag_field="step"):
    """The schedulers take ``turns`` steps, and then run for ``for_s``. Nothing runs between two
    other steps.

    until: before that, they run for up to a second, until the latest request has reached decode, a
    transfer has been posted, the latest request has its answer, or a thread is held.
    """

    turns: Annotated[int, Meta(ge=0, le=1000)] = 0
    for_s: Seconds = 0.0
    until: Literal["decode", "transfer", "answer", "hold"] | None = None


class Fault(Data, frozen=True, tag="fault", tag_field="step"):
    """A fault of the bootstrap server or of one rank, for ``for_s``. rank: its index on its side,
    modulo their number.

    late_start: the server, or the whole engine, starts late; the position of this step does not
    matter.
    crash: SIGKILL. A rank takes its engine down, and prefill its bootstrap server. They restart
    empty.
    pause: SIGSTOP. slow: the process runs only for a moment every two seconds.
    message_delay, message_drop: after ``spared`` more, its ZeroMQ messages are held until the fault
    ends, or lost. The bootstrap server's HTTP responses can be lost too. ``kvpoll list faults`` has
    all kinds, with both names.
    ``START_FAULTS``: the engine restarts at this step. If the fault makes it exit, it is started
    once more.
    part: a fault of a transfer waits for one that writes to this pool. Only "cache" hits those of a
    cache.
    call: the library call that one of ``CALL_FAULTS`` or ``START_FAULTS`` waits for. It is a name,
    or the position among the different calls that the rank makes from now on. A position lets the
    generator aim at every call of a connector without knowing them. For ``THREAD_HOLD``, it is the
    name of an access to a table, as a finding shows it.
    """

    kind: FaultKind
    target: Target
    for_s: Seconds
    rank: Annotated[int, Meta(ge=0)] = 0
    spared: Annotated[int, Meta(ge=0, le=1000)] = 0
    part: Part | None = None
    call: str | Annotated[int, Meta(ge=0)] | None = None

    def __post_init__(self) -> None:
        msgspec.structs.force_setattr(self, "kind", ALIASES.get(self.kind, self.kind))
        if self.kind not in FAULTS:
            raise ValueError(
                f"the fuzzer has no fault {self.kind!r}{nearest(self.kind, {*ALIASES, *FAULTS})}"
            )

        if self.call is not None and self.kind not in (*CALL_FAULTS, *START_FAULTS, THREAD_HOLD):
            raise ValueError(f"{self.kind} takes no `call`; use {' or '.join(CALL_FAULTS)}")

    def has(self, trait: str) -> bool:
        """Return whether its kind has a trait in ``spec/faults.toml``."""
        return self.kind in faults_with(trait)

    @property
    def aims_at_call(self) -> bool:
        """Whether it waits for a call of a declared interface, and not for an act of a ``Port``."""
        return self.kind in CALL_FAULTS or self.call is not None

    @property
    def name(self) -> str:
        """Its kind as traces and the other tools name it."""
        names = [name for name, alias in ALIASES.items() if alias == self.kind]
        return max(
            names, key=lambda name: name.startswith("bootstrap") == (self.target == "bootstrap")
        )


Step = Request | Abort | Wait | Fault | Retry | Reset


def count_requests(steps: Iterable[Step]) -> int:
    """Return how many requests the router sends for these steps, including retries."""
    return sum(isinstance(step, Request | Retry) for step in steps)


class Case(Data, frozen=True):
    """What the fuzzer runs once.

    timeout_s: the timeouts of a transfer, such as SGLang's bootstrap and waiting timeouts, whose
        default is 300.
    interleaving: seeds the order in which ranks and threads run. With 0, a thread runs until it
        waits.
    given: the user's engine flags and request fields, which shrinking keeps.
    """

    topology: Topology = Topology()
    steps: tuple[Step, ...] = ()
    timeout_s: Annotated[int, Meta(ge=1, le=3600)] = 30
    setup: Setup = Setup()
    interleaving: Annotated[int, Meta(ge=0)] = 0
    given: Given = Given()

    def __post_init__(self) -> None:
        if count_requests(self.steps) > REQUESTS_MAX:
            raise ValueError(f"a case has at most {REQUESTS_MAX} requests")


def count_disturbances(case: Case) -> int:
    """Count the faults, aborts, retries and resets of a case, and the mistakes of its router."""
    requests = [step for step in case.steps if isinstance(step, Request)]
    misrouted = [step for step in requests if step.late or step.dp_shift or step.route != "both"]
    reused_rooms = len(requests) - len({request.room for request in requests})
    others = [step for step in case.steps if not isinstance(step, Request | Wait)]
    return len(misrouted) + reused_rooms + len(others)


def late_starts(case: Case) -> tuple[Fault, ...]:
    """The steps that act before the cluster starts."""
    return tuple(
        step for step in case.steps if isinstance(step, Fault) and step.kind == "late_start"
    )


def deployment(case: Case) -> Case:
    """The part of a case that decides how its cluster starts."""
    topology = msgspec.structs.replace(case.topology, router_cancels=True)
    return Case(topology, late_starts(case), case.timeout_s, case.setup, given=case.given)


def ingredients(case: Case) -> frozenset[str]:
    """What a case has besides plain requests on one pair of ranks. Findings are grouped by this."""
    topology = case.topology
    rooms = [step.room for step in case.steps if isinstance(step, Request)]
    found = {
        "room reuse": len(set(rooms)) < len(rooms),
        "no cancelling router": not topology.router_cancels,
        topology.balance: topology.balance != Topology().balance,
        f"second {topology.second}": topology.second is not None,
    }
    for side in SIDES:
        found |= {
            f"{side} {axis}": size > 1
            for axis, size in msgspec.structs.asdict(topology.engine(side)).items()
        }
    names = {name for name, is_there in found.items() if is_there} | set(case.setup.options)
    for step in case.steps:
        if isinstance(step, Fault) and step.kind in START_FAULTS:
            names |= {step.kind, f"{step.target} crash"}
        elif isinstance(step, Fault):
            names.add(step.kind if step.kind in ARMED_FAULTS else f"{step.target} {step.kind}")
        elif isinstance(step, Abort | Retry | Reset):
            names.add(f"{step.side} {type(step).__name__.lower()}")
        elif isinstance(step, Request):
            names |= {step.route, *step.fields} - {"both"}
            names |= {"dp override"} if step.dp_shift % topology.prefill.dp else set()
            names |= {f"{step.late} very late"} if step.late and step.late_s > LATE_S else set()
    return frozenset(names)


def circumstances(case: Case) -> frozenset[str]:
    """The sizes and times of a case that are special. The shrinker removes those that a violation
    does not need.
    """
    requests = [step for step in case.steps if isinstance(step, Request)]
    faults = [step for step in case.steps if isinstance(step, Fault)]
    prefill, decode = case.topology.prefill.tp, case.topology.decode.tp
    found = {
        "shared prefix": any(each.shared for each in requests),
        "small pools": case.setup != Setup(options=case.setup.options),
        "tiny pool": min(map(case.setup.pages, SIDES)) * PAGE_TOKENS < PROMPT_MAX,
        "fault past the timeout": any(each.for_s >= case.timeout_s for each in faults),
        "tp 4": max(prefill, decode) == 4,
    }
    found |= {f"{each.part} transfer": True for each in faults if each.part}
    found |= {f"{fault.call} call": True for fault in faults if isinstance(fault.call, str)}
    for name, rest in (
        ("prompt just short of a page", PAGE_TOKENS - 1),
        ("whole pages", 0),
        ("prompt just past a page", 1),
    ):
        found[name] = any(each.tokens % PAGE_TOKENS == rest for each in requests)
    return frozenset(name for name, is_there in found.items() if is_there)


def describe(case: Case) -> list[str]:
    """A case in words: the deployment, and then one line for each step."""
    topology, setup, parts = case.topology, case.setup, []
    for side in SIDES[topology.alone :]:
        sizes = [
            f"{axis}={size}"
            for axis, size in msgspec.structs.asdict(topology.engine(side)).items()
            if size > 1
        ]
        pages = f" and {setup.pages(side)} pages" * (setup.pages(side) != Setup().pages(side))
        flags = f" ({shlex.join(words)})" if (words := case.given.words(side)) else ""
        parts.append(
            f"{side}{' alone' * topology.alone} {' '.join(sizes) or 'with one rank'}{pages}{flags}"
        )
    parts += [f"request fields {case.given.fields}"] * bool(case.given.fields)
    parts += [f"a second {topology.second}"] * bool(topology.second)
    parts += [topology.balance] * (topology.prefill.dp > 1)
    parts += [f"at most {setup.slots} running"] * (setup.slots != Setup().slots) + list(
        setup.options
    )
    parts += ["the router does not cancel"] * (not topology.router_cancels)
    parts += [f"interleaving {case.interleaving}"] * bool(case.interleaving)
    return [", ".join(parts), *(_describe_step(step, topology) for step in case.steps)]


def node_of(fault: Fault, topology: Topology) -> Node:
    """The process that a fault hits."""
    nodes = [node for node in topology.nodes() if node.side == fault.target and not node.engine]
    return nodes[fault.rank % len(nodes)]


def _describe_step(step: Step, topology: Topology) -> str:
    if isinstance(step, Request):
        parts = [
            f", {step.tokens} token{'s' * (step.tokens > 1)}" * (step.tokens != Request().tokens),
            f", the first {min(step.shared, step.tokens)} shared" * bool(step.shared),
            f" (text {step.text})" * bool(step.shared and step.text),
            f", then {step.answered} of their answer" * bool(step.shared and step.answered),
            f", with {' and '.join(step.fields)}" * bool(step.fields),
            f", {step.answer} to generate" * (step.answer != Request().answer),
            ", sent to another prefill DP rank" * bool(step.dp_shift % topology.prefill.dp),
            f", through the second {topology.second}" * bool(step.second and topology.second),
            f", {step.late_s:g} s late on {step.late}" * bool(step.late),
        ]
        return f"request in room {ROOM_BASE + step.room}{''.join(parts)}{ROUTES[step.route]}"
    if isinstance(step, Abort | Retry):
        which = f" of the request {step.back} before the latest" * bool(step.back)
        return f"{type(step).__name__.lower()} on {step.side}{which}"
    if isinstance(step, Reset):
        return (
            f"{step.side} {'preempts its running requests and ' * step.preempts}resets all its "
            "caches"
        )
    if isinstance(step, Wait):
        until = {
            "decode": "until decode has it",
            "transfer": "until a transfer is posted",
            "answer": "for its answer",
            "hold": "until the thread is held",
        }
        parts = [until[step.until]] if step.until else []
        parts += [f"{step.turns} scheduler step{'s' * (step.turns > 1)}"] * bool(step.turns)
        return "wait " + " and ".join(parts + [f"{step.for_s:g} s"] * bool(step.for_s or not parts))
    return _describe_fault(step, topology)


def _describe_fault(fault: Fault, topology: Topology) -> str:
    target = node_of(fault, topology).name
    if target == SERVER:
        target = "the bootstrap server"
    elif fault.kind == "late_start" or fault.has("command"):
        target = fault.target
    text = FAULTS[fault.kind].format(what=target, s=f"{fault.for_s:g}")
    if fault.part:
        text = text.replace("next transfer", f"next {fault.part} transfer")
    if isinstance(fault.call, str):
        text += f": {fault.call}"
    elif fault.call is not None:
        text += f": number {fault.call + 1} of the different calls that it makes"
    if fault.spared:
        exception = "not counting" if fault.kind in ARMED_FAULTS else "except"
        text += f", {exception} the first {fault.spared}"
    return text
