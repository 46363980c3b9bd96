"""Each tool does with each key of a ``[[fault]]`` what ``spec/faults.toml`` declares.

Two scenarios differ in one value. What the cluster then does differs exactly if the tool applies it.
"""

import math

import pytest
from support import fault_cases
from support.fault_cases import event, failure, kinds_of, of_type, scenario_with
from support.generated_runs import run_sample
from support.markers import in_ci, quick
from support.real_runs import run_real

from kvpoll import sim
from kvpoll.sim.explorer.explore import Limits, explore
from kvpoll.sim.inputs.faults import table
from kvpoll.sim.inputs.order_text import text_of
from kvpoll.sim.inputs.scenario_text import read
from kvpoll.spec import trace
from kvpoll.spec.protocol import load
from kvpoll.testing import UncheckedWarning

VALUES = {
    "at_s": (2, 5),
    "for_s": (0.5, 140),
    "abort_s": (0, 0.001),
    "activity": ("listener", "transfer"),
    "after_s": (0.1, 0.5),
    "amnesia": (True, False),
    "cancel_s": (0, 3),
    "confirmed": (True, False),
    "count": (1, 2),
    "decode_s": (0, 3),
    "delay_s": (0.1, 130),
    "factor": (2, 100_000),
    "failover_s": (0, 2),
    "field": ("pages", "row"),
    "late_s": (0, 3),
    "message": ("Status", "Abort"),
    "offset_s": (-400, 400),
    "peer": ("D0", "B0"),
    "places": (0, 0.5),
    "prefill_s": (0, 3),
    "random": (True, False),
    "settle_s": (0.1, 130),
    "share": (0.01, 1),
    "shift": (1, 2),
    "side": ("prefill", "decode"),
    "slow_s": (1, 6),
    "stage": (0, 1),
    "value": ([1], list(range(8))),
}
"""Two values of each parameter."""

TARGETS = {"B0": ("B0", "B1"), "D0": ("D0", "D1"), "R": ("R", "P0")}
"""Two targets in place of a fault's usual one. All others get P0 and P1."""

REJECTED_LEG = {
    "topology": {"avoids_draining": False, "fails_over": True, "decode": {"count": 2}},
    "fault": {"count": 3, "decode_s": 0},
    "beside": {"kind": "drain", "target": "D0", "at_s": 5},
    "requests": [{"at_s": at_s, "input_tokens": 512, "output_tokens": 500} for at_s in (3, 6, 7)],
}
"""The router sends a leg to a decode that is still draining."""

THREE_REQUESTS = [{"at_s": at_s, "input_tokens": 512, "output_tokens": 2} for at_s in (3, 6, 7)]

SETTINGS = {
    ("room_reuse", "for_s"): {"requests": THREE_REQUESTS},
    ("bootstrap_late", "amnesia"): {"fault": {"at_s": 2}},
    ("write_late", "late_s"): {"values": (3, 130)},
    ("write_fail", "late_s"): {"values": (0, 130)},
    ("write_partial", "late_s"): {"values": (0, 130)},
    ("write_unsettled", "late_s"): {"values": (0, 130)},
    ("slow_link", "for_s"): {"fault": {"factor": 100_000}},
    ("write_unsettled", "confirmed"): {"topology": {"transport": "nixl"}},
    ("message_field", "field"): {"fault": {"value": ""}},
    ("message_field", "message"): {"values": ("Metadata", "Abort"), "fault": {"field": "room", "value": 7}},
    ("slow_link", "factor"): {"fault": {"for_s": 140}},
    ("pause", "target"): {"fault": {"for_s": 40}},
    ("rank_pause", "target"): {"fault": {"for_s": 40}},
    ("bootstrap_slow", "target"): {"fault": {"slow_s": 6}},
    ("bootstrap_slow", "for_s"): {"fault": {"slow_s": 6}},
    ("message_delay", "target"): {"fault": {"target": "D0"}},
    ("message_delay", "for_s"): {"fault": {"target": "D0"}},
    ("message_reorder", "target"): {"fault": {"target": "D0"}},
    ("message_reorder", "for_s"): {"fault": {"target": "D0"}},
    ("router_lag", "cancel_s"): REJECTED_LEG | {"topology": {"avoids_draining": False}},
    ("leg_repeat", "shift"): {"topology": {"decode": {"count": 2}}},
    ("router_lag", "failover_s"): REJECTED_LEG,
}  # fmt: skip
"""What else a scenario needs so that a parameter can matter."""


def pair_of(kind, parameter):
    """Return two scenarios that differ in one key of their fault."""
    settings = SETTINGS.get((kind, parameter), {})
    scenario = scenario_with(kind)
    scenario["timing"] = {"hostile_s": 150, "probes": 1}
    scenario["topology"] |= settings.get("topology", {})
    if "requests" in settings:
        scenario["workload"]["requests"] = settings["requests"]
    fault = scenario["fault"][0] | settings.get("fault", {})
    if parameter == "target":
        values = TARGETS.get(fault["target"], ("P0", "P1"))
        side = "decode" if "D1" in values else "prefill"
        scenario["topology"][side] = scenario["topology"].get(side, {}) | {"count": 2}
    else:
        values = settings.get("values", VALUES[parameter])
    beside = [settings["beside"]] if "beside" in settings else []
    return [scenario | {"fault": [fault | {parameter: value}, *beside]} for value in values]


def simulated(scenario):
    """Return the trace of a run, without the events of the injector and of the invariants.

    Also returns whether its first fault has fired.
    """
    events = []
    result = run_sample(scenario, events=events)
    left_out = (trace.FaultBegan, trace.FaultEnded, trace.Marked, trace.Violated)
    return [each for each in events if not isinstance(each, left_out)], result.faults_fired[0]


def explored(scenario, requests=1):
    """Return the number of edges at the start of a search, and the text of their steps."""
    listed = scenario["workload"]["requests"][:requests]
    parsed = read(scenario | {"workload": {"kind": "requests", "requests": listed}}, load())
    searches = []
    limits = Limits(300, liveness=False, breadth_first=math.inf)
    profile = load().profile(parsed.profile)
    result = explore(parsed, load(), profile, limits, lambda _, search: searches.append(search))
    steps = set()
    for group in searches[-1].learned:
        for outcome, is_taken in zip(group.outcomes, group.used, strict=False):
            if is_taken:
                steps.add(text_of(outcome.label))
    return result.edges, steps


OF_REQUESTS = [name for name, kind in table().items() if "after_s" in kind.parameters]
OF_REQUESTS += ["dp_override", "room_reuse"]
"""For these kinds, the duration decides how many requests they hit."""


def keys_of(tool):
    keys = [f"{kind}.{parameter}" for kind in kinds_of(tool) for parameter in table()[kind].uses]
    # These have only one value.
    fixed = ("router_lag.target", "leg_repeat.target", "late_start.at_s")
    return [key for key in keys if key not in fixed]


@pytest.mark.parametrize(
    "key", quick(keys_of("run"), "bootstrap_crash.amnesia", "rank_crash.amnesia")
)
def test_a_key_changes_the_trace_exactly_if_the_simulator_applies_it(key):
    kind, parameter = key.split(".")
    is_applied = table()[kind].use(parameter, "run") == "applies"
    (one, one_fired), (other, other_fired) = map(simulated, pair_of(kind, parameter))
    assert one_fired or other_fired
    assert (one != other) == is_applied


EXTREMES = {"factor": (0, 0.5, 1), "after_s": (0, 100), "late_s": (2,), "for_s": (0,)}
"""Further values of some keys. Every other number is also tried at 0."""


def longest_write_s(events):
    posted_s = {each.write: each.t for each in of_type(trace.WritePosted, events)}
    return max(each.t - posted_s[each.write] for each in of_type(trace.WriteSettled, events))


def does_what_it_names(fault, events, usual):
    """Judge by what the cluster did. ``usual`` is what it does without the fault."""
    kind = table()[fault["kind"]]
    values = kind.parameters | fault
    target = fault["target"]
    match kind.effect:
        case "process_down" | "replace_process" | "drain":
            starts = [each.t for each in of_type(trace.NodeStarted, events) if each.node == target]
            return starts != [0]
        case "strike_writes":
            is_failed = event("WriteSettled", ok=False)(events)
            is_late = longest_write_s(events) >= values["late_s"]
            return is_late and (is_failed or (kind.name == "write_late" and values["late_s"] > 0))
        case "abort_requests":
            side = values["side"]
            return failure("client_left" if side == "client" else f"{side}_abort")(events)
        case "slow_rank" | "slow_link":
            ttft_s = [
                sum(r.ttft_s or 1e9 for r in of_type(trace.Resulted, e)) for e in (events, usual)
            ]
            return ttft_s[0] > ttft_s[1]
        # An idle process shows no sign of these.
        case "pause" | "sever" | "refuse_connections":
            return values["for_s"] > 0
        case "jump_clock":
            return values["offset_s"] != 0
    if kind.name == "scheduler_pause":
        return values["for_s"] > 0
    sign = fault_cases.SIGNS[kind.name]
    depends_on_values = kind.name in ("message_field", "false_suspicion")
    return events != usual if sign is fault_cases.late_answer or depends_on_values else sign(events)


@pytest.mark.parametrize(
    "key", quick(keys_of("run"), "write_fail.late_s", "write_late.late_s", "slow_rank.factor")
)
def test_a_fault_fires_only_if_it_does_what_it_names(key):
    kind, parameter = key.split(".")
    scenarios = pair_of(kind, parameter)
    [fault, *beside] = scenarios[0]["fault"]
    is_number = type(fault[parameter]) in (int, float)
    for value in EXTREMES.get(parameter, (0,) if is_number else ()):
        scenarios.append(scenarios[0] | {"fault": [fault | {parameter: value}, *beside]})
    # A fault that never begins still selects the simulator's optional mechanisms.
    dormant = fault | ({"for_s": 0} if kind == "late_start" else {"at_s": 1e6})
    usual, _ = simulated(scenarios[0] | {"fault": [dormant, *beside]})
    for scenario in scenarios:
        events, has_fired = simulated(scenario)
        assert not has_fired or does_what_it_names(scenario["fault"][0], events, usual), scenario[
            "fault"
        ][0]


@pytest.mark.parametrize(
    "fault",
    [
        {"kind": "connection_reset", "after_s": 5},  # The request is over by then.
        {"kind": "preemption", "target": "D0"},  # Its answer is.
        {"kind": "router_lag", "decode_s": 0, "cancel_s": 5},  # No leg is turned away.
    ],
    ids=lambda fault: fault["kind"],
)
def test_a_fault_whose_moment_never_comes_has_not_fired(fault):
    scenario = scenario_with(fault["kind"])
    scenario["fault"][0] |= fault
    for request in scenario["workload"]["requests"]:
        request["output_tokens"] = 1
    assert run_sample(scenario).conclusion.verdict == "inconclusive"


@pytest.mark.parametrize("check", [sim.run, sim.explore])
def test_a_fault_whose_values_rule_it_out_says_so(check):
    scenario = scenario_with("write_late")
    scenario["fault"][0]["late_s"] = 0
    scenario["workload"]["requests"].pop()
    with pytest.warns(UncheckedWarning, match="write_late on P0 needs late_s above 0"):
        assert len(check(scenario).conclusion.missing) == 1


@pytest.mark.parametrize(
    "key", quick(keys_of("explore"), "bootstrap_crash.amnesia", "pp_abort.after_s")
)
def test_a_key_changes_the_search_exactly_if_the_explorer_applies_it(key):
    kind, parameter = key.split(".")
    counts_requests = parameter == "for_s" and kind in OF_REQUESTS
    scenarios = pair_of(kind, parameter)
    requests = 3 if counts_requests or kind == "room_reuse" else 1
    if parameter == "at_s":  # Both times must have the same requests after them.
        scenarios[1]["fault"][0]["at_s"] = 2.5
    one, other = [explored(each, requests) for each in scenarios]
    if table()[kind].use(parameter, "explore") == "applies":
        assert one != other
    else:
        assert one == other


# The steps that only the first value of a key leads to, and those that only the second does.
# They are quoted as counterexample files store them, so their wording is a released format.
STEPS = {
    "bootstrap_crash.amnesia": ("B0 stops and forgets", "B0 stops and remembers"),
    "bootstrap_crash.target": ("B0 stops", "B1 stops"),
    "rank_crash.target": ("P0 dies", "P1 dies"),
    "client_abort.side": ("prefill gives up", "decode gives up"),
    "pp_abort.stage": ("a stage of P0/pp0", "a stage of P0/pp1"),
    "partition.peer": ("P0 and D0 are cut off", "B0 answers P0 with an error"),
    "write_unsettled.confirmed": ("a write of P0 fails:", "a write of P0 fails unconfirmed"),
    "clock_offset.offset_s": ("the clock of P0 is set back", "a deadline of P0 passes early"),
}


@pytest.mark.parametrize("key", STEPS)
def test_the_explorer_takes_the_step_of_the_given_value(key):
    scenarios = pair_of(*key.split("."))
    for scenario, wanted in zip(scenarios, STEPS[key], strict=True):
        scenario["fault"][0]["at_s"] = 0.5
        _, steps = explored(scenario)
        taken = [start for start in STEPS[key] if any(step.startswith(start) for step in steps)]
        assert taken == [wanted]


# The sign of the first value of a key in a trace, and that of the second.
SIGNS = {
    "client_abort.side": (failure("prefill_abort"), failure("decode_abort")),
    "rank_crash.target": (event("NodeStopped", node="P0"), event("NodeStopped", node="P1")),
}


@pytest.mark.slow
@pytest.mark.parametrize("key", in_ci(list(SIGNS)))
def test_real_processes_show_the_sign_of_the_given_value(key):
    for scenario, wanted in zip(pair_of(*key.split(".")), SIGNS[key], strict=True):
        _, events = run_real(scenario | {"timing": {"hostile_s": 12, "probes": 1, "real_speed": 4}})
        assert [sign for sign in SIGNS[key] if sign(events)] == [wanted]


@pytest.mark.slow
@pytest.mark.long
def test_a_late_write_of_real_processes_still_fails():
    scenario = scenario_with("write_fail")
    scenario["fault"][0]["late_s"] = 3
    _, events = run_real(scenario)
    assert failure("transfer_error")(events)
    assert longest_write_s(events) >= 3


def test_an_ignored_parameter_gets_a_warning():
    default, changed = pair_of("rank_crash", "amnesia")
    assert sim.run(default).untested == []
    with pytest.warns(UncheckedWarning):
        [message] = sim.run(changed).untested
    assert message == "`kvpoll run` ignores `amnesia` of rank_crash; leave that out"
