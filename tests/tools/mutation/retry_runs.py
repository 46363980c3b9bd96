"""Draws scenarios with several attempts in one room, for the decisions of ``spec/attempts.toml``.

The last attempt mostly finds the room idle, so that L11 notices what the others have left behind.
Without attempt numbers, some of these runs break an invariant unchanged (``known_limits``), which
then does not count. Witnesses name the runs by number, so a change here needs a new search.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import product
from random import Random
from typing import Any

from support.histories import DEPLOYMENTS, STEP_S, Deployment, histories, schedule
from support.history_scenarios import ROOM, START_S, aimed, scenario_of
from tools.mutation.small_runs import PASSIVE_ROUTER

HISTORIES = histories()
USUAL = [
    Deployment("digest", "plain"),
    Deployment("neither", "plain"),
    Deployment("numbers", "plain"),
]


def retry_run(number: int) -> dict[str, Any]:
    """Return a history of ``support.histories``, in a drawn deployment."""
    draw = Random(f"retry run {number}")
    deployment = draw.choice([*DEPLOYMENTS, *USUAL * 4])
    # Most histories are long, and the invariants excuse more in those.
    longest = draw.choice([3, 4, 4, 5, 5, 7])
    history = draw.choice(
        [each for each in HISTORIES if len(each) <= longest and deployment.allows(each)]
    )
    scenario = scenario_of(history, deployment)
    topology = scenario["topology"]
    requests = scenario["workload"]["requests"]

    if "prefill2" in history or draw.random() < 0.5:
        third_s = START_S + max(schedule(history).values()) * STEP_S + draw.choice([4, 9, 15])
        requests.append({"at_s": third_s, "input_tokens": 512, "output_tokens": 2, "room": ROOM})
        lag = {draw.choice(["prefill_s", "decode_s"]): draw.choice([0.3, 1.5, 3.0])}
        scenario["fault"].append(aimed("router_lag", third_s, **lag))
        scenario["timing"]["hostile_s"] = 35
    if draw.random() < 0.3:
        scenario["profile"] = PASSIVE_ROUTER
    if draw.random() < 0.25:
        topology["decode"]["tp"] = 2
    if draw.random() < 0.25:  # A write takes two seconds, so that the room stays busy.
        topology["link_bytes_per_s"] = 2e7
    if draw.random() < 0.35:  # Decode has to wait for memory, and sends keep-alives meanwhile.
        topology["decode"]["kv_pages"] = 4
        for request in requests[:3]:
            request["input_tokens"] = 2048
            request["output_tokens"] = draw.choice([400, 1000])
    return scenario


def crowded_room(number: int) -> dict[str, Any]:
    """Return up to four attempts with drawn lags and ends, on a prefill that has had no request."""
    draw = Random(f"crowded room {number}")
    decode = {"count": draw.choice([1, 2]), "tp": draw.choice([1, 1, 2])}
    topology = {
        "counts_attempts": draw.random() < 0.35,
        "has_digest": draw.random() < 0.5,
        "fails_over": decode["count"] > 1 and draw.random() < 0.5,
        "link_bytes_per_s": draw.choice([25e9, 2e7]),
        "avoids_draining": False,
        "decode": decode,
    }
    requests = []
    if draw.random() < 0.35:  # This request fills the memory of D0 for ten seconds.
        decode["kv_pages"] = 4
        requests.append({"at_s": 0.5, "input_tokens": 2048, "output_tokens": 400})
    faults = []
    at_s = 2.0
    gaps_s = draw.choices([0.1, 0.5, 1.5, 4], k=draw.choice([0, 1, 1, 2]))
    for gap_s in [*gaps_s, draw.choice([5, 8]), None]:
        requests.append({"at_s": at_s, "input_tokens": 512, "output_tokens": 2, "room": ROOM})
        lags = {leg: draw.choice([0, 0, 0.3, 1.5, 3]) for leg in ("prefill_s", "decode_s")}
        faults.append(aimed("router_lag", at_s, cancel_s=draw.choice([0, 1000]), **lags))
        if gap_s is not None:
            faults += _end_of_attempt(draw, at_s)
            at_s += gap_s
    return {
        "title": f"crowded room {number}",
        "format": 3,
        "profile": draw.choice(["reference", PASSIVE_ROUTER, PASSIVE_ROUTER]),
        "topology": topology,
        "workload": {"kind": "requests", "requests": requests},
        "timing": {"hostile_s": at_s + 4, "probes": 0},
        "fault": faults,
    }


def _end_of_attempt(draw: Random, at_s: float) -> list[dict[str, Any]]:
    kind = draw.choice(["", "decode_abort", "decode_abort", "prefill_abort", "rejection"])
    if kind == "rejection":
        return [{"kind": kind, "target": "*", "at_s": at_s, "for_s": 3.1}]
    after_s = draw.choice([0.02, 0.2, 0.6, 1.7, 3.2])
    return [aimed(kind, at_s, share=1, after_s=after_s, random=False)] if kind else []


def failover_runs() -> Iterator[dict[str, Any]]:
    """Yield the histories around a drain rejection that a draw seldom gives."""
    failover = ("prefill", "drain", "failover")
    plain = Deployment("digest", "plain")
    yield scenario_of(failover, Deployment("numbers", "plain"))
    retry_elsewhere = ("prefill", "drain", "timeout", "decode2", "prefill2")
    yield scenario_of(retry_elsewhere, Deployment("digest", "other-dp"))
    for second in (("prefill2", "timeout", "decode2"), ("decode2", "prefill2")):
        yield scenario_of(("prefill", "drain", "pause", "cancel", *second), plain)

    scenario = scenario_of(("prefill", "drain", "pause", "decode2", "prefill2"), plain)
    scenario["title"] = "the next request's decode waits for memory, and is heard first"
    _fill_memory_of_second_decode(scenario)
    scenario["fault"][-1]["prefill_s"] = 0.7
    yield scenario

    # After the wait, prefill hears two replicas, or only the two ranks of one.
    for legs, is_full in product([("failover", "decode2"), ("decode2",)], (False, True)):
        history = ("prefill", "drain", "timeout", *legs, "pause", "prefill2")
        scenario = scenario_of(history, Deployment("neither", "plain"))
        scenario["topology"]["decode"]["tp"] = 2
        if is_full:
            scenario["title"] += ", without memory"
            _fill_memory_of_second_decode(scenario)
        yield scenario


def _fill_memory_of_second_decode(scenario: dict[str, Any]) -> None:
    scenario["topology"]["decode"]["kv_pages"] = 4
    scenario["workload"]["requests"][3] |= {"input_tokens": 2048, "output_tokens": 500}
