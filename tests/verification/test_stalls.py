"""Both adapters' settings in the simulator: the original races, lost messages, leaks and load."""

import pytest
from support.generated_runs import run_drawn
from support.history_scenarios import scenario_of
from tools.generated import check, history_runs, runs, summary, swarm_with_failovers

from kvpoll import sim
from kvpoll.commands.demo import ORIGINAL
from kvpoll.spec import trace
from kvpoll.spec.adapters import ADAPTERS
from kvpoll.spec.protocol import load
from kvpoll.statemachine.decode.successors import Successors
from kvpoll.statemachine.hosting.dp_table import DpTable
from kvpoll.statemachine.prefill.sender import Sender
from kvpoll.statemachine.ranks import attempt_numbers
from kvpoll.statemachine.ranks.messages import Goodbye
from kvpoll.statemachine.ranks.rank import Rank
from kvpoll.statemachine.roles import Machines
from kvpoll.testing import assert_holds


def requests(count=1, **more):
    return {
        "kind": "requests",
        "requests": [{"at_s": 1.0, "input_tokens": 3000, "output_tokens": 16} | more] * count,
    }


def losing(target, message, **topology):
    fault = {"kind": "message_loss", "target": target, "message": message}
    return {"topology": topology, "workload": requests(), "fault": [fault], "timing": {"probes": 0}}


LOST = [("D0", "Metadata"), ("P0", "WriteRequest"), ("D0", "WriteGrant"), ("P0", "Status")]


@pytest.mark.parametrize("adapter", ADAPTERS)
@pytest.mark.parametrize("race", ORIGINAL)
def test_the_original_races_break_nothing_with_an_adapters_settings(race, adapter):
    # In vLLM, no rank asks the bootstrap server where a request runs, so it cannot be slow.
    faults = "none" if (race, adapter) == ("sglang-21299", "vllm") else "scenario"
    result = sim.run(race, profile="reference", adapter=adapter, faults=faults)
    assert_holds(result)
    assert result.outcome.succeeded >= 4
    assert f"--adapter {adapter}" in result.repeat
    if race == "sglang-21299":
        assert result.outcome.succeeded == result.outcome.requests


@pytest.mark.slow
def test_generated_scenarios_and_swarm_seeds_break_nothing(tmp_path):
    assert [line for run in runs(15, 15, 0) for line in check(tmp_path, run).report] == []


@pytest.mark.parametrize(
    ("seed", "adapter"),
    [(101231, "vllm"), (100552, "sglang")],
    ids=[
        "prefill is found just before its timeout",
        "a late write joins two requests with one room",
    ],
)
def test_rare_harmless_runs_raise_no_alarm(seed, adapter, tmp_path):
    assert check(tmp_path, ("swarm", seed, adapter)).report == []


def test_a_number_that_is_set_wins_over_the_adapters_even_if_it_is_the_default():
    profile = sim.run("happy", adapter="vllm", values={"bootstrap_timeout_s": 120}).prepared.profile
    assert profile.number("bootstrap_timeout_s") == 120
    assert profile.number("admission_timeout_s") == 45


@pytest.mark.parametrize(("target", "message"), LOST)
def test_a_lost_message_is_repaired_within_a_heartbeat(target, message):
    outcome = sim.run(losing(target, message, transport="unfenced")).outcome
    assert outcome.violations == {}
    assert outcome.unfired == []
    assert outcome.succeeded == 1
    assert outcome.ttft_s[0] < 2.5


@pytest.mark.parametrize(("target", "message"), LOST)
def test_without_the_repair_it_is_a_stall_and_no_keep_alive_prolongs_it(target, message):
    events = []
    result = sim.run(
        losing(target, message, transport="unfenced"),
        defects=["lost-messages-stay-lost"],
        events=events,
    )
    (answer,) = [each for each in events if type(each) is trace.Resulted]
    assert result.outcome.violations["L9"].t <= 12
    assert not answer.ok
    assert answer.t < 125


def test_a_leak_that_a_lease_ends_later_is_caught():
    skipped = {
        "title": "decode is skipped",
        "router": {"ClientLeft": ["+ Waiting -> Answered: AnswerClient(failed)"]},
    }
    scenario = {
        "topology": {"dispatch": "prefill_first"},
        "workload": requests(input_tokens=40000, leaves_at_s=1.2),
        "defect": {"skipped": skipped},
    }
    assert_holds(sim.run(scenario, values={"transfer": "pull"}))
    leaking = sim.run(scenario, profile="reference+skipped", values={"transfer": "pull"})
    assert leaking.outcome.violations["R1"].t < 15


@pytest.mark.parametrize(("count", "output_tokens"), [(32, 400), (8, 12_000)])
def test_load_alone_raises_no_alarm(count, output_tokens):
    decode = {"slots": 4, "iteration_s": 0.05}
    result = sim.run(
        {"topology": {"decode": decode}, "workload": requests(count, output_tokens=output_tokens)}
    )
    assert_holds(result)
    assert result.outcome.succeeded == count + 4
    assert max(result.outcome.ttft_s[-4:]) > 60


def test_a_slow_scheduler_step_is_no_stall():
    topology = {"adapter": "vllm", "prefill": {"tokens_per_s": 400}}
    outcome = sim.run({"topology": topology, "workload": requests(3, input_tokens=8000)}).outcome
    assert outcome.holds
    assert outcome.succeeded == outcome.requests


def test_remembered_room_numbers_are_bounded_and_expire(monkeypatch):
    monkeypatch.setattr(attempt_numbers, "ENDED_MAX", 100)
    table = attempt_numbers.AttemptNumbers(keep_s=10)
    for number in range(1, 1000):
        assert table.unused(number, None) == 0
        table.begin(number, 0)
        table.forget(number, 0.0)
    assert table.size == 100
    assert table.unused(999, None) == 1
    table.begin(999, 1)
    assert not table.expire(10.0)
    assert table.size == 1


def test_two_requests_with_one_room_on_two_dp_ranks_both_end_at_once():
    topology = {
        "adapter": "sglang",
        "load_balance": "total_requests",
        "prefill": {"dp": 2},
        "decode": {"dp": 2},
    }
    for seed in range(5):
        result = sim.run({"topology": topology, "workload": requests(2, room=7)}, seed=seed)
        assert_holds(result)
        assert not any("timeout" in cause for cause in result.outcome.causes)


def test_the_dp_table_keeps_a_tp_group_together_and_a_stale_entry_from_a_later_request():
    profile = load().profile("reference")
    table = DpTable(Machines(load(), profile).dp_entry, profile)
    table.register((7, None), 0, 0.0)
    assert table.rank((7, 0), "D0", 0.1) == 0
    table.register((7, None), 1, 0.2)
    assert table.rank((7, 0), "D0", 0.3) == 0
    assert table.rank((7, 1), "D0", 0.4) == 1
    table.register((8, None), 0, 1.0)  # no decode ever asks for this one
    table.register((8, None), 1, 2.0)
    assert table.rank((8, 0), "D0", 2.1) == 1
    assert table.rank((8, 1), "D0", 30.0) is None


@pytest.mark.parametrize(
    ("stall_s", "causes"), [(120, {"waiting_timeout": 1, "admission_timeout": 1}), (0, {})]
)
def test_the_requests_of_a_paused_scheduler_time_out_after_engine_stall_s(stall_s, causes):
    outcome = sim.run("scheduler-hangs", values={"engine_stall_s": stall_s}).outcome
    assert outcome.violations == {}
    assert outcome.unfired == []
    assert outcome.causes == causes


def test_a_scheduler_that_goes_on_renews_its_requests_again():
    pause = {"kind": "scheduler_pause", "target": "D0", "at_s": 2, "for_s": 130}
    # the second waits ten minutes for the memory of the first
    workload = requests(2, output_tokens=20_000)
    topology = {"decode": {"kv_pages": 8}}
    outcome = sim.run(
        {"topology": topology, "workload": workload, "fault": [pause], "timing": {"hostile_s": 140}}
    ).outcome
    assert outcome.violations == {}
    assert outcome.unfired == []
    assert outcome.causes == {}


def test_decode_finds_a_successor_at_another_address_after_one_missed_heartbeat():
    crash = {"kind": "rank_crash", "target": "P0", "at_s": 1.5, "for_s": 0.1}
    scenario = {
        "model": {"ephemeral_ports": True},
        "workload": requests(input_tokens=80_000),
        "fault": [crash],
    }
    events = []
    outcome = sim.run(scenario | {"topology": {"transport": "tcp"}}, events=events).outcome
    marked = {
        each.mark: each.t
        for each in reversed(events)
        if type(each) is trace.Marked and each.node == "D0"
    }
    assert outcome.holds
    assert marked["successor_listed"] == marked["peer_died"]
    assert marked["peer_died"] < 3.6


@pytest.mark.slow
def test_the_explorer_runs_the_lookup_after_a_missed_heartbeat(monkeypatch):
    answers = set()
    real = Successors._checked

    def _checked(self, node, epoch, status, body):
        answers.add(status)
        real(self, node, epoch, status, body)

    monkeypatch.setattr(Successors, "_checked", _checked)
    scenario = {
        "workload": requests(input_tokens=512),
        "faults": {"total": 1, "rank_crash": 1, "false_suspicion": 1},
    }
    assert sim.explore(scenario | {"timing": {"probes": 0}}).holds
    assert answers == {200, "refused"}


@pytest.mark.parametrize("fault", [{"kind": "write_late", "late_s": 1}, {"kind": "write_fail"}])
def test_a_slow_link_that_has_recovered_no_longer_delays_a_write_with_a_fault(fault):
    slow = {"kind": "slow_link", "target": "P0", "for_s": 5, "factor": 1e6}
    faults = [slow, fault | {"target": "P0", "for_s": 5, "share": 1.0}]
    outcome = sim.run({"workload": requests(), "fault": faults}).outcome
    assert outcome.violations == {}
    assert outcome.unfired == []
    assert "transfer_timeout" not in outcome.causes


def test_a_request_may_succeed_although_a_dummy_rank_fails():
    """A slow prefill rank that sends no KV suspects decode after the commit."""
    scenario = {
        "title": "a dummy rank fails late",
        "format": 3,
        "topology": {"mla": True, "prefill": {"tp": 2}},
        "workload": {
            "kind": "requests",
            "requests": [{"at_s": 1.0, "input_tokens": 4000, "output_tokens": 8}],
        },
        "fault": [
            {"kind": "slow_rank", "target": "P0/tp1", "factor": 20.0, "for_s": 5},
            {"kind": "false_suspicion", "target": "D0", "trigger": {"event": "Committed"}},
        ],
    }
    result = sim.run(scenario, adapter="sglang")
    assert not result.violations
    assert result.coverage["S9"].relaxed["dummy_rank"] == 1


def test_a_request_may_succeed_by_a_write_that_prefill_has_given_up_on():
    """Prefill's report of the failure is lost, and the write then lands with its notification."""
    result = run_drawn(swarm_with_failovers(871054), adapter="vllm")
    assert not result.violations
    assert result.coverage["S9"].relaxed["write_landed"] == 1


def test_a_restarted_decode_does_not_take_the_goodbye_for_its_predecessor(monkeypatch):
    """A draining prefill has finished with the old instance, and still writes to the new one."""

    receive = Rank.receive

    def take_any(rank, message):
        if isinstance(message, Goodbye):
            message = message._replace(addressed=message.addressed._replace(epoch=rank.epoch))
        receive(rank, message)

    scenario = swarm_with_failovers(880206)
    assert not run_drawn(scenario, adapter="vllm").violations
    monkeypatch.setattr(Rank, "receive", take_any)
    assert "S1" in run_drawn(scenario, adapter="vllm").outcome.violations


@pytest.mark.parametrize("seed", [880323, 881577])
def test_prefill_may_time_out_while_a_faulty_server_holds_up_one_decode_rank(seed):
    result = run_drawn(swarm_with_failovers(seed), adapter="vllm")
    assert not result.violations
    assert result.coverage["L7"].exempted["paused_or_cut_off"]


def test_a_repeated_abort_does_not_bring_back_a_room_that_has_succeeded():
    """One prefill rank succeeds, and the other is cut off for longer than a tombstone lasts."""
    scenario = swarm_with_failovers(871059)
    assert not run_drawn(scenario, adapter="sglang", changes=["tombstone_timeout_s=150"]).violations


def test_a_late_rejection_does_not_bring_back_a_room_that_has_failed_over(monkeypatch):
    """One rank of the draining decode is paused for longer than prefill's tombstone lasts."""
    scenario = swarm_with_failovers(880641)
    assert not run_drawn(scenario, adapter="sglang").violations
    monkeypatch.delattr(Sender, "may_get_late_messages")
    assert set(run_drawn(scenario, adapter="sglang").outcome.violations) == {"S4"}


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(910415, id="a dummy rank is met after its successor"),
        pytest.param(910820, id="a slow server lists a rank after it has unregistered"),
    ],
)
def test_a_stale_listing_raises_no_alarm(seed):
    assert not run_drawn(swarm_with_failovers(seed), adapter="vllm").violations


def test_the_summary_counts_the_runs_that_are_waived(tmp_path):
    histories = history_runs(12, 0)
    results = [run_drawn(scenario_of(*case)) for _, case, _ in histories]
    broken = len([result for result in results if result.violations])
    printed = summary([check(tmp_path, run) for run in histories])
    assert broken > 0
    assert f"{broken} of 12 runs broke an invariant: 0 failed, and {broken} are waived" in printed


def overtaken_attempt():
    """A slow prefill answers when decode has opened the next attempt of its room."""
    asked = [
        {"at_s": 1.0, "room": 7, "input_tokens": 30000, "output_tokens": 2},
        {"at_s": 1.1, "room": 7, "input_tokens": 100, "output_tokens": 2},
    ]
    return {
        "topology": {"dispatch": "prefill_first", "prefill": {"count": 2}},
        "workload": {"kind": "requests", "requests": asked},
    }


def test_the_pages_of_an_attempt_that_decode_refuses_come_back_by_their_timeout():
    result = sim.run(overtaken_attempt())
    assert result.outcome.causes == {"room_in_use": 1}
    assert result.violations == ()
    assert result.outcome.coverage["R1"].relaxed == {"end_not_reported": 1}
