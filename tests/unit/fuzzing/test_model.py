"""What the fuzzer refuses, injects and excuses, and how it divides its time, on toy engines."""

import inspect
import json
import os
from pathlib import Path

import pytest
import toy_engines

from kvpoll.fuzzing import limits
from kvpoll.fuzzing.case import Case, Fault, Request, Setup
from kvpoll.fuzzing.libraries import interface, mooncake, mooncake_store, mori, nixl
from kvpoll.spec.source import BadInput

LIMITS_PAGE = Path(__file__).parents[3] / "docs/fuzz-reference.md"
GENERATED = "<!-- The rest is generated: REWRITE=1 pytest tests/unit/fuzzing/test_model.py -->\n"


def table(heading, columns, rows):
    lines = [f"| {' | '.join(row)} |\n" for row in (columns, ["---"] * len(columns), *rows)]
    return f"\n### {heading}\n\n{''.join(lines)}"


def test_the_manual_lists_the_limits_that_no_error_reports():
    tables = table("Settings that it replaces", ("Engine", "Setting", "How"), limits.REPLACED)
    rows = [row[:4] for row in limits.CONFLICTS if row.handling is limits.Handling.NOT_GENERATED]
    tables += table("Combinations that run only in a replay", ("In", "This", "With", "Why"), rows)
    introduction, _, listed = LIMITS_PAGE.read_text().partition(GENERATED)
    if os.environ.get("REWRITE"):
        LIMITS_PAGE.write_text(introduction + GENERATED + tables)
    else:
        assert listed == tables


@pytest.mark.parametrize(
    ("option", "message"),
    [
        ("other", "with a and other: they are alternatives"),
        ("b", "with a and b: its declaration"),
        ("c", r"no kernel \(refused with a and c\)"),
        ("d", r"no layout \(refused with a and d\)"),
    ],
)
def test_a_refusal_names_only_the_options_that_conflict(fuzzer, option, message):
    case = Case(setup=Setup(decode_pages=10, options=("a", "harmless", option)))
    with pytest.raises(BadInput, match=message):
        fuzzer.replay(toy_engines.Choosy, case)


def test_a_mistake_that_sounds_like_a_refusal_is_a_finding(fuzzer):
    after_a_fault = Case(steps=(Fault("transfer_fail", "decode", 0), Request()))
    runs = fuzzer.replay_all(toy_engines.Choosy, [after_a_fault, Case(setup=Setup(options=("e",)))])
    assert [run.broken for run in runs] == [["S10"], ["S10"]]


@pytest.mark.parametrize("library", [nixl, mooncake, mooncake_store, mori])
def test_no_call_of_a_stand_in_is_left_out(library):
    never_handed_out = {"_Remote", "_Object", "_Master"}
    for name, stand_in in inspect.getmembers(library, inspect.isclass):
        if stand_in.__module__ == library.__name__ and name not in never_handed_out:
            assert interface.public_calls(stand_in) <= set(interface.INTERFACES.get(stand_in, ()))


def test_an_interface_that_omits_a_call_is_refused():
    with pytest.raises(TypeError, match="no Behavior for send"):
        interface.interface({})(type("Agent", (), {"send": lambda self: None}))


def test_a_fault_reaches_each_call_that_an_engine_makes_and_none_inside_the_library(fuzzer):
    def hit(kind):
        faults = [Fault(kind, "decode", 0.5, call=position) for position in range(5)]
        cases = [Case(steps=(fault, Request())) for fault in faults]
        runs = list(fuzzer.replay_all(toy_engines.AnyCall, cases))
        assert not any(run.broken for run in runs)
        return {
            call: run.requests[0].result for run in runs for call in run.evidence.hit_calls.values()
        }

    fallible = ["add_remote_agent", "initialize_xfer", "transfer"]
    assert hit("call_fail") == dict.fromkeys(fallible, "failed")
    assert hit("call_block") == dict.fromkeys([*fallible, "check_xfer_state"], "served")
    with pytest.raises(BadInput, match="did you mean 'transfer'"):
        fuzzer.replay(
            toy_engines.AnyCall, Case(steps=(Fault("call_fail", "decode", 0, call="transfr"),))
        )


def test_a_search_finds_and_names_the_call_whose_error_is_not_handled(fuzzer):
    (finding,) = fuzzer.fuzz(toy_engines.TrustsTelemetry, cases=40).findings
    assert finding.broken == ["S10"]
    assert "a library call of D0 fails after 0 s: get_xfer_telemetry" in repr(finding)


def test_a_late_leg_excuses_a_failure_only_after_the_connectors_timeout(fuzzer):
    legs = [("decode", 20), ("decode", 45), ("prefill", 45)]
    cases = [Case(steps=(Request(late=side, late_s=late_s),)) for side, late_s in legs]

    def broken(engine):
        return [run.broken for run in fuzzer.replay_all(engine, cases)]

    assert broken(toy_engines.Correct) == [[], [], []]
    # Nobody waits for a late prefill here, because decode gets the request after it.
    assert broken(toy_engines.Impatient) == [["L8"], [], ["L8"]]
    assert broken(toy_engines.HasShortTimeout) == [[], [], ["L8"]]


def test_a_replay_lists_the_outcome_of_each_request(fuzzer, tmp_path):
    steps = [{"step": "request", "late": "decode", "late_s": 45}, {"step": "request", "room": 2}]
    path = tmp_path / "case.json"
    path.write_text(json.dumps({"kvpoll_fuzz": 4, "case": {"steps": steps}}))
    words = f"{toy_engines.__file__}:Impatient", "--replay", str(path)
    status, out = fuzzer.command(*words)
    late, prompt, probe = out.splitlines()[-3:]
    assert status == 0
    assert late.startswith("request in room 7001: failed after 45")
    assert late.endswith("(expired); excused: late")
    assert prompt.startswith("request in room 7002: served")
    assert probe.startswith("probe in room 8002: served")
    _, out = fuzzer.command(*words, "--json")
    assert [request["cause"] for request in json.loads(out)["requests"]] == ["expired", None, None]


def interrupt_after_a_case(report):
    if report.cases:
        assert not report.findings
        raise KeyboardInterrupt


def interrupt_after_a_finding(report):
    if report.findings:
        raise KeyboardInterrupt


@pytest.mark.parametrize(
    ("engine", "interrupt", "expected"),
    [
        (toy_engines.AlwaysKeepsRecords, interrupt_after_a_case, [(["R1"], False)]),
        (toy_engines.AlwaysKeepsRecords, interrupt_after_a_finding, [(["R1"], True)]),
        (toy_engines.Correct, interrupt_after_a_case, []),
    ],
)
def test_an_interrupted_search_reports_each_violation_once(fuzzer, engine, interrupt, expected):
    report = fuzzer.fuzz(engine, cases=3, progress=interrupt)
    assert report.interrupted
    assert [(finding.broken, finding.is_shrunk) for finding in report.findings] == expected
