"""A later turn of a session waits for the previous answer, in the simulator and on real processes
and engines.
"""

import asyncio
import json
import pickle
from dataclasses import replace
from types import SimpleNamespace

import pytest

from kvpoll import sim
from kvpoll.harness.incident import Incident
from kvpoll.harness.real_run import RealRun
from kvpoll.sim.inputs.workload import WorkloadFile
from kvpoll.sim.outcomes.run_document import document_of
from kvpoll.sim.simulator.run import Run
from kvpoll.spec.trace import Admitted, Resulted

PROMPTS, OUTPUT, PAUSE_S = [100, 221, 342], 21, 0.5
TURN = {"session_id": "a", "input_length": 100, "output_length": OUTPUT}
CALLS = [{"input_toks": each, "output_toks": OUTPUT, "tool_duration_ns": 5e8} for each in PROMPTS]
HALF = {"tool_duration_ns": 2.5e8}
FILES = {
    "aiperf": json.dumps(
        [TURN | {"timestamp": 1000}, TURN | {"delay": 500}, TURN | {"delay": 500}]
    ),
    "llmservingsim": json.dumps({"arrival_time_ns": 0, "sub_requests": CALLS}),
    "a skipped turn": json.dumps(
        {
            "arrival_time_ns": 0,
            "sub_requests": [CALLS[0] | HALF, CALLS[0] | HALF | {"input_toks": 0}, *CALLS[1:]],
        }
    ),
    "tracelab": "session_id,arrival_time,round_idx,prefix_len,input_len,output_len,tool_wait_after_ms\n"
    + "".join(
        f"a,1000,{number},{each - 100},100,{OUTPUT},500\n" for number, each in enumerate(PROMPTS)
    ),
}


def run_of(tmp_path, name, kind=Run, hostile_s=20, **more):
    (path := tmp_path / "w").write_text(FILES[name])
    text = f'title = "t"\nworkload.kind = "synthetic"\ntiming = {{ hostile_s = {hostile_s}, probes = 0 }}'
    (scenario := tmp_path / "s.toml").write_text(text)
    found = sim.run(scenario, workload=path).prepared
    arrivals = pickle.loads(pickle.dumps(found.arrivals))  # as the workers of a campaign get them
    return kind(
        found.protocol, found.scenario, found.profile, arrivals=arrivals, collect=[], **more
    )


def pauses_s(run):
    """From each turn's last token to the next turn."""
    sent, answered = (
        [each.t for each in run.collect if isinstance(each, kind)] for kind in (Admitted, Resulted)
    )
    generation_s = (OUTPUT - 1) * run.scenario.topology.decode.iteration_s
    return [
        start - first - generation_s for start, first in zip(sent[1:], answered[:-1], strict=True)
    ]


@pytest.mark.parametrize("name", FILES)
def test_a_turn_follows_the_previous_answer_and_a_saved_scenario_repeats_its_time(tmp_path, name):
    run = run_of(tmp_path, name)
    outcome = run()
    assert outcome.holds and [each.input_tokens for each in run.arrivals] == PROMPTS
    assert pauses_s(run) == pytest.approx([PAUSE_S] * 2)
    saved = [each["at_s"] for each in document_of(run)["workload"]["requests"]]
    assert saved == [each.t for each in run.collect if isinstance(each, Admitted)]


def test_a_failed_turn_is_followed_and_the_end_of_the_load_ends_the_session(tmp_path):
    run = run_of(tmp_path, "aiperf")
    outcome = replace(
        run, arrivals=[run.arrivals[0]._replace(leaves_at_s=1.001), *run.arrivals[1:]]
    )()
    assert (outcome.requests, outcome.succeeded) == (3, 2)
    short = run_of(tmp_path, "aiperf", hostile_s=2.01)
    assert short().requests < len(short.arrivals) == 3


def test_named_fields_are_whole_prompts(tmp_path):
    (path := tmp_path / "w").write_text(FILES["aiperf"])
    assert "2 prompts extended" in str(WorkloadFile(path).played())
    played = WorkloadFile(path, "ms", "timestamp,input_length,output_length").played()
    assert [each.input_tokens for each in played.arrivals] == [
        100
    ] * 3 and "2 later turns wait" in str(played)


@pytest.mark.slow
def test_turns_wait_on_real_processes(tmp_path):
    run = run_of(tmp_path, "aiperf", RealRun, hostile_s=40)
    assert run().requests == 3 and min(pauses_s(run)) > PAUSE_S - 1e-3


@pytest.mark.parametrize(("now", "wanted"), [(0, ["r0", "r1", "r2"]), (20, ["r0"])])
def test_the_clients_of_real_engines_take_turns_until_the_load_ends(tmp_path, now, wanted):
    run, calls = run_of(tmp_path, "aiperf"), []
    for each in run.arrivals[1:]:
        each.pause_s = 0

    async def ask(rid, *_):
        calls.append(rid)
        await asyncio.sleep(0.01)
        calls.append(rid)
        return rid

    incident = SimpleNamespace(now=now, scenario=run.scenario, _ask=ask, _size=tuple)
    assert asyncio.run(Incident._ask_all(incident, run.arrivals)) == wanted and calls == sorted(
        wanted * 2
    )
