"""Finds the decisions that a user has set, and that could not act in a check.

"Holds" would then say nothing about them. ``NEEDS`` has what a scenario must offer each decision.
One that hooks carry out (``sim/hooks/decisions.py``) also needs a run that reaches their steps.

That does not show that a decision has come into play. So in the end, a simulation is repeated
without it, and some event must differ.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple

from kvpoll.sim.campaigns.plan import Prepared
from kvpoll.sim.inputs.faults import table
from kvpoll.sim.inputs.topology import Topology, has_single_rank_replicas
from kvpoll.sim.outcomes.unapplied import FEATURE_OF, Tool
from kvpoll.sim.simulator.ordered import Missing
from kvpoll.sim.simulator.world import Enough
from kvpoll.spec.adapters import ADAPTERS
from kvpoll.spec.protocol import Profile, base_of
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import Stream, encode
from kvpoll.statemachine.decisions import known_rank, must_register

FIRST_EVENTS: Final = 10_000
"""Most decisions act early, so only so many events of a long run are compared at first."""


class Setting(NamedTuple):
    """What a decision meets in a check. ``effects`` are those of its faults."""

    topology: Topology
    profile: Profile
    effects: Collection[str]
    is_real: bool

    @property
    def names_dp_rank(self) -> bool:
        """Whether both sides are given prefill's DP rank, as in vLLM."""
        return self.topology.prefill_first and not self.topology.counts_attempts

    @property
    def follows_room(self) -> bool:
        """Whether decode could know prefill's DP rank without asking."""
        return self.topology.follows_room or self.names_dp_rank

    @property
    def may_seek_wrong_rank(self) -> bool:
        """Whether a request can be on another DP rank than the one where decode looks."""
        is_misnumbered = known_rank(self.profile, 1, self.topology.dp_attention) != 1
        return is_misnumbered or not self.names_dp_rank

    @property
    def registers_requests(self) -> bool:
        """Whether prefill registers the DP rank of each request."""
        return must_register(self.profile, self.topology.prefill.sizes.dp, self.follows_room)

    @property
    def frees_during_step(self) -> bool:
        """Whether decode frees pages that its last step still writes to, as SGLang does."""
        adapter = ADAPTERS.get(self.topology.adapter)
        return adapter is not None and adapter.frees_during_step


class Need(NamedTuple):
    """Something without which a decision cannot act. ``text`` follows "it needs"."""

    text: str
    is_met: Callable[[Setting], bool]


def _fault(example: str, text: str) -> Need:
    effect = table()[example].effect
    return Need(f"a fault that {text}, such as {example}", lambda met: effect in met.effects)


DECODE_GROUP: Final = Need(
    "several ranks in a decode replica",
    lambda met: not has_single_rank_replicas(met.topology.decode),
)
GROUP: Final = Need(
    "several ranks in a replica",
    lambda met: DECODE_GROUP.is_met(met) or not has_single_rank_replicas(met.topology.prefill),
)
PIPELINE: Final = Need(
    "pp = 2 or more", lambda met: met.topology.prefill.sizes.pp * met.topology.decode.sizes.pp > 1
)
QUEUES: Final = Need('scheduler = "batch"', lambda met: met.topology.scheduler == "batch")
PREFILL_DP: Final = Need("dp = 2 or more on prefill", lambda met: met.topology.prefill.sizes.dp > 1)
REPLICAS: Final = Need("dp_attention = false", lambda met: not met.topology.dp_attention)
BY_ROOM: Final = Need('load_balance = "follow_bootstrap_room"', lambda met: met.follows_room)
UNNAMED_RANK: Final = Need(
    "a router that does not name prefill's DP rank, as vLLM's does",
    lambda met: met.may_seek_wrong_rank,
)
LOOKUPS: Final = Need(
    "a decode that asks for the DP rank, as with dp_lookup=query",
    lambda met: met.registers_requests,
)
FENCE: Final = Need(
    'a transport that can refuse or fence writes, such as transport = "tcp"',
    lambda met: met.topology.refuses_writes or met.topology.fences_writes,
)
CANCELLING: Final = Need(
    'real processes, or transport = "nvlink", since a simulated write cannot be cancelled',
    lambda met: met.is_real or bool(met.topology.mapped),
)
EARLY_FREE: Final = Need("SGLang's adapter", lambda met: met.frees_during_step)
LATE_FREE: Final = Need("another adapter than SGLang's", lambda met: not met.frees_during_step)
RESTART: Final = _fault("rank_crash", "restarts a process")
CLOCK_JUMP: Final = _fault("clock_offset", "moves a clock")

NEEDS: Final[dict[str, tuple[Need, ...]]] = {
    "agreement": (GROUP,),
    "group_release": (GROUP,),
    "local_failure": (DECODE_GROUP,),
    "pp_decision": (PIPELINE,),
    "decode_enqueue": (QUEUES,),
    "dp_conflict": (PREFILL_DP, UNNAMED_RANK),
    "dp_rank": (PREFILL_DP, REPLICAS),
    "dp_lookup": (PREFILL_DP, BY_ROOM),
    "dp_registration": (PREFILL_DP, LOOKUPS),
    "failed_writes": (CANCELLING,),
    "refusal": (FENCE,),
    "server_restart": (RESTART,),
    "deadline_clock": (CLOCK_JUMP,),
    "step_publish": (EARLY_FREE,),
    "step_release": (LATE_FREE,),
}
"""What a decision needs, besides the feature of ``unapplied.FEATURE_OF``."""


def idle_decisions(
    prepared: Prepared, tool: Tool, fault_kinds: Collection[str], unreached: Collection[str] = ()
) -> Iterator[str]:
    """Describe each decision of the user's that could not act.

    * fault_kinds: the faults of the check.
    * unreached: the decisions whose hooks the run has not reached.
    """
    if prepared.pulls:
        return  # ``unapplied.READ_UNDER_PULL`` says what that protocol reads.
    profile = prepared.profile
    effects = {table()[kind].effect for kind in fault_kinds if kind in table()}
    setting = Setting(prepared.scenario.topology, profile, effects, is_real=tool == "real")

    def problem_with(name: str) -> str | None:
        if name in FEATURE_OF and FEATURE_OF[name] not in prepared.scenario.model.in_use:
            return None  # ``without_effect`` names it.
        for need in NEEDS.get(name, ()):
            if not need.is_met(setting):
                return f"has no effect; it needs {need.text}"
        if name in unreached:
            return "never applied; use a scenario or a fault that reaches it"
        return None

    for names in _own_decisions(prepared):
        problems = {name: problem_with(name) for name in names}
        if all(problems.values()):
            yield from (f"{name}={profile[name]} {problem}" for name, problem in problems.items())


def unused_decisions(prepared: Prepared, seeds: Sequence[int]) -> Iterator[str]:
    """Describe each decision of the user's without which these runs have the very same events."""
    profile = prepared.profile
    base = prepared.protocol.profile(base_of(profile.name))
    for names in filter(None, _own_decisions(prepared)):
        # Both runs count these as changed, and so have the same optional mechanisms. They also
        # have one name, from which the invariants' time bounds follow.
        engine = {name: "" if name in names else value for name, value in profile.engine.items()}
        with_it, without = (
            replace(prepared, profile=replace(profile, engine=engine, values=values))
            for values in (profile.values, {**profile.values, **{n: base[n] for n in names}})
        )
        if not any(_differ(with_it, without, seed) for seed in seeds):
            yield (
                f"{', '.join(f'{name}={profile[name]}' for name in names)} changed no event; "
                "use a scenario or a fault that reaches it"
            )


def _differ(one: Prepared, other: Prepared, seed: int) -> bool:
    with contextlib.suppress(BadInput, Missing):  # The run needs the decision.
        for count in (FIRST_EVENTS, None):
            events = _events(one, seed, count)
            if events != _events(other, seed, count):
                return True
            if len(events) != count:
                return False
    return True


def _events(prepared: Prepared, seed: int, count: int | None) -> list[int]:
    """Return a hash of each of the first events of a run, or of all."""
    hashes: list[int] = []

    def note(event: Any) -> None:
        hashes.append(hash(encode(event)))
        if len(hashes) == count:
            raise Enough

    def listen(stream: Stream) -> None:
        stream.subscribe_all(note)

    if prepared.run(seed, listen=listen)().interrupted:
        raise KeyboardInterrupt
    return hashes


def _own_decisions(prepared: Prepared) -> Iterator[list[str]]:
    """Yield the user's decisions, in groups of which one must act.

    A bundled defect may have parts for other topologies, so it suffices that any part acts.
    """
    profile = prepared.profile
    base = prepared.protocol.profile(base_of(profile.name))
    own = [name for name in prepared.protocol.decisions if profile[name] != base[name]]
    for defect in profile.defects:
        if defect.is_shipped and defect not in base.defects:
            parts = [name for name in own if name in defect.values and name not in profile.chosen]
            own = [name for name in own if name not in parts]
            if not any(defect.lines.values()):
                yield parts
    yield from ([name] for name in own)
