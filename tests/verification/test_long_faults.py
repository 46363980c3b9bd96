"""The reference holds under one fault that outlasts its timers, and in wide groups."""

import math
from functools import partial

import pytest
from support.generated_runs import run_drawn
from support.waivers import beyond_quarantines
from tools import wide_swarm
from tools.generated import check, wide_runs

from kvpoll import sim
from kvpoll.proof import prove
from kvpoll.sim.campaigns.plan import Plan, prepare
from kvpoll.sim.explorer import counterexample
from kvpoll.sim.explorer.explore import Limits, explore
from kvpoll.sim.hooks import DecodeHooks
from kvpoll.sim.inputs.topology import TRANSPORTS
from kvpoll.sim.schedulers.direct import DirectDecode
from kvpoll.spec.source import BadInput
from kvpoll.statemachine.decode.receiver import Receiver
from kvpoll.statemachine.prefill.receipts import Receipts
from kvpoll.statemachine.prefill.sender import Sender
from kvpoll.statemachine.ranks.fence import Generations
from kvpoll.statemachine.ranks.rank import Repair


def run(
    *faults, topology=None, hostile_s=20, times=(1.0,), tokens=12000, output_tokens=8, **options
):
    requests = [
        {"at_s": at_s, "input_tokens": tokens, "output_tokens": output_tokens} for at_s in times
    ]
    scenario = {
        "title": "a long fault",
        "format": 3,
        "topology": topology or {},
        "workload": {"kind": "requests", "requests": requests},
        "timing": {"hostile_s": hostile_s, "probes": 1},
        "fault": list(faults),
    }
    return sim.run(scenario, **options)


def broken(result):
    return set(result.outcome.violations)


@pytest.mark.parametrize("adapter", ["", "vllm", "sglang"])
@pytest.mark.parametrize(
    "fault",
    [
        {"kind": "rank_pause", "for_s": 800, "trigger": {"event": "WritePosted", "node": "P0/tp1"}},
        {"kind": "write_late", "share": 1.0, "late_s": 800},
    ],
    ids=lambda fault: fault["kind"],
)
def test_a_repeated_abort_does_not_bring_back_the_room_of_a_rank_that_has_succeeded(
    adapter, fault, monkeypatch
):
    topology = {"adapter": adapter, "transport": "shm", "prefill": {"tp": 2}}
    play = partial(run, fault | {"target": "P0/tp1"}, topology=topology, hostile_s=900, tokens=4000)
    assert broken(play()) == set()
    # Other traffic can push a publication out.
    monkeypatch.setattr(Receipts, "is_closed", lambda *_: False)
    assert broken(play()) == set()
    monkeypatch.delattr(Sender, "may_get_late_messages")
    assert broken(play()) == {"S4"}


@pytest.mark.parametrize("seed", [500012, 501673, 501940, 502071])
def test_a_first_abort_that_comes_after_the_tombstone_is_known_by_its_publication(
    seed, monkeypatch
):
    """A link is slow for longer than a tombstone. With MLA, the room is that of a dummy rank."""
    scenario = wide_swarm.outlasting(seed)
    assert broken(sim.run(scenario)) == set()
    monkeypatch.setattr(Receipts, "is_closed", lambda *_: False)
    assert broken(sim.run(scenario)) == {"S4"}


def test_a_rank_that_has_forgotten_an_announced_room_may_refuse_its_late_request():
    """Decode's own failure is still held up by its pause when prefill's scheduler resumes."""
    result = run(
        {"kind": "scheduler_pause", "target": "P0", "at_s": 0.5, "for_s": 600},
        {"kind": "pause", "target": "D0", "at_s": 2, "for_s": 700},
        hostile_s=720,
    )
    assert broken(result) == set()
    assert result.outcome.causes["room_in_use"] == 1


def test_pages_wait_for_a_paused_dp_rank_that_has_got_them_by_mistake(monkeypatch):
    override = {"kind": "dp_override", "target": "R", "share": 1.0, "shift": 1, "for_s": 5}
    topology = {"load_balance": "follow_bootstrap_room", "prefill": {"dp": 2}}
    trigger = {"event": "Addressed", "peer": "P0/dp1"}
    pause = {"kind": "rank_pause", "target": "P0/dp1", "for_s": 60, "trigger": trigger}
    play = partial(run, override, pause, topology=topology, hostile_s=100, times=(1, 2, 3))
    assert broken(play()) == set()
    # The pages are due again once that rank has resumed.
    monkeypatch.setattr(Receiver, "release_pages", lambda *_: None)
    late = {each.t for each in play().violations if each.invariant == "R1"}
    assert any(71 < t < 75 for t in late)


@pytest.mark.parametrize(
    "fault",
    [
        {"kind": "write_late", "target": "P0", "share": 1.0, "late_s": 1200},
        {"kind": "write_late", "target": "P0", "share": 1.0, "late_s": 400},
        {"kind": "write_fail", "target": "P0", "share": 1.0, "settle_s": 1200},
        {"kind": "message_delay", "target": "D0", "for_s": 5, "delay_s": 100},
        {"kind": "message_delay", "target": "P0", "for_s": 5, "delay_s": 1200},
        {"kind": "link_lag", "target": "D0", "peer": "P0", "for_s": 5, "delay_s": 100},
    ],
    ids=lambda fault: " ".join(map(str, fault.values())),
)
def test_a_run_waits_for_what_a_fault_has_put_off(fault):
    assert broken(run(fault | {"at_s": 0.5})) == set()


def test_a_run_that_would_wait_for_days_is_refused():
    with pytest.raises(BadInput, match="give it a delay of at most 86400 s"):
        run({"kind": "write_late", "target": "P0", "share": 1.0, "late_s": 1e7})


def test_a_loss_is_noticed_although_an_earlier_one_came_before_a_restart():
    topology = {"jitter": 0.0, "prefill": {"skew": 0.0, "dp": 2, "tp": 2}, "decode": {"skew": 0.0}}
    result = run(
        {"kind": "rank_crash", "target": "D0", "at_s": 3.0, "for_s": 0.1},
        {"kind": "message_loss", "target": "P0/dp0/tp1", "count": 2},
        topology=topology,
        hostile_s=6,
        times=(0, 0, 0, 0, 5),
        tokens=1,
    )
    assert broken(result) == set()


def test_a_prefill_that_dies_as_it_gets_the_pages_posts_no_write():
    trigger = {"event": "Delivered", "message": "Metadata"}
    crash = {"kind": "rank_crash", "target": "P0", "for_s": 5, "trigger": trigger}
    assert broken(run(crash, topology={"adapter": "vllm", "transport": "shm"})) == set()


def test_the_first_query_for_each_rank_of_a_wide_prefill_is_no_retry():
    assert broken(sim.run(wide_swarm.outlasting(4513))) == set()


def test_a_repair_goes_only_to_the_decode_rank_that_needs_it(monkeypatch):
    """The cut fails the writes, and the room stays until they have settled."""
    cut = {
        "kind": "message_drop",
        "target": "D0",
        "for_s": 0.3,
        "trigger": {"event": "WritePosted"},
    }
    play = partial(run, cut, topology={"decode": {"tp": 32}})
    assert broken(play()) == set()
    monkeypatch.setattr(Repair, "select", lambda _, records: list(records))
    assert broken(play()) == {"R3"}


def test_pages_wait_for_their_fence_only_while_an_older_request_needs_the_generation(monkeypatch):
    late = {"kind": "write_late", "target": "P0", "share": 1.0, "late_s": 60, "for_s": 2}
    unsettled = {"kind": "write_unsettled", "target": "P0", "share": 1.0, "at_s": 2, "for_s": 2}
    play = partial(run, late, unsettled, topology={"transport": "nixl"}, times=(1, 3), tokens=512)
    result = play()
    assert broken(result) == set()
    assert result.coverage["R1"].relaxed["fence_waits"] == 1
    monkeypatch.setattr(Generations, "advance", lambda *_: None)
    assert 61 < play().outcome.violations["R1"].t < 85


def test_a_request_that_already_has_its_kv_does_not_excuse_a_missing_fence(monkeypatch):
    unsettled = {"kind": "write_unsettled", "target": "P0", "share": 1.0, "at_s": 2, "for_s": 2}
    play = partial(
        run, unsettled, topology={"transport": "nixl"}, times=(1, 3), tokens=512, output_tokens=3000
    )
    assert broken(play()) == set()
    monkeypatch.setattr(Generations, "advance", lambda *_: None)
    assert play().outcome.violations["R1"].t < 25


@pytest.mark.parametrize("seed", [500308, 500978])
def test_pages_that_a_replaced_prefill_could_write_wait_for_their_fence_too(seed):
    result = run_drawn(wide_swarm.mixed(seed))
    assert broken(result) == set()
    assert result.coverage["R1"].relaxed["fence_waits"]


@pytest.fixture
def storm(tmp_path):
    """A table that answers each acknowledgement with an abort."""
    defect = tmp_path / "storm.toml"
    row = "+ Retired if not remembers_success: NotifyPrefill(Abort)"
    first = "+ Failed: note_drain, NotifyPrefill(Abort)"
    defect.write_text(f'title = "storm"\n[receiver]\nAbortAcknowledged = ["{first}", "{row}"]\n')
    return [str(defect)]


def test_a_run_shows_a_storm_even_during_a_long_pause_of_the_scheduler(storm):
    abort = {"kind": "decode_abort", "share": 1.0, "after_s": 0.04, "random": False, "for_s": 5}
    pause = {"kind": "scheduler_pause", "target": "P0", "at_s": 0.5, "for_s": 100}
    for faults in ([abort], [abort, pause]):
        play = partial(run, *faults, topology={"latency_s": 0.005}, hostile_s=110)
        assert broken(play()) == set()
        result = play(defects=storm)
        assert broken(result) == {"R3"}
        assert result.outcome.violations["R3"].t < 3


@pytest.mark.parametrize("breadth_first", [100, math.inf])
def test_the_explorer_finds_a_storm_and_the_simulator_replays_it(storm, breadth_first):
    prepared = prepare(Plan(scenario="one-room-small", defects=tuple(storm)))
    protocol = prepared.protocol
    limits = Limits(breadth_first=breadth_first)
    explored = explore(prepared.scenario, protocol, prepared.profile, limits)
    assert set(explored.broken) == {"R3"}
    assert "R3" not in explored.unjudged
    assert counterexample.write(protocol, explored, explored.broken["R3"]) is not None


def test_the_explorer_does_not_count_as_checked_what_it_checks_only_in_part():
    result = sim.explore("one-room-small")
    assert result.holds
    assert {"R3", "O2"} <= set(result.unchecked)


def test_the_proof_rejects_a_storm(storm):
    [failure] = prove(defects=storm).failures
    assert (failure.role, failure.name, failure.verdict) == ("receiver", "no-storm", "violated")
    last = failure.counterexample[-1]
    assert (last.fact, last.actions) == ("AbortAcknowledged", ("NotifyPrefill",))


@pytest.mark.parametrize(("delay_s", "due_s"), [(0.5, 4), (3, 15)])
def test_a_delay_excuses_a_missing_abort_only_while_its_messages_can_be_under_way(
    delay_s, due_s, monkeypatch
):
    """Beyond ``propagate_s`` it counts as a cut, which ends when its last message has arrived."""
    delay = {"kind": "message_delay", "target": "D0", "at_s": 1.02, "for_s": 8, "delay_s": delay_s}
    abort = {"kind": "decode_abort", "share": 1.0, "after_s": 0.04, "random": False, "for_s": 5}
    play = partial(run, delay, abort, tokens=131072, topology={"prefill": {"tokens_per_s": 5000}})
    assert broken(play()) == set()
    monkeypatch.setattr(Receiver, "notify_prefill", lambda *_: None)
    monkeypatch.setattr(Sender, "abort", lambda *_: None)
    assert due_s - 1 < play().outcome.violations["L2"].t < due_s


def test_only_kvpolls_own_ranks_report_a_failing_peer():
    no_memory = {"kind": "allocation_failure", "target": "D0", "at_s": 0.5, "count": 5}
    times = (1, 5, 9, 13, 17)
    assert broken(run(no_memory, times=times)) == set()
    assert broken(run(no_memory, times=times, profile="reference+health-says-alive")) == {"O2"}


def test_the_wide_seeds_have_every_transport_tp_8_and_long_prompts():
    drawn = [wide_swarm.outlasting(number) for number in range(60)]
    assert {each["topology"]["transport"] for each in drawn} == set(TRANSPORTS)
    for side in ("prefill", "decode"):
        assert any(each["topology"][side]["tp"] == 8 for each in drawn)
    prompts = {ask["input_tokens"] for each in drawn for ask in each["workload"]["requests"]}
    assert max(prompts) == 131072


@pytest.mark.slow
def test_wide_seeds_break_nothing(tmp_path):
    assert [line for each in wide_runs(10, 40, 0) for line in check(tmp_path, each).report] == []


def test_only_the_quarantines_of_a_transport_without_a_fence_are_waived():
    crash = {"kind": "rank_crash", "target": "P0", "for_s": 5, "trigger": {"event": "WritePosted"}}
    unfenced = {"topology": {"transport": "unfenced"}}
    events = []
    assert broken(run(crash, **unfenced, events=events)) == {"R1"}
    assert beyond_quarantines(unfenced, events) == []
    assert beyond_quarantines({"topology": {"transport": "nixl"}}, events)

    class LeaksOnePage(DecodeHooks):
        def free(self, pair, pages):
            super().free(pair, pages[1:])

    events = []
    assert broken(run(crash, **unfenced, events=events, hooks=[LeaksOnePage])) == {"R1"}
    assert any("left on an idle node" in text for text in beyond_quarantines(unfenced, events))


def test_a_direct_engine_may_keep_one_request_for_each_quarantined_room(monkeypatch):
    crash = {"kind": "rank_crash", "target": "P0", "for_s": 5, "trigger": {"event": "WritePosted"}}
    unfenced = {"topology": {"transport": "unfenced", "scheduler": "direct"}}
    events = []
    assert broken(run(crash, **unfenced, events=events)) == {"R1"}
    assert beyond_quarantines(unfenced, events) == []

    monkeypatch.setattr(DirectDecode, "retire", lambda worker, call: None)
    events = []
    run(crash, **unfenced, events=events)
    assert any("in requests" in text for text in beyond_quarantines(unfenced, events))
