"""Names the settings of a scenario or profile that a tool accepts, but does not apply.

Refusing them would break files that several tools share. So they get a warning, which fails under
``require_checked``. A setting that has its default value is never named. A change that the user has
made to the protocol is what the check is about, so there is no verdict if it is ``without_effect``.

The tables say who reads which key. ``unapplied`` compares them with one run, and each function
after it checks one part of the run's input.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from typing import Final, Literal, NamedTuple

from kvpoll.sim.campaigns.plan import Prepared
from kvpoll.sim.inputs.faults import IGNORES, TOOLS, Fault, neutral_value
from kvpoll.sim.inputs.model import PULL_SETTINGS
from kvpoll.sim.inputs.scenario import Scenario, Timing
from kvpoll.sim.inputs.topology import Topology, rank_names
from kvpoll.spec.defects import Defect
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.protocol import REFERENCE, base_of
from kvpoll.spec.trace import covers

Tool = Literal["run", "explore", "real", "engine"]
"""What runs a scenario: the simulator, the explorer, real processes, or real engines."""

GUARANTEES: Final = (
    "refuses_writes", "proves_exit", "settles_writes", "fences_writes", "drops_writes", "mapped",
    "ends_reads",
)  # fmt: skip
"""The keys that describe a simulated transport."""

_NETWORK: Final = ("latency_s", "http_latency_s", "jitter", "numbers_messages")
_SKEWS: Final = ("prefill.skew", "decode.skew")
_OF_OTHER_SIDE: Final = ("prefill.slots", "prefill.iteration_s", "decode.tokens_per_s")
"""Prefill and decode accept the same keys, but each of these matters only on the other side."""


class Ignored(NamedTuple):
    """The keys that a tool or mode does not read, and its name in a warning."""

    subject: str
    keys: tuple[str, ...]


IGNORED: Final = {
    "run": Ignored("the simulator", _OF_OTHER_SIDE),
    "explore": Ignored(
        "the explorer", (*_OF_OTHER_SIDE, "router", "numbers_messages", "stall_s")
    ),
    "real": Ignored(
        "--real",
        (
            *_OF_OTHER_SIDE, "router", *_NETWORK, *_SKEWS, "link_bytes_per_s",
            "kv_bytes_per_token",
        ),
    ),
    "pull": Ignored(
        "the pull protocol",
        (
            "prefill.rows", "decode.rows", "decode.slots", "decode.idle_s", "counts_attempts",
            "has_digest", "refuses_writes", "proves_exit", "mapped", "ends_reads",
        ),
    ),
    "direct": Ignored(
        'scheduler = "direct"',
        (*_SKEWS, "decode.slots", "prefill.tokens_per_s", "decode.iteration_s"),
    ),
    "unfenced": Ignored("a transport without fences_writes", ("mapped",)),
    "unmapped": Ignored("a transport without `mapped`", ("ends_reads",)),
}  # fmt: skip
"""The ignored keys of [topology] and [timing], by tool or by mode (see ``_modes_of``)."""

READ_BY_ENGINES: Final = (
    "prefill.sizes", "decode.sizes", "load_balance", "hostile_s", "probes", "real_speed", "tick_s",
)  # fmt: skip
"""The keys that cause no warning with real engines, which have their own settings for the rest.

``real_speed`` and ``tick_s`` are meant for other tools, so nobody expects an engine to apply them.
"""

SCALED_BY_FAULTS: Final = {
    "slow_link": ("link_bytes_per_s", "kv_bytes_per_token"),
    "slow_rank": ("prefill.iteration_s", "decode.iteration_s"),
}
"""In real processes, these faults take their delay from keys that are not read otherwise."""

FEATURE_OF: Final = {
    "optimistic_holder": "optimistic_prefill",
    "parked_request": "optimistic_prefill",
    "rejected_prompt": "max_prompt_tokens",
    "prefix_promise": "cached_tokens",
    "prefix_trim": "cached_tokens",
    "prefix_release": "cached_tokens",
    "group_failures": "cache_groups",
    "staging_release": "staging_slots",
    "batch_gate": "min_batch",
    "step_release": "async_steps",
    "step_publish": "async_steps",
}
"""For a decision of a profile, the key of ``[model]`` without which it never arises."""

READ_UNDER_PULL: Final = (
    *PULL_SETTINGS, "resend", "health", "router_retry", "router_ready", "listener", "peer_socket",
    "transfer_worker", "agent_cache", "group_failures",
)  # fmt: skip
"""The pull protocol's own settings, and those of the router and the transport that it shares."""


def unapplied(prepared: Prepared, tool: Tool) -> list[str]:
    """Return one warning for each group of settings that this tool leaves out."""
    warnings: list[str] = []
    warnings += _ignored_keys(prepared, tool)
    warnings += _ignored_in_profile(prepared, is_own=False)
    if prepared.plan.fault_mode == "scenario":
        for fault in prepared.scenario.faults:
            warnings += _ignored_in_fault(prepared, fault)
            warnings += _ignored_parameters(fault, tool)
    if tool != "explore":
        warnings += _cut_workload(prepared)
    return warnings


def without_effect(prepared: Prepared) -> list[str]:
    """Describe the user's changes to the protocol, and the faults, that no tool can apply here."""
    problems = list(_ignored_in_profile(prepared, is_own=True))
    for fault in prepared.scenario.faults if prepared.has_own_faults else ():
        problems += _too_weak(fault)
        problems += _unread_clock(prepared, fault)
    return problems


def _warn_if_any(subject: str, names: list[str], remedy: str = "leave that out") -> Iterator[str]:
    """Yield one warning that ``subject`` ignores these settings, unless there are none."""
    if names:
        yield f"{subject} ignores {', '.join(names)}; {remedy}"


# -- [topology] and [timing]


def changed_keys(scenario: Scenario) -> list[str]:
    """Return the keys of [topology] and [timing] whose values are not the defaults.

    If the scenario names an adapter, that adapter's values count as the defaults.
    """
    default_topology = Topology()
    if scenario.topology.adapter:
        default_topology = default_topology.as_adapter(scenario.topology.adapter)
    defaults = _flattened(default_topology, Timing())
    values = _flattened(scenario.topology, scenario.timing)
    # Unless the user has set these, only the file's format or its page size can have changed them.
    for key in ("numbers_messages", "prefill.kv_pages", "decode.kv_pages"):
        if key.rpartition(".")[2] not in scenario.source.text:
            del values[key]
    # A tool that lacks these does what their value asks for.
    del values["answers_take_pages"]
    if scenario.topology.router.is_blind:
        del values["router"]
    return [key for key, value in values.items() if value != defaults[key]]


def _flattened(topology: Topology, timing: Timing) -> dict[str, object]:
    """Return all settings in one table, those of an engine under keys such as "prefill.rows"."""
    values = dataclasses.asdict(topology) | dataclasses.asdict(timing)
    for side in ("prefill", "decode"):
        engine_values = values.pop(side)
        for key, value in engine_values.items():
            values[f"{side}.{key}"] = value
    return values


def _ignored_keys(prepared: Prepared, tool: Tool) -> Iterator[str]:
    """Warn of the keys of [topology] and [timing] that nothing reads."""
    read_by_faults: set[str] = set()
    for fault in prepared.scenario.faults:
        read_by_faults.update(SCALED_BY_FAULTS.get(fault.kind.name, ()))
    changed = [key for key in changed_keys(prepared.scenario) if key not in read_by_faults]

    if tool == "engine":
        unread = [key for key in changed if key not in READ_BY_ENGINES]
        yield from _warn_if_any("--engine", unread)
        return
    # What only a transport's preset has set is nothing that the user could leave out.
    text = prepared.scenario.source.text
    changed = [key for key in changed if key not in GUARANTEES or key in text]
    for mode in (tool, *_modes_of(prepared)):
        ignored = IGNORED[mode]
        unread = [key for key in changed if key in ignored.keys]
        yield from _warn_if_any(ignored.subject, unread)


def _modes_of(prepared: Prepared) -> Iterator[str]:
    """Yield the entries of ``IGNORED`` that apply to a run, whichever tool performs it."""
    topology = prepared.scenario.topology
    if prepared.pulls:
        yield "pull"
    if topology.scheduler == "direct":
        yield "direct"
    if not topology.fences_writes:
        yield "unfenced"
    if not topology.mapped:
        yield "unmapped"


# -- the profile


def _ignored_in_profile(prepared: Prepared, *, is_own: bool) -> Iterator[str]:
    """Describe the rows, decisions and timeouts of the profile that nothing reads.

    is_own: those that the user has added, and not those of the bundled profile below them.
    """
    profile = prepared.profile
    reference = prepared.scenario.tuned(prepared.protocol.profile(REFERENCE))
    base = prepared.scenario.tuned(prepared.protocol.profile(base_of(profile.name)))
    changed = [
        name
        for name, value in profile.values.items()
        if name not in profile.declared_timers
        and value != reference[name]
        and is_own == (value != base[name])
    ]
    defects = [defect for defect in profile.defects if is_own == (defect not in base.defects)]

    if prepared.pulls:
        unread = [name for name in changed if name not in READ_UNDER_PULL]
        unread += _push_only_rows(defects)
        yield from _warn_if_any("the pull protocol", unread, "use a profile with transfer=push")
    else:
        unread = [name for name in changed if name in PULL_SETTINGS]
        yield from _warn_if_any("the push protocol", unread, "add --set transfer=pull")

    for name in changed:
        feature = FEATURE_OF.get(name)
        if feature is not None and feature not in prepared.scenario.model.in_use:
            yield f"{name}={profile[name]} has no effect; set {feature} in [model]"


def _push_only_rows(defects: list[Defect]) -> Iterator[str]:
    """Name the defects' rows that the pull protocol ignores: it uses only the router's table."""
    for defect in defects:
        changed_roles = {role for role, lines in defect.lines.items() if lines}
        if changed_roles - {"router"}:
            yield f"the rows of {defect.name}"


# -- faults and requests


def _ignored_in_fault(prepared: Prepared, fault: Fault) -> Iterator[str]:
    """Warn of a fault that ignores a part of its target."""
    name = fault.kind.name
    effect = fault.kind.effect
    # A request gets its room before it gets its replicas.
    if effect == "reuse_rooms" and _spares_ranks(fault.target, prepared.scenario.topology):
        yield f"{name} hits requests on all ranks, not only {fault.target}; leave out target"

    if effect == "stage_abort" and not _names_whole_stage(fault):
        yield f"{name} ignores the rank in {fault.target}; name the engine, and set `stage`"


def _too_weak(fault: Fault) -> Iterator[str]:
    """Describe a fault whose values rule out what it names."""
    if fault.is_void:
        wanted = " or ".join(f"{name} above {neutral_value(name)}" for name in fault.kind.strengths)
        yield f"your fault never fired: {fault.kind.name} on {fault.target} needs {wanted}"


def _unread_clock(prepared: Prepared, fault: Fault) -> Iterator[str]:
    """Describe a fault that moves a wall clock, if the pull protocol never reads one."""
    # An expected run may be the control of another, in which the offset does matter.
    profiles = [prepared.profile]
    if prepared.expectation is not None:
        profiles += [expected.profile for expected in prepared.scenario.expectations]
    compares_clocks = any(profile["lease_check"] == "holder_clock" for profile in profiles)
    if fault.kind.effect == "jump_clock" and prepared.pulls and not compares_clocks:
        yield (
            f"{fault.kind.name} changes nothing here; "
            "the pull protocol reads a wall clock only with lease_check=holder_clock"
        )


def _names_whole_stage(fault: Fault) -> bool:
    """Return whether a fault's target includes every rank of its ``stage`` in some replica."""
    within_replica = NodeName.parse(fault.target).position_in_replica
    return within_replica in ("", f"pp{fault.parameters['stage']}")


def _ignored_parameters(fault: Fault, tool: Tool) -> Iterator[str]:
    """Warn of the parameters that ``spec/faults.toml`` declares as ignored by this tool."""
    kind = fault.kind
    changed = [name for name, value in fault.parameters.items() if value != kind.parameters[name]]
    ignored = [f"`{name}` of {kind.name}" for name in changed if kind.use(name, tool) == IGNORES]
    yield from _warn_if_any(f"`kvpoll {TOOLS[tool]}`", ignored)


def _spares_ranks(target: str, topology: Topology) -> bool:
    """Return whether a fault's target covers only some of the ranks of its side."""
    if target in ("R", "*"):  # The router, or every node.
        return False
    if NodeName.parse(target).is_prefill:
        ranks = rank_names("P", topology.prefill)
    else:
        ranks = rank_names("D", topology.decode)
    return not all(covers(target, rank) for rank in ranks)


def _cut_workload(prepared: Prepared) -> Iterator[str]:
    """Warn if the run ends before its workload does."""
    scenario = prepared.scenario
    if prepared.plan.minutes is not None:
        if scenario.order:
            yield "an `order` sets the duration, so --minutes has no effect; leave it out"
        return  # The user has chosen where the traffic ends.

    ending = f"traffic ends at hostile_s = {scenario.timing.hostile_s:g}"
    played = prepared.played
    if played is not None:  # The requests come from a file.
        rows_read = len(played.arrivals) + played.without_prompt + played.without_request
        if rows_read < played.rows:
            yield f"{ending}, before the end of {played.path}; choose the duration with --minutes"
        return

    until_s = scenario.source.data.get("workload", {}).get("until_s", 0)
    if until_s > scenario.timing.hostile_s:
        yield f"{ending}, before until_s = {until_s:g}; raise hostile_s in [timing]"
