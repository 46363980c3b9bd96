"""Turns a history of ``support.histories`` into a scenario, so that the invariants check it.

The simulated router also cancels a leg whose partner has failed, unless that was turned away.
"""

from support.histories import STEP_S, is_in_order, overlaps, schedule

ROOM = 7
START_S = 3.0
LONGER_PAUSE_S = 0.8
NEVER_S = 1e6
AIM_S = 0.001
"""A fault that lasts from this long before a dispatch to this long after it hits no other."""
ANSWER_S = 0.1
"""A bound on the time until the router receives a rejection. Its cancel lags from then on."""

DOUBTFUL_ORDERS = [
    ("decline", "failover"),
    ("decline", "prefill", "prefill2"),
    ("leave", "prefill", "prefill2"),
    ("decode2", "prefill2"),
    ("failover", "prefill2"),
]
"""Orders in which a leg of one attempt may still wait when a leg of the other arrives."""


def scenario_of(history, deployment):
    """Return the scenario that plays a history in a deployment.

    The first attempt goes to D1, a failover to D2, and the second attempt to D0.
    """
    at_s = {step: START_S + tick * STEP_S for step, tick in schedule(history).items()}
    # L11 gives messages two seconds, so only after a longer pause does it check the retry.
    for step in at_s:
        if is_in_order(history, "pause", step):
            at_s[step] += LONGER_PAUSE_S
    # The second of these keeps D1 from exiting during its drain.
    requests = [_request(0.5), _request(0.6, output_tokens=1000), _request(0.7), _request(0.8)]
    first_s = START_S - 0.1
    requests.append(_request(first_s, room=ROOM))
    faults = _first_attempt(history, at_s, first_s)
    if "prefill2" in at_s:
        second_s = min(at_s["prefill2"], at_s["decode2"])
        # The router avoids the DP rank that is busy with this request.
        other_s = second_s - 2 * AIM_S if deployment.routing == "other-dp" else first_s + 2 * AIM_S
        requests.append(_request(other_s, input_tokens=16))
        requests.append(_request(second_s, room=ROOM))
        lags = {"prefill_s": at_s["prefill2"] - second_s, "decode_s": at_s["decode2"] - second_s}
        faults.append(aimed("router_lag", second_s, **lags))
    return {
        "title": f"{' '.join(history)} ({', '.join(deployment)})",
        "format": 3,
        "topology": _topology(history, deployment),
        "workload": {"kind": "requests", "requests": requests},
        "timing": {"hostile_s": 25, "probes": 0},
        "fault": faults,
    }


def _topology(history, deployment):
    return {
        "counts_attempts": deployment.identity == "numbers",
        "has_digest": deployment.identity == "digest",
        "dispatch": "prefill_first" if deployment.routing == "prefill-first" else "concurrent",
        "load_balance": "total_tokens",
        "avoids_draining": False,
        "fails_over": "failover" in history,
        "prefill": {"dp": 2 if deployment.looks_up else 1},
        "decode": {"count": 3},
    }


def _first_attempt(history, at_s, dispatch_s):
    """Return the faults that make the first attempt take its steps at the times in ``at_s``."""
    after_s = {step: time_s - dispatch_s for step, time_s in at_s.items()}
    decode_step = next((step for step in ("decode", "decline", "drain") if step in history), None)
    decode_s = after_s.get(decode_step, NEVER_S)
    lags = {"prefill_s": after_s.get("prefill", NEVER_S), "decode_s": decode_s, "cancel_s": NEVER_S}
    faults = []
    if "failover" in history:
        lags["failover_s"] = after_s["failover"] - decode_s
    is_answered = decode_step in ("decline", "drain") and "failover" not in history
    if is_answered and is_in_order(history, decode_step, "cancel"):
        lags["cancel_s"] = after_s["cancel"] - decode_s - ANSWER_S
    elif "cancel" in history:
        faults.append(aimed("prefill_abort", dispatch_s, share=1, after_s=after_s["cancel"]))
    if "leave" in history:
        leave = {"share": 1, "after_s": after_s["leave"], "random": False}
        faults.append(aimed("decode_abort", dispatch_s, **leave))
    if decode_step is None or "prefill" not in history:
        # No rank can end a request whose only open leg is lost, so its client gives up.
        faults.append(aimed("client_abort", dispatch_s, share=1, after_s=9, random=False))
    if "drain" in history:
        faults.append({"kind": "drain", "target": "D1", "at_s": 2, "for_s": 20})
    if "decline" in history:
        faults.append({"kind": "rejection", "target": "D1", "at_s": 2, "for_s": 20})
    return [*faults, aimed("router_lag", dispatch_s, **lags)]


def _request(at_s, **changes):
    return {"at_s": at_s, "input_tokens": 512, "output_tokens": 2, **changes}


def aimed(kind, dispatch_s, **parameters):
    """Return a fault of the router that hits only the request dispatched at this time."""
    return {
        "kind": kind,
        "target": "R",
        "at_s": dispatch_s - AIM_S,
        "for_s": 2 * AIM_S,
        **parameters,
    }


def known_limits(history, deployment):
    """Return the invariants that may break in a history.

    docs/api/runtime.md lists these cases. The monitors have no exemption for them, so that a user
    whose router behaves like this gets a violation.
    """
    reaches_decode = bool({"decode", "decline", "drain"} & set(history))
    limits = set()
    if deployment.routing == "prefill-first" and not reaches_decode:
        limits |= {"L12", "R1"}  # Only decode could tell prefill that the client has left.
    if deployment.identity == "numbers":
        return limits

    can_mispair = (
        "prefill" not in history
        or not reaches_decode
        or overlaps(history)
        or any(is_in_order(history, *steps) for steps in DOUBTFUL_ORDERS)
    )
    if can_mispair:
        limits |= {"L2", "L9", "L11", "R1", "S9"}
    # After the wait for a failover, the rejected request's prefill leg looks like a retry's.
    looks_like_retry = history[:5] == ("drain", "timeout", "prefill", "prefill2", "decode2")
    if (can_mispair or looks_like_retry) and deployment.identity == "neither":
        limits.add("S5")
    if deployment.has_race(history):
        limits |= {"L8", "L10"}  # The rejected leg's lookup can take the next request's entry.
    is_wait_over = any(is_in_order(history, end, "prefill2") for end in ("cancel", "timeout"))
    if deployment.identity == "neither" and "drain" in history and not is_wait_over:
        limits.add("L11")  # The retry fails with room_ambiguous.
    return limits
