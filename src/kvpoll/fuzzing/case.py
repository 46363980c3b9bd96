"""A case of the fuzzer: a topology, a set-up and a list of steps, as plain data.

Every step makes sense by itself, and every fault ends by itself. So any steps can be removed from a
case.
"""

from __future__ import annotations

import functools
import itertools
import shlex
from collections.abc import Iterable, Iterator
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

PAGE_TOKENS: Final = 16
WINDOW_TOKENS: Final = 32
CHUNK_TOKENS: Final = 32
PROMPT_MAX: Final = 100
ANSWER_MAX: Final = 36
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
"""The faults that restart an engine, and then wait for a call that sets up their rank's library."""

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
"""What becomes of a request's two legs, with the words that ``describe`` appends."""

_WAITS: Final = {
    "decode": "until decode has it",
    "transfer": "until a transfer is posted",
    "answer": "for its answer",
    "hold": "until the thread is held",
}

_LENGTHS: Final = {
    PAGE_TOKENS - 1: "prompt just short of a page",
    0: "whole pages",
    1: "prompt just past a page",
}
"""The special lengths of a prompt, by the number of its tokens beyond the last full page."""


class Data(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The default of a field is its simplest value, which the shrinker tries first."""


class Node(NamedTuple):
    """One process: a rank, or the bootstrap server.

    * name: as in traces, such as ``P0/dp1/tp0``.
    * engine: 0, or 1 for the second engine of its side.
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

    * balance: prefill's ``--load-balance-method``.
    * router_cancels: the router aborts the other leg of a failed request.
    * second: the side that has another engine of the same sizes, which no fault hits.
    * alone: there is no prefill, and decode serves whole requests. That is how a cache runs without
      a transfer connector.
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
        if self.alone and side == "prefill":
            return []
        sizes = self.engine(side)
        ranks = []
        for place in itertools.product(range(sizes.dp), range(sizes.pp), range(sizes.tp)):
            dp_rank, pp_rank, tp_rank = place
            if dp is not None and dp_rank != dp:
                continue
            name = f"{side[0].upper()}{engine}"
            for axis, index in zip(("dp", "pp", "tp"), place, strict=True):
                if getattr(sizes, axis) > 1:  # A name leaves out the axes of size 1.
                    name += f"/{axis}{index}"
            ranks.append(Node(name, side, dp=dp_rank, pp=pp_rank, tp=tp_rank, engine=engine))
        return ranks

    def nodes(self) -> list[Node]:
        """All processes, in the order in which they start."""
        nodes = [Node(SERVER, "bootstrap"), *self.ranks("prefill"), *self.ranks("decode")]
        if self.second == "prefill":
            nodes.append(Node("B1", "bootstrap", engine=1))
        if self.second:
            nodes += self.ranks(self.second, engine=1)
        return nodes


class Setup(Data, frozen=True):
    """How the engines are configured.

    * prefill_pages, decode_pages: each pool holds so many times ``PAGE_TOKENS`` tokens.
    * slots: the most running requests.
    * options: the features that are on, from those that the driver lists.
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

    * dp_shift: it goes to the prefill DP rank so many after the one that the balancing chooses, and
      decode is not notified.
    * late: the side that gets it ``late_s`` after the other.
    * tokens, answer: the lengths of its prompt and its output.
    * shared: so many of its first tokens are from the shared text number ``text``.
    * answered: so many of the next ones are the model's answer to those, as in the next turn of a
      conversation.
    * second: it uses the second engine.
    * fields: further request fields, by the names that the driver lists.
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
    """The router sends one leg of a request again, with the same parameters.

    back: 0 for the latest request, 1 for the one before it, and so on.
    """

    side: Side
    back: Annotated[int, Meta(ge=0)] = 0


class Abort(Data, frozen=True, tag="abort", tag_field="step"):
    """One side is asked to abort a request.

    back: 0 for the latest request, 1 for the one before it, and so on.
    """

    side: Side
    back: Annotated[int, Meta(ge=0)] = 0


class Reset(Data, frozen=True, tag="reset", tag_field="step"):
    """An operator resets a side's prefix cache and its connector's cache.

    preempts: its running requests are preempted too.
    """

    side: Side
    preempts: bool = False


class Wait(Data, frozen=True, tag="wait", tag_field="step"):
    """The schedulers take ``turns`` steps, and then run for ``for_s``.

    They run only during a wait, so nothing happens between two other steps.

    until: before that, they run for up to a second, until the latest request has reached decode, a
    transfer has been posted, the latest request has its answer, or a thread is held.
    """

    turns: Annotated[int, Meta(ge=0, le=1000)] = 0
    for_s: Seconds = 0.0
    until: Literal["decode", "transfer", "answer", "hold"] | None = None


class Fault(Data, frozen=True, tag="fault", tag_field="step"):
    """A fault of the bootstrap server or of one rank, for ``for_s``.

    * rank: its index on its side, modulo their number.
    * part: a fault of a transfer waits for one that writes to this pool. Only "cache" hits those of
      a cache.
    * call: the library call that one of ``CALL_FAULTS`` or ``START_FAULTS`` waits for. It is a
      name, or the position among the different calls that the rank makes from now on. A position
      lets the generator aim at every call of a connector without knowing them. For ``THREAD_HOLD``,
      it is the name of an access to a table, as a finding shows it.

    ``kvpoll list faults`` has all kinds, with both names. These need an explanation:

    * late_start: the server, or the whole engine, starts late. The position of this step does not
      matter.
    * crash: SIGKILL. A rank takes its engine down, and prefill its bootstrap server. They restart
      empty.
    * pause: SIGSTOP.
    * slow: the process runs only for a moment every two seconds.
    * message_delay, message_drop: after ``spared`` more, its ZeroMQ messages are held until the
      fault ends, or lost. The bootstrap server's HTTP responses can be lost too.
    * ``START_FAULTS``: the engine restarts at this step. If the fault makes it exit, it is started
      once more.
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
        # One kind can have two names: one for the bootstrap server, and one for a rank.
        hits_server = self.target == "bootstrap"
        for name in names:
            if name.startswith("bootstrap") == hits_server:
                return name
        return names[0]


Step = Request | Abort | Wait | Fault | Retry | Reset


def count_requests(steps: Iterable[Step]) -> int:
    """Return how many requests the router sends for these steps, including retries."""
    return sum(isinstance(step, Request | Retry) for step in steps)


class Case(Data, frozen=True):
    """What the fuzzer runs once.

    * timeout_s: the timeouts of a transfer, such as SGLang's bootstrap and waiting timeouts, whose
      default is 300.
    * interleaving: seeds the order in which ranks and threads run. With 0, a thread runs until it
      waits.
    * given: the user's engine flags and request fields, which shrinking keeps.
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


def node_of(fault: Fault, topology: Topology) -> Node:
    """The process that a fault hits."""
    nodes = [node for node in topology.nodes() if node.side == fault.target and not node.engine]
    return nodes[fault.rank % len(nodes)]


# -- what tells cases apart. The files of known findings store these names.


def ingredients(case: Case) -> frozenset[str]:
    """What a case has besides plain requests on one pair of ranks. Findings are grouped by this."""
    names = set(case.setup.options)
    names.update(_ingredients_of_topology(case.topology))
    for step in case.steps:
        names.update(_ingredients_of_step(step, case.topology))
    rooms = [step.room for step in case.steps if isinstance(step, Request)]
    if len(set(rooms)) < len(rooms):
        names.add("room reuse")
    return frozenset(names)


def _ingredients_of_topology(topology: Topology) -> Iterator[str]:
    if not topology.router_cancels:
        yield "no cancelling router"
    if topology.balance != Topology().balance:
        yield topology.balance
    if topology.second is not None:
        yield f"second {topology.second}"
    for side in SIDES:
        for axis in _parallel_sizes(topology.engine(side)):
            yield f"{side} {axis}"


def _parallel_sizes(engine: Engine) -> dict[str, int]:
    """Return the sizes above 1, by "tp", "dp" or "pp"."""
    return {axis: size for axis, size in msgspec.structs.asdict(engine).items() if size > 1}


def _ingredients_of_step(step: Step, topology: Topology) -> Iterator[str]:
    match step:
        case Fault() if step.kind in START_FAULTS:
            yield step.kind
            yield f"{step.target} crash"
        case Fault() if step.kind in ARMED_FAULTS:
            yield step.kind
        case Fault():
            yield f"{step.target} {step.kind}"
        case Abort():
            yield f"{step.side} abort"
        case Retry():
            yield f"{step.side} retry"
        case Reset():
            yield f"{step.side} reset"
        case Request():
            yield from {step.route, *step.fields} - {"both"}
            if step.dp_shift % topology.prefill.dp:
                yield "dp override"
            if step.late and step.late_s > LATE_S:
                yield f"{step.late} very late"


def circumstances(case: Case) -> frozenset[str]:
    """The sizes and times of a case that are special.

    The shrinker removes those that a violation does not need.
    """
    names = set()
    if case.setup != Setup(options=case.setup.options):
        names.add("small pools")
    fewest_pages = min(case.setup.prefill_pages, case.setup.decode_pages)
    if fewest_pages * PAGE_TOKENS < PROMPT_MAX:
        names.add("tiny pool")
    if max(case.topology.prefill.tp, case.topology.decode.tp) == 4:
        names.add("tp 4")
    for step in case.steps:
        names.update(_circumstances_of_step(step, case.timeout_s))
    return frozenset(names)


def _circumstances_of_step(step: Step, timeout_s: int) -> Iterator[str]:
    if isinstance(step, Request):
        if step.shared:
            yield "shared prefix"
        tokens_beyond_page = step.tokens % PAGE_TOKENS
        if tokens_beyond_page in _LENGTHS:
            yield _LENGTHS[tokens_beyond_page]
    elif isinstance(step, Fault):
        if step.for_s >= timeout_s:
            yield "fault past the timeout"
        if step.part:
            yield f"{step.part} transfer"
        if isinstance(step.call, str):
            yield f"{step.call} call"


# -- a case in words. Whatever has its default value is left out.


def describe(case: Case) -> list[str]:
    """A case in words: the deployment, and then one line for each step."""
    steps = [_describe_step(step, case.topology) for step in case.steps]
    return [describe_deployment(case), *steps]


def describe_deployment(case: Case, lone_engine: str = "decode alone") -> str:
    """A case's deployment in words. lone_engine: what to call a decode that has no prefill."""
    topology = case.topology
    parts = [
        _describe_engine(case, side, name=lone_engine if topology.alone else side)
        for side in topology.sides
    ]
    if case.given.fields:
        parts.append(f"request fields {case.given.fields}")
    if topology.second:
        parts.append(f"a second {topology.second}")
    if topology.prefill.dp > 1:
        parts.append(topology.balance)
    if case.setup.slots != Setup().slots:
        parts.append(f"at most {case.setup.slots} running")
    parts += case.setup.options
    if not topology.router_cancels:
        parts.append("the router does not cancel")
    if case.interleaving:
        parts.append(f"interleaving {case.interleaving}")
    return ", ".join(parts)


def _describe_engine(case: Case, side: Side, name: str) -> str:
    words = [name]
    sizes = _parallel_sizes(case.topology.engine(side))
    words += [f"{axis}={size}" for axis, size in sizes.items()]
    if not sizes:
        words.append("with one rank")
    if case.setup.pages(side) != Setup().pages(side):
        words.append(f"and {case.setup.pages(side)} pages")
    flags = case.given.words(side)
    if flags:
        words.append(f"({shlex.join(flags)})")
    return " ".join(words)


def _describe_step(step: Step, topology: Topology) -> str:
    match step:
        case Request():
            return _describe_request(step, topology)
        case Abort() | Retry():
            action = "abort" if isinstance(step, Abort) else "retry"
            which = f" of the request {step.back} before the latest" if step.back else ""
            return f"{action} on {step.side}{which}"
        case Reset():
            preemption = "preempts its running requests and " if step.preempts else ""
            return f"{step.side} {preemption}resets all its caches"
        case Wait():
            return _describe_wait(step)
    return _describe_fault(step, topology)


def _describe_request(request: Request, topology: Topology) -> str:
    text = f"request in room {ROOM_BASE + request.room}"
    if request.tokens != Request().tokens:
        unit = "tokens" if request.tokens > 1 else "token"
        text += f", {request.tokens} {unit}"
    if request.shared:
        text += f", the first {min(request.shared, request.tokens)} shared"
        if request.text:
            text += f" (text {request.text})"
        if request.answered:
            text += f", then {request.answered} of their answer"
    if request.fields:
        text += f", with {' and '.join(request.fields)}"
    if request.answer != Request().answer:
        text += f", {request.answer} to generate"
    if request.dp_shift % topology.prefill.dp:
        text += ", sent to another prefill DP rank"
    if request.second and topology.second:
        text += f", through the second {topology.second}"
    if request.late:
        text += f", {request.late_s:g} s late on {request.late}"
    return text + ROUTES[request.route]


def _describe_wait(wait: Wait) -> str:
    parts = []
    if wait.until:
        parts.append(_WAITS[wait.until])
    if wait.turns:
        unit = "steps" if wait.turns > 1 else "step"
        parts.append(f"{wait.turns} scheduler {unit}")
    if wait.for_s or not parts:
        parts.append(f"{wait.for_s:g} s")
    return "wait " + " and ".join(parts)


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
