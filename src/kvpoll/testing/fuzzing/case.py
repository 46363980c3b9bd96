"""A case of the fuzzer: a topology and a list of steps, as plain data.

Every step makes sense by itself, and every fault ends by itself. So any steps can be removed from a case.
"""

from __future__ import annotations

import itertools
from typing import Annotated, Final, Literal, NamedTuple

import msgspec
from msgspec import Meta

Side = Literal["prefill", "decode"]
FaultKind = Literal["late_start", "crash", "pause", "slow", "message_delay", "message_drop"]
Size = Literal[1, 2, 4]
Seconds = Annotated[float, Meta(ge=0, le=3600)]

SIDES: Final[tuple[Side, Side]] = ("prefill", "decode")
SERVER: Final = "B0"
REQUESTS_MAX: Final = 32
ROOM_BASE: Final = 7000
"""Is added to the room of a step, so that a room cannot be mistaken for a rank or a count."""


class Data(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The default of a field is its simplest value, which the shrinker tries first."""


class Node(NamedTuple):
    """One process: a rank, or the bootstrap server. name: as in traces, such as ``P0/dp1/tp0``."""

    name: str
    side: str
    dp: int = 0
    pp: int = 0
    tp: int = 0


class Engine(Data, frozen=True):
    """The parallel sizes of one side. tp: of one DP rank."""

    tp: Size = 1
    dp: Size = 1
    pp: Size = 1


class Topology(Data, frozen=True):
    """One prefill engine with its bootstrap server, one decode engine, and a router.

    balance: prefill's ``--load-balance-method``. router_cancels: the router aborts the other leg of a failed request.
    """

    prefill: Engine = Engine()
    decode: Engine = Engine()
    balance: Literal["follow_bootstrap_room", "round_robin"] = "follow_bootstrap_room"
    router_cancels: bool = True

    def engine(self, side: str) -> Engine:
        """The sizes of "prefill" or "decode". The bootstrap server belongs to prefill."""
        return self.decode if side == "decode" else self.prefill

    def ranks(self, side: str, dp: int | None = None) -> list[Node]:
        """The ranks of one side, or of one of its DP ranks."""
        engine = self.engine(side)
        sizes, found = {"dp": engine.dp, "pp": engine.pp, "tp": engine.tp}, []
        for place in itertools.product(*map(range, sizes.values())):
            parts = [f"/{axis}{index}" for axis, index in zip(sizes, place, strict=True) if sizes[axis] > 1]
            found.append(Node(f"{side[0].upper()}0{''.join(parts)}", side, *place))
        return [node for node in found if dp in (None, node.dp)]

    def nodes(self) -> list[Node]:
        """All processes, in the order in which they start."""
        return [Node(SERVER, "bootstrap"), *self.ranks("prefill"), *self.ranks("decode")]


class Request(Data, frozen=True, tag="request", tag_field="step"):
    """The router sends a request to both sides.

    dp_shift: it goes to the prefill DP rank so many after the one that the balancing chooses, and decode is not told.
    late: the side that gets it ``late_s`` after the other.
    """

    room: Annotated[int, Meta(ge=1, le=999)] = 1
    dp_shift: Annotated[int, Meta(ge=0, le=3)] = 0
    late: Side | None = None
    late_s: Seconds = 0.0


class Abort(Data, frozen=True, tag="abort", tag_field="step"):
    """One side is told to abort a request: the latest one, or the one ``back`` requests before it."""

    side: Side
    back: Annotated[int, Meta(ge=0)] = 0


class Wait(Data, frozen=True, tag="wait", tag_field="step"):
    """The schedulers take ``turns`` steps, and then run for ``for_s``. Nothing runs between two other steps."""

    turns: Annotated[int, Meta(ge=0, le=1000)] = 0
    for_s: Seconds = 0.0


class Fault(Data, frozen=True, tag="fault", tag_field="step"):
    """A fault of the bootstrap server or of one rank, for ``for_s``. rank: its index on its side, modulo their number.

    late_start: the server, or the whole engine, starts late; the position of this step does not matter.
    crash: SIGKILL. A rank takes its engine down, and prefill its bootstrap server. They restart empty.
    pause: SIGSTOP. slow: the process runs only for a moment every two seconds.
    message_delay, message_drop: after ``spared`` more, its ZeroMQ messages are held until the fault ends, or lost.
    The bootstrap server's HTTP responses can be lost too.
    """

    kind: FaultKind
    target: Literal["bootstrap", "prefill", "decode"]
    for_s: Seconds
    rank: Annotated[int, Meta(ge=0)] = 0
    spared: Annotated[int, Meta(ge=0, le=1000)] = 0


Step = Request | Abort | Wait | Fault


class Case(Data, frozen=True):
    """What the fuzzer runs once. timeout_s: SGLang's bootstrap and waiting timeouts, whose default is 300."""

    topology: Topology = Topology()
    steps: tuple[Step, ...] = ()
    timeout_s: Annotated[int, Meta(ge=1, le=3600)] = 30

    def __post_init__(self) -> None:
        if sum(isinstance(step, Request) for step in self.steps) > REQUESTS_MAX:
            raise ValueError(f"a case has at most {REQUESTS_MAX} requests")


def ingredients(case: Case) -> frozenset[str]:
    """What a case has besides plain requests on one pair of ranks. Findings are grouped by this."""
    topology = case.topology
    rooms = [step.room for step in case.steps if isinstance(step, Request)]
    found = {
        "room reuse": len(set(rooms)) < len(rooms),
        "no cancelling router": not topology.router_cancels,
        topology.balance: topology.balance != Topology().balance,
    }
    for side in SIDES:
        found |= {f"{side} {axis}": size > 1 for axis, size in msgspec.structs.asdict(topology.engine(side)).items()}
    names = {name for name, is_there in found.items() if is_there}
    for step in case.steps:
        if isinstance(step, Fault):
            names.add(f"{step.target} {step.kind}")
        elif isinstance(step, Abort):
            names.add(f"{step.side} abort")
        elif isinstance(step, Request) and step.dp_shift % topology.prefill.dp:
            names.add("dp override")
    return frozenset(names)


def describe(case: Case) -> list[str]:
    """A case in words: the topology, and then one line for each step."""
    topology, parts = case.topology, []
    for side in SIDES:
        sizes = [f"{axis}={size}" for axis, size in msgspec.structs.asdict(topology.engine(side)).items() if size > 1]
        parts.append(f"{side} {' '.join(sizes) or 'with one rank'}")
    parts += [topology.balance] * (topology.prefill.dp > 1)
    parts += ["the router does not cancel"] * (not topology.router_cancels)
    return [", ".join(parts), *(_describe_step(step, topology) for step in case.steps)]


def node_of(fault: Fault, topology: Topology) -> Node:
    """The process that a fault hits."""
    nodes = [node for node in topology.nodes() if node.side == fault.target]
    return nodes[fault.rank % len(nodes)]


def _describe_step(step: Step, topology: Topology) -> str:
    if isinstance(step, Request):
        shift = ", sent to another prefill DP rank" if step.dp_shift % topology.prefill.dp else ""
        late = f", {step.late_s:g} s late on {step.late}" if step.late else ""
        return f"request in room {ROOM_BASE + step.room}{shift}{late}"
    if isinstance(step, Abort):
        return f"abort on {step.side}" + (f" of the request {step.back} before the latest" if step.back else "")
    if isinstance(step, Wait):
        parts = [f"{step.turns} scheduler step{'s' * (step.turns > 1)}"] * bool(step.turns)
        return "wait " + " and ".join(parts + [f"{step.for_s:g} s"] * bool(step.for_s or not parts))
    name = node_of(step, topology).name
    what = "the bootstrap server" if name == SERVER else step.target if step.kind == "late_start" else name
    spared = f", except the first {step.spared}" * bool(step.spared)
    return {
        "late_start": f"{what} starts {step.for_s:g} s late",
        "crash": f"{what} is killed, and restarts after {step.for_s:g} s",
        "pause": f"{what} is paused for {step.for_s:g} s",
        "slow": f"{what} is slow for {step.for_s:g} s",
        "message_delay": f"messages of {what} are delayed for {step.for_s:g} s{spared}",
        "message_drop": f"messages of {what} are lost for {step.for_s:g} s{spared}",
    }[step.kind]
