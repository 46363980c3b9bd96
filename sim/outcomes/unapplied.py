"""Names the settings of a scenario or profile that a tool accepts, but does not apply.

Refusing them would break files that several tools share. So they get a warning, which fails under
``require_checked``. A setting that has its default value is never named.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from typing import Any, Final, Literal, NamedTuple

from kvpoll.sim.campaigns.plan import Prepared
from kvpoll.sim.inputs.faults import Fault
from kvpoll.sim.inputs.model import PULL_SETTINGS
from kvpoll.sim.inputs.scenario import Scenario, Timing
from kvpoll.sim.inputs.topology import Topology, rank_names
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.protocol import REFERENCE
from kvpoll.spec.trace import covers

Tool = Literal["run", "explore", "real", "engine"]

GUARANTEES: Final = (
    "refuses_writes", "proves_exit", "settles_writes", "fences_writes", "drops_writes", "mapped",
    "ends_reads",
)  # fmt: skip
"""The keys that describe a simulated transport."""

_NETWORK: Final = ("latency_s", "http_latency_s", "jitter", "numbers_messages")
_SKEWS: Final = ("prefill.skew", "decode.skew")
_OF_OTHER_SIDE: Final = ("prefill.slots", "prefill.iteration_s", "decode.tokens_per_s")
"""Both sides have the same keys, but these mean something only on the other one."""


class Ignored(NamedTuple):
    """The keys that a tool or mode does not read, and its name in a warning."""

    subject: str
    keys: tuple[str, ...]


IGNORED: Final = {
    "run": Ignored("the simulator", _OF_OTHER_SIDE),
    "explore": Ignored("the explorer", (*_OF_OTHER_SIDE, "numbers_messages", "stall_s")),
    "real": Ignored(
        "--real",
        (*_OF_OTHER_SIDE, *_NETWORK, *_SKEWS, "link_bytes_per_s", "kv_bytes_per_token"),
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
"""What each tool ignores, and each mode that ``_ignored_keys`` detects."""

READ_BY_ENGINES: Final = (
    "prefill.sizes", "decode.sizes", "load_balance", "hostile_s", "probes", "real_speed", "tick_s",
)  # fmt: skip
"""Real servers have their own settings for all keys but these. The last two name other tools."""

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
"""The key of ``[model]`` without which a decision never arises."""

READ_UNDER_PULL: Final = (
    *PULL_SETTINGS, "resend", "health", "router_retry", "listener", "peer_socket",
    "transfer_worker", "agent_cache", "group_failures",
)  # fmt: skip
"""The pull protocol's own settings, and those of the router and the transport that it shares."""

AT_THE_ROUTER: Final = ("abort_requests", "reject_legs", "override_dp", "reuse_rooms")
"""These effects choose among all requests, whatever their target is."""


def unapplied(prepared: Prepared, tool: Tool) -> list[str]:
    """Return one sentence for each group of settings that this tool leaves out."""
    messages = [*_ignored_keys(prepared, tool), *_ignored_changes(prepared)]
    if tool == "explore":
        return [*messages, *_left_out_of_search(prepared.scenario)]
    if prepared.plan.fault_mode == "scenario":
        for fault in prepared.scenario.faults:
            messages += _ignored_in_fault(prepared, fault)
    return [*messages, *_cut_workload(prepared)]


def _values(topology: Topology, timing: Timing) -> dict[str, Any]:
    """Return all settings in one table, those of an engine under keys such as "prefill.rows"."""
    values = dataclasses.asdict(topology) | dataclasses.asdict(timing)
    for side in ("prefill", "decode"):
        values |= {f"{side}.{key}": value for key, value in values.pop(side).items()}
    return values


def changed_keys(scenario: Scenario) -> list[str]:
    """Return the keys of [topology] and [timing] that differ from its adapter's or the defaults."""
    adapter = scenario.topology.adapter
    defaults = _values(Topology().as_adapter(adapter) if adapter else Topology(), Timing())
    values = _values(scenario.topology, scenario.timing)
    if "numbers_messages" not in scenario.source.text:
        # Only the migration of an older format can have changed it.
        del values["numbers_messages"]
    return [key for key, value in values.items() if value != defaults[key]]


def _ignored_keys(prepared: Prepared, tool: Tool) -> Iterator[str]:
    """Name the keys of [topology] and [timing] that nothing reads."""
    topology = prepared.scenario.topology
    changed = changed_keys(prepared.scenario)
    for fault in prepared.scenario.faults:
        scaled = SCALED_BY_FAULTS.get(fault.kind.name, ())
        changed = [key for key in changed if key not in scaled]
    if tool == "engine":
        yield from _ignores("--engine", [key for key in changed if key not in READ_BY_ENGINES])
        return
    applies = {
        tool: True,
        "pull": prepared.pulls,
        "direct": topology.scheduler == "direct",
        "unfenced": not topology.fences_writes,
        "unmapped": not topology.mapped,
    }
    for mode, ignored in IGNORED.items():
        if applies.get(mode):
            yield from _ignores(ignored.subject, [key for key in changed if key in ignored.keys])


def _ignores(subject: str, names: list[str], remedy: str = "leave that out") -> Iterator[str]:
    if names:
        yield f"{subject} ignores {', '.join(names)}; {remedy}"


def _ignored_changes(prepared: Prepared) -> Iterator[str]:
    """Name the rows, decisions and timeouts of the profile that nothing reads."""
    profile = prepared.profile
    reference = prepared.scenario.tuned(prepared.protocol.profile(REFERENCE))
    changed = [name for name, value in profile.values.items() if value != reference[name]]
    if prepared.pulls:
        unread = [name for name in changed if name not in READ_UNDER_PULL]
        for defect in profile.defects:
            if any(lines for role, lines in defect.lines.items() if role != "router"):
                unread.append(f"the rows of {defect.name}")
        yield from _ignores("the pull protocol", unread, "use a profile with transfer=push")
    else:
        unread = [name for name in changed if name in PULL_SETTINGS]
        yield from _ignores("the push protocol", unread, "add --set transfer=pull")
    for name in changed:
        feature = FEATURE_OF.get(name)
        if feature is not None and feature not in prepared.scenario.model.in_use:
            yield f"{name}={profile[name]} has no effect; set {feature} in [model]"


def _left_out_of_search(scenario: Scenario) -> Iterator[str]:
    """Warn of the times in a scenario, which the explorer does not have."""
    if scenario.faults:
        yield (
            "the explorer injects each [[fault]] once, anywhere, and ignores its target, times and "
            "parameters; give a budget under [faults] instead"
        )
    has_leaving_client = any(request.leaves_at_s is not None for request in scenario.requests or ())
    if has_leaving_client and not scenario.budget.get("client_abort"):
        yield "the explorer ignores leaves_at_s; add client_abort = 1 to [faults]"


def _ignored_in_fault(prepared: Prepared, fault: Fault) -> Iterator[str]:
    """Warn of a fault that ignores a part of its target, or that cannot have an effect."""
    name = fault.kind.name
    target = NodeName.parse(fault.target)
    topology = prepared.scenario.topology
    if fault.kind.effect in AT_THE_ROUTER and fault.target not in ("R", "*"):
        if target.is_prefill:
            ranks_of_side = rank_names("P", topology.prefill)
        else:
            ranks_of_side = rank_names("D", topology.decode)
        if not all(covers(fault.target, rank) for rank in ranks_of_side):
            yield f"{name} hits requests on all ranks, not only {fault.target}; leave out target"
    if fault.kind.effect == "stage_abort" and fault.target != target.engine:
        yield f"{name} ignores the rank in {fault.target}; name the engine, and set `stage`"
    compares_clocks = prepared.profile["lease_check"] == "holder_clock"
    if fault.kind.effect == "jump_clock" and prepared.pulls and not compares_clocks:
        yield (
            f"{name} changes nothing here; "
            "the pull protocol reads a wall clock only with lease_check=holder_clock"
        )


def _cut_workload(prepared: Prepared) -> Iterator[str]:
    """Warn if the run ends before its workload does."""
    scenario = prepared.scenario
    if prepared.plan.minutes is not None:
        if scenario.order:
            yield "an `order` sets the duration, so --minutes has no effect; leave it out"
        return  # The user has chosen where the traffic ends.
    ending = f"traffic ends at hostile_s = {scenario.timing.hostile_s:g}"
    until_s = scenario.source.data.get("workload", {}).get("until_s", 0)
    played = prepared.played
    if played is not None:
        skipped = played.without_prompt + played.without_request
        if len(played.arrivals) + skipped < played.rows:
            yield f"{ending}, before the end of {played.path}; choose the duration with --minutes"
    elif until_s > scenario.timing.hostile_s:
        yield f"{ending}, before until_s = {until_s:g}; raise hostile_s in [timing]"
