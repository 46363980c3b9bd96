"""The simulator's optional mechanisms, beyond the races that use them (test_field_races.py)."""

import re
from dataclasses import fields, replace
from pathlib import Path

import pytest

from kvpoll import sim
from kvpoll.cli import main
from kvpoll.sim.inputs.faults import engine_kinds
from kvpoll.sim.inputs.model import Model
from kvpoll.spec.protocol import load
from kvpoll.spec.source import BadInput

TRAFFIC = {
    "title": "traffic on small pools",
    "workload": {"kind": "poisson", "rate_per_s": 3, "input_tokens": 4000, "output_tokens": 32},
    "timing": {"hostile_s": 8},
    "topology": {"chunk_tokens": 1536, "prefill": {"kv_pages": 16}, "decode": {"kv_pages": 16}},
}


def request(at_s, output_tokens=16):
    return {"at_s": at_s, "input_tokens": 4000, "output_tokens": output_tokens}


def altered(target, message, field, **more):
    return {"kind": "message_field", "target": target, "message": message, "field": field, **more}


def one_request(*faults):
    workload = {"kind": "requests", "requests": [request(1.0)]}
    return {
        "format": 3,
        "title": "one request",
        "workload": workload,
        "timing": {"probes": 0},
        "fault": list(faults),
    }


def broken(scenario, **options):
    return {each.invariant for each in sim.run(scenario, **options).violations}


@pytest.mark.parametrize(
    ("model", "mark"),
    [
        ({"optimistic_prefill": True}, "computed_ahead"),
        ({"optimistic_prefill": True, "chunked_reservation": True}, "chunk_reserved"),
        ({"cached_tokens": 2048}, "prefix_hit"),
        ({"cache_groups": 3}, "write_in_components"),
        ({"staging_slots": 2}, "staged"),
        ({"async_steps": True}, "step_in_flight"),
    ],
)
def test_the_reference_holds_with_a_feature_under_random_faults(model, mark):
    results = [sim.run({**TRAFFIC, "model": model}, seed=seed, faults="swarm") for seed in range(4)]
    assert [result.violations for result in results] == [()] * 4
    assert any(result.outcome.marks.get(mark) for result in results)


def test_sglangs_decode_must_not_publish_pages_under_a_step():
    safe = sim.run("vllm-45357", adapter="sglang")
    assert safe.holds
    assert safe.outcome.marks["publish_waited"]
    assert not safe.outcome.causes
    at_once = "reference+step_publish=at_once"
    assert broken("vllm-45357", adapter="sglang", profile=at_once) == {"S1"}


@pytest.mark.parametrize(
    ("activity", "before", "after"),
    [
        ("scheduler", "Delivered", "Queued"),
        ("listener", "Queued", "Computed"),
        ("transfer", "Computed", "WritePosted"),
    ],
)
def test_a_paused_activity_waits_while_the_rest_of_its_process_runs(activity, before, after):
    events = []
    pause = {
        "kind": "activity_pause",
        "target": "P0",
        "activity": activity,
        "at_s": 0.5,
        "for_s": 19.5,
    }
    result = sim.run(one_request(pause), events=events)
    first_t = {type(each).__name__: each.t for each in reversed(events) if each.node == "P0"}
    assert first_t[before] < 2
    assert 20 <= first_t[after] < 21
    assert result.holds
    assert result.outcome.succeeded == 1
    assert not result.outcome.unfired


@pytest.mark.parametrize(
    ("fault", "violated", "causes"),
    [
        (altered("D0", "Metadata", "pages", value=[1, 2]), set(), ["page_count_mismatch"]),
        (altered("D0", "Metadata", "row", value=5), {"S5"}, []),
        (altered("P0", "Status", "room", value=7), {"L9"}, ["waiting_timeout"]),
        (altered("R", "Request", "input_tokens", value=100), set(), ["page_count_mismatch"]),
        (altered("P0", "AuxRow", "room"), set(), ["aux_row_mismatch"]),
        (altered("P0", "AuxRow", "attempt", value=1), {"S5"}, []),
    ],
)
def test_an_altered_field_reaches_its_receiver(fault, violated, causes):
    outcome = sim.run(one_request(fault)).outcome
    assert set(outcome.violations) == violated
    assert list(outcome.causes) == causes
    assert outcome.unfired == []


def test_the_defects_of_a_label_are_separated_by_plus_or_comma():
    names = ["pages-reused-at-once", "deadlines-are-fixed", "waiting_timeout_s=1e+2"]
    plus = load().profile("reference+" + "+".join(names))
    comma = load().profile("reference+" + ",".join(names))
    assert plus == comma
    assert len(plus.defects) == 2
    assert plus.number("waiting_timeout_s") == 100


@pytest.mark.slow
@pytest.mark.parametrize("name", sim.names_available("production"))
def test_the_reference_holds_on_a_production_topology_under_random_faults(name):
    result = sim.run(name, faults="swarm")
    assert result.violations == ()
    assert result.outcome.faults
    assert result.outcome.succeeded > 4


@pytest.mark.parametrize(
    ("seed", "mark"), [(7, "successor_listed"), (23, "successor_told"), (231, "successor_told")]
)
def test_a_restarted_prefill_learns_of_a_request_that_failed_on_its_old_route(seed, mark):
    result = sim.run("fleet-prefill-first", faults="swarm", seed=seed)
    assert result.violations == ()
    assert result.outcome.marks[mark]


@pytest.mark.parametrize(
    ("reaper", "is_overdue"), [("scans_all", False), ("stops_at_live", True), ("on_traffic", True)]
)
def test_only_a_reaper_that_scans_all_leases_frees_one_behind_a_live_one(reaper, is_overdue):
    """r1 waits for decode's memory and is renewed. r2 is silently rejected, and expires."""
    scenario = {
        "title": "an expired lease behind a live one",
        "workload": {
            "kind": "requests",
            "requests": [request(1.0, 100_000), request(2.0), request(3.0)],
        },
        "topology": {"decode": {"kv_pages": 8}},
        "timing": {"probes": 0, "quiet_s": 60},
        "fault": [{"kind": "rejection", "target": "D0", "at_s": 2.5}],
    }
    values = {"lease_reaper": reaper, "rejection_notice": "none"}
    assert ("L5" in broken(scenario, profile="vllm-0.32", values=values)) == is_overdue


def test_vllm_reads_recycled_blocks_when_heartbeats_stop_for_longer_than_the_lease():
    scenario = {
        "title": "a partition while a request waits",
        "workload": {
            "kind": "requests",
            "requests": [request(1.0, 1600), request(2.0), request(3.0)],
        },
        "topology": {"prefill": {"kv_pages": 8}, "decode": {"kv_pages": 8}},
        "timing": {"hostile_s": 60},
        "fault": [{"kind": "partition", "target": "P0", "peer": "D0", "at_s": 4.0, "for_s": 35.0}],
    }
    assert broken(scenario, profile="vllm-0.32") == {"S1", "S5"}
    assert broken(scenario, values={"transfer": "pull"}) == set()


@pytest.mark.parametrize(
    ("words", "error"),
    [
        (
            ["explore", "sglang-31473"],
            "the explorer does not support optimistic_prefill, leg_delay",
        ),
        (
            ["explore", "--profile", "vllm-0.32"],
            "with transfer=pull the explorer does not support allocation_failure",
        ),
        (["explore", "pull-lease", "--set", "kv_lease_s=2"], "set kv_lease_s to 6 or more"),
        (["run", "sglang-30322", "--real"], "real processes does not support cached_tokens"),
        (["run", "pp4", "--profile", "vllm-0.32"], "needs pp = tp = cp = 1 on prefill"),
    ],
)
def test_what_lacks_a_mechanism_refuses_it(words, error, capsys, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert main(words) == 2
    assert error in capsys.readouterr().err


@pytest.mark.parametrize(
    ("more", "error"),
    [
        ({"model": {"cached_token": 1}}, "did you mean 'cached_tokens'"),
        ({"model": {"staging_slots": -1}}, "staging_slots"),
        ({"fault": [{"kind": "rejection", "target": "P0"}]}, "needs a decode node"),
        (
            {"fault": [{"kind": "message_loss", "target": "P0", "message": "Statsu"}]},
            "unknown message 'Statsu'",
        ),
        (
            {"fault": [{"kind": "activity_pause", "target": "P0", "activity": "listen"}]},
            "did you mean 'listener'",
        ),
        (
            {"fault": [{"kind": "activity_pause", "target": "D0", "activity": "transfer"}]},
            "needs a prefill node",
        ),
        ({"fault": [altered("D0", "Metadata", "page")]}, "did you mean 'pages'"),
        (
            {"fault": [altered("D0", "Metadata", "pages", value=3)]},
            "must be a list of page numbers",
        ),
        ({"fault": [altered("D0", "Ping", "room")]}, "Ping has no fields"),
        ({"fault": [altered("D0", "Metadata", "node")]}, "cannot go on with this value of `node`"),
    ],
)
def test_a_mistake_in_a_scenario_is_named(more, error):
    with pytest.raises(BadInput, match=error):
        sim.run(TRAFFIC | more)


def test_a_deadlock_survives_recording_validation_and_shrinking(tmp_path, capsys):
    name = "sglang-31473"
    label = "reference+optimistic_holder=holds"
    trace = str(tmp_path / "t.jsonl")
    assert main(["run", name, "--profile", label, "--record", trace]) == 1
    assert main(["replay", trace]) == 0
    capsys.readouterr()
    assert main(["validate", trace]) == 1
    assert re.search(r"^explained by .* L3 ", capsys.readouterr().out, re.MULTILINE)
    shrunk = sim.shrink(name, profile=label, invariant="L3", budget_s=0.5).scenario
    assert shrunk["model"] == {"optimistic_prefill": True}
    assert "L3" in broken(shrunk)


def test_every_switch_is_documented():
    page = (Path(__file__).parents[2] / "docs" / "mechanisms.md").read_text(encoding="utf-8")
    reference = load().profile("reference")
    names = [*reference.engine, *engine_kinds(), *(each.name for each in fields(Model))]
    assert [name for name in names if not re.search(rf"`(--set )?{name}\b", page)] == []


def test_only_a_switch_that_is_set_changes_the_digest_of_a_profile():
    reference = load().profile("reference")
    values = {
        name: value for name, value in reference.values.items() if name not in reference.engine
    }
    without_switches = replace(reference, values=values, engine={})
    assert without_switches.digest == reference.digest
    assert load().profile("vllm-0.32").digest != reference.digest


def test_bytes_that_land_after_their_read_was_given_up_do_not_crash_the_run():
    fault = {"kind": "write_unsettled", "target": "P0", "at_s": 2, "for_s": 45, "share": 1.0}
    scenario = {
        "format": 3,
        "topology": {"transport": "nixl"},
        "workload": {"kind": "requests", "requests": [request(at_s=3)]},
        "timing": {"hostile_s": 60, "probes": 0},
        "fault": [{**fault, "places": 0.5, "settle_s": 20, "confirmed": False}],
    }
    result = sim.run(scenario, profile="vllm-0.35")
    assert not result.outcome.unfired
