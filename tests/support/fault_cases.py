"""For each fault of ``spec/faults.toml``: a scenario in which it hits, and the sign that it has.

A scenario sets only the parameters that have no default. A sign is read from what the cluster did,
never from the injector's own events.
"""

from kvpoll.sim.inputs.faults import table
from kvpoll.spec import trace

REQUIRED = {
    "share": 1.0, "after_s": 0.5, "peer": "D0", "slow_s": 3.0, "delay_s": 4.0, "late_s": 5.0,
    "factor": 5.0, "offset_s": 400.0, "activity": "listener", "message": "Metadata", "field": "pages",
}  # fmt: skip
"""A value for each fault parameter that has no default."""

TARGETS = {"server": "B0", "router": "R", "the_router": "R", "everyone": "*", "decode_node": "D0"}
"""The node for each class of targets. All others get P0."""

NEEDS = {
    "prefill_dp": {"prefill": {"dp": 2}},
    "prefill_pipeline": {"prefill": {"pp": 2}},
    "direct_scheduler": {"scheduler": "direct"},
}
"""The topology that meets each ``needs`` of a fault."""

AIMS = {
    "bootstrap_late": {"at_s": 0},
    "late_start": {"at_s": 0},
    "slow_link": {"factor": 500},
    "engine_call": {"after_s": 0.002},
    "message_field": {"target": "D0", "value": [1]},
    "router_lag": {"decode_s": 5},  # Its defaults delay nothing.
    "leg_repeat": {"delay_s": 2},
    "message_drop": {"at_s": 3.7},
    "false_suspicion": {"at_s": 3.5},
    "stale_resume": {"at_s": 3.5},
    "clock_offset": {"at_s": 3.5},
}
"""What differs from a fault that begins before the first request."""

PROFILES = {"clock_offset": "reference+deadlines-follow-the-wall-clock"}
"""The reference reads no wall clock."""


def kinds_of(tool):
    """Return the names of the faults that a tool can inject."""
    return [name for name, kind in table().items() if tool in kind.tools]


def fault_entry(name):
    """Return the scenario's ``[[fault]]`` table for a fault."""
    kind = table()[name]
    target = TARGETS.get(kind.targets or kind.draw.get("target"), "P0")
    required = {key: REQUIRED[key] for key, value in kind.parameters.items() if value == "required"}
    entry = {"kind": name, "target": target, "at_s": 2, "for_s": 8}
    return entry | required | AIMS.get(name, {})


def topology_for(name):
    return NEEDS.get(table()[name].needs, {})


def scenario_with(name):
    """Return a scenario in which two requests meet the fault. Each takes a second on each stage."""
    topology = topology_for(name)
    speed = {} if topology.get("scheduler") == "direct" else {"tokens_per_s": 4000}
    prefill = topology.get("prefill", {}) | speed
    requests = [{"at_s": at_s, "input_tokens": 4000, "output_tokens": 2} for at_s in (3, 7)]
    return {
        "format": 3,
        "title": name,
        "profile": PROFILES.get(name, "reference"),
        "topology": topology | {"prefill": prefill},
        "model": {"cached_tokens": 1024} if name == "cache_eviction" else {},
        "workload": {"kind": "requests", "requests": requests},
        "timing": {"hostile_s": 12, "probes": 1, "real_speed": 4},
        "fault": [fault_entry(name)],
    }


def event(name, **fields):
    """Return a sign that holds if some event has this name and these fields."""
    pattern = {"event": name, **fields}
    return lambda events: any(each.fits(pattern) for each in events)


def failure(cause):
    """Return a sign that holds if a request has failed with this cause."""
    return event("Resulted", cause=f"{cause}*")


def restart(node):
    """Return a sign that holds if this node has started a second time."""
    return event("NodeStarted", node=node, epoch=1)


def of_type(kind, events):
    return [each for each in events if isinstance(each, kind)]


def late_answer(events):
    return any(result.ok and result.ttft_s > 2.5 for result in of_type(trace.Resulted, events))


def late(node):
    """Return a sign that holds if this node has first started after the fault's 8 s."""
    return lambda events: (
        all(start.t >= 8 for start in of_type(trace.NodeStarted, events) if start.node == node)
        and event("NodeStarted", node=node)(events)
    )


def reused_room(events):
    """Return whether some room has had a second attempt."""
    pairs = [admitted.pair for admitted in of_type(trace.Admitted, events)]
    return any(attempt > 0 for _, attempt in pairs)


def repeated_message(events):
    messages = [(each.sender, each.node, each.serial) for each in of_type(trace.Delivered, events)]
    return len(set(messages)) < len(messages)


def repeated_leg(events):
    """Return whether the router has sent one side of an attempt twice."""
    sent = [each for each in of_type(trace.Sent, events) if each.message == "Request"]
    return len({(each.to[0], each.incarnation.pair) for each in sent}) < len(sent)


def computed_twice(events):
    """Return whether a rank has reserved KV pages twice for one request."""
    reserved = [each for each in of_type(trace.Reserved, events) if each.pool == "kv"]
    return len({(each.node, each.incarnation) for each in reserved}) < len(reserved)


def whole_prompt_sent(events):
    """Return whether one write has carried all pages of a prompt, so that none was cached."""
    return any(len(write.target_pages) == 8 for write in of_type(trace.WritePosted, events))


FAILED_WRITE = event("WriteSettled", ok=False)
LOST_MESSAGE = event("Lost")

# For each fault, a function of the events that returns whether the fault has hit.
SIGNS = {
    "bootstrap_late": late("B0"),
    "late_start": late("P0"),
    "bootstrap_crash": restart("B0"),
    "bootstrap_amnesia": restart("B0"),
    "bootstrap_slow": late_answer,
    "bootstrap_error": event("Answered", status=500),
    "rank_crash": restart("P0"),
    "quick_restart": restart("P0"),
    "pp_abort": failure("stage_abort"),
    "client_abort": failure("client_left"),
    "prefill_abort": failure("prefill_abort"),
    "decode_abort": failure("decode_abort"),
    "abort_storm": failure("both_abort"),
    "message_delay": late_answer,
    "message_reorder": late_answer,
    "message_duplicate": repeated_message,
    "message_drop": FAILED_WRITE,
    "partition": late_answer,
    "write_partial": FAILED_WRITE,
    "write_fail": FAILED_WRITE,
    "write_late": late_answer,
    "slow_rank": late_answer,
    "slow_link": late_answer,
    "allocation_failure": failure("allocation_failed"),
    "dp_override": failure("dp_conflict"),
    "room_reuse": reused_room,
    "clock_offset": failure("transfer_timeout"),
    "pause": late_answer,
    "rank_pause": late_answer,
    "false_suspicion": failure("prefill_lost"),
    "stale_resume": restart("P0"),
    "write_unsettled": FAILED_WRITE,
    "drain": restart("P0"),
    "engine_call": event("Resulted", ok=False),
    "message_loss": LOST_MESSAGE,
    "connection_refused": late_answer,
    "scheduler_pause": late_answer,
    "prefill_rejection": failure("prefill_rejection"),
    "activity_pause": late_answer,
    "message_field": failure("page_count_mismatch"),
    "message_malformed": LOST_MESSAGE,
    "write_error": failure("transfer_error"),
    "leg_delay": late_answer,
    "router_lag": late_answer,
    "leg_repeat": repeated_leg,
    "link_lag": late_answer,
    "connection_reset": failure("connection_reset"),
    "rejection": failure("declined"),
    "preemption": computed_twice,
    "cache_eviction": whole_prompt_sent,
}
