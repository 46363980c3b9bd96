"""What a scenario or an option asks for takes effect, is refused, or is named in a warning."""

import pytest

from kvpoll import sim
from kvpoll.cli import main
from kvpoll.harness.real_limits import caveats, default_transport
from kvpoll.sim.inputs.scenario_text import write
from kvpoll.sim.outcomes.unapplied import FEATURE_OF, IGNORED, READ_UNDER_PULL, unapplied
from kvpoll.spec.protocol import load
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import FaultEnded
from kvpoll.testing import PartialDefectWarning, UncheckedWarning

REQUEST = {"at_s": 6, "input_tokens": 512, "output_tokens": 2}
PAUSE = {"kind": "scheduler_pause", "target": "P0", "at_s": 5}
ABORT = {"kind": "client_abort", "share": 1, "after_s": 0}
LOSS = {"kind": "message_loss", "target": "P0", "message": "Status"}
NO_PAGES = {"kind": "allocation_failure", "target": "D0"}
REJECTION = {"kind": "rejection", "target": "D0"}
POISSON = {"kind": "poisson", "rate_per_s": 0.5, "input_tokens": 512, "output_tokens": 2}


def scenario(requests=(REQUEST,), **keys):
    workload = {"kind": "requests", "requests": list(requests)}
    return {"format": 3, "title": "a test", "workload": workload, **keys}


LEFT_OUT = {
    "did not last its 600 s": scenario(fault=[PAUSE | {"for_s": 600}]),
    "its count of 500": scenario(fault=[LOSS | {"count": 500, "at_s": 5, "for_s": 3}]),
    "its count of 400": scenario(fault=[NO_PAGES | {"count": 400, "at_s": 5, "for_s": 1.1}]),
    "its count of 2": scenario(fault=[REJECTION | {"count": 2}]),
    "ended before 1 of its requests": scenario([REQUEST, REQUEST | {"at_s": 900}]),
    "before its leaves_at_s": scenario([REQUEST | {"leaves_at_s": 9}]),
    "before until_s = 60": scenario(workload=POISSON | {"until_s": 60}),
    "the rows of pages-reused-at-once": scenario(profile="vllm-0.32+pages-reused-at-once"),
    "ignores waiting_timeout_s": scenario(profile="vllm-0.32+waiting_timeout_s=30"),
    "ignores kv_lease_s": scenario(profile="reference+kv_lease_s=5"),
    "set staging_slots": scenario(profile="reference+staging_release=on_success"),
    "ignores decode.tokens_per_s": scenario(topology={"decode": {"tokens_per_s": 10}}),
    "ignores mapped": scenario(topology={"mapped": "*"}),
    "not only D1": scenario(
        [REQUEST, REQUEST],
        topology={"decode": {"count": 2}},
        fault=[{"kind": "room_reuse", "target": "D1", "share": 1.0}],
    ),
    "`after_s`": scenario(topology={"prefill": {"pp": 2}}, fault=[{"kind": "pp_abort"}]),
    "clock_offset changes nothing": scenario(
        profile="vllm-0.32", fault=[{"kind": "clock_offset", "target": "P0", "offset_s": 400}]
    ),
}

WITHOUT_VERDICT = {
    "the rows of pages-reused-at-once",
    "ignores waiting_timeout_s",
    "ignores kv_lease_s",
    "set staging_slots",
    "`after_s`",
    "clock_offset changes nothing",
}
"""Here the user's own fault, or change to the protocol, never takes effect."""


@pytest.mark.parametrize("warning", LEFT_OUT)
def test_a_run_names_what_it_leaves_out(warning):
    with pytest.warns(UncheckedWarning, match=warning):
        result = sim.run(LEFT_OUT[warning])
    [message] = result.untested
    assert warning in message
    assert not result.violations
    assert result.holds == (warning not in WITHOUT_VERDICT)


@pytest.mark.parametrize(
    "applied",
    [
        scenario(fault=[PAUSE]),
        scenario(fault=[LOSS]),
        scenario([REQUEST, REQUEST], fault=[NO_PAGES | {"count": 2}]),
        scenario([REQUEST, REQUEST], fault=[REJECTION | {"count": 2}]),
        scenario(fault=[PAUSE | {"for_s": 25}]),
        scenario(fault=[ABORT | {"target": "D0"}]),
        scenario([REQUEST | {"leaves_at_s": 6.001}, REQUEST | {"at_s": 40}]),
        scenario(profile="vllm-0.32+kv_lease_s=5"),
        scenario(profile="vllm-0.35", topology={"transport": "nixl"}),
        scenario(profile="vllm-0.35", topology={"adapter": "vllm"}),
        scenario(topology={"transport": "nvlink", "ends_reads": False}),
    ],
)
def test_a_run_that_applies_everything_has_no_warning(applied):
    assert sim.run(applied).untested == []


def test_the_pull_protocol_applies_a_defect_of_the_router():
    with pytest.warns(PartialDefectWarning):
        assert sim.run(scenario(profile="vllm-0.32+router-waits-for-both-legs")).untested == []


@pytest.mark.parametrize("options", [[], ["--seeds", "2", "--jobs", "1"]])
def test_a_fault_that_is_cut_short_fails_only_where_that_is_required(options, tmp_path, capsys):
    path = tmp_path / "cut.toml"
    path.write_text(write(LEFT_OUT["did not last its 600 s"]))
    assert main(["run", str(path), *options]) == 0
    assert options or "for 25 s instead of 600 s" in capsys.readouterr().out
    assert main(["run", str(path), *options, "--require-checked"]) == 4


@pytest.mark.parametrize(
    ("warning", "asked", "only"),
    [
        ("longer to compute than a deadline", scenario([REQUEST | {"output_tokens": 9000}]), []),
        ("ignores numbers_messages", scenario(topology={"numbers_messages": False}), []),
        ("L7 was selected, but not checked", scenario(), ["S1", "L7"]),
    ],
)
def test_a_search_names_what_it_leaves_out(warning, asked, only):
    with pytest.warns(UncheckedWarning):
        [message] = sim.explore(asked | {"timing": {"probes": 0}}, only=only).untested
    assert warning in message


def test_real_processes_name_what_they_leave_out():
    topology = {"latency_s": 0.1, "transport": "nixl", "decode": {"kv_pages": 9000, "tp": 2}}
    pause = {"kind": "rank_pause", "target": "D0/tp1", "for_s": 1}
    prepared = sim.run(scenario(topology=topology, fault=[pause])).prepared
    assert unapplied(prepared, "real") == ["--real ignores latency_s; leave that out"]
    assert "decode.kv_pages" in unapplied(prepared, "engine")[0]
    transport, pages, ranks = caveats(prepared.scenario, prepared.faults(0), "shm")
    assert "used shm" in transport
    assert "lower decode.kv_pages" in pages
    assert "paused all of D0" in ranks


def test_real_processes_use_the_scenarios_transport():
    over_tcp = sim.run(scenario(topology={"transport": "tcp"})).prepared.scenario
    assert default_transport(over_tcp.topology) == "tcp"
    assert list(caveats(over_tcp, (), "tcp")) == []


OTHER_VALUES = {
    "slots": 1, "rows": 1, "iteration_s": 0.5, "tokens_per_s": 9000, "idle_s": 0.02, "skew": 0.9,
    "counts_attempts": False, "has_digest": False, "refuses_writes": True, "proves_exit": False,
    "mapped": "*", "ends_reads": False,
}  # fmt: skip
MODES = {
    "run": {},
    "unfenced": {},
    "unmapped": {"topology": {"transport": "nixl"}},
    "pull": {"profile": "vllm-0.35"},
    "direct": {"topology": {"scheduler": "direct"}},
}


@pytest.mark.parametrize(
    ("mode", "key"), [(mode, key) for mode in MODES for key in IGNORED[mode][1]]
)
def test_a_key_that_is_called_ignored_changes_no_request(mode, key):
    faults = [{"kind": "write_partial", "target": "P0", "share": 0.6}]
    plain = scenario([REQUEST] * 6, fault=faults, **MODES[mode])
    side, _, name = key.rpartition(".")
    setting = {name: OTHER_VALUES[name]}
    topology = plain.get("topology", {}) | ({side: setting} if side else setting)
    with pytest.warns(UncheckedWarning, match=f"ignores {key}"):
        changed = sim.run(plain | {"topology": topology})
    assert changed.outcome.ttft_s == sim.run(plain).outcome.ttft_s


def test_the_declared_settings_exist():
    assert {*FEATURE_OF, *READ_UNDER_PULL} <= load().profile("reference").values.keys()


def test_both_faults_of_a_budget_end():
    events = []
    result = sim.run(scenario(faults={"pause": 2}, timing={"hostile_s": 2}), events=events)
    assert sum(isinstance(event, FaultEnded) for event in events) == 2
    assert result.holds


@pytest.mark.parametrize(
    "keys", [{"fault": [{"kind": "transfer_fail"}]}, {"faults": {"transfer_fail": 1}}]
)
def test_a_fault_of_the_fuzzer_leads_to_its_counterpart(keys):
    with pytest.raises(BadInput, match="in a scenario, use 'write_fail'"):
        sim.run(scenario(**keys))
