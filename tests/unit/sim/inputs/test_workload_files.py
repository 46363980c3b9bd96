"""Workload files in the public formats play as they are; damaged, ambiguous and absurd ones are
refused.
"""

import gzip
import json
import shlex
from pathlib import Path

import pytest

from kvpoll import sim
from kvpoll.cli import main
from kvpoll.sim.inputs.workload import Arrival, WorkloadFile
from kvpoll.spec.source import BadInput

WANTED = [Arrival(0.0, 600, 5), Arrival(1.5, 1200, 7), Arrival(3.0, 90, 1)]


def rows(times=(0, 1500, 3000), names=("timestamp", "input_length", "output_length"), **more):
    return [
        dict(zip(names, (t, *each[1:3]), strict=True)) | more
        for t, each in zip(times, WANTED, strict=True)
    ]


def lines(objects):
    return "".join(json.dumps(each) + "\n" for each in objects)


AZURE = "TIMESTAMP,ContextTokens,GeneratedTokens\r\n2023-11-20 23:59:59.1200300,600,5\r\n2023-11-21 00:00:00.6200300,1200,7\r\n2023-11-21 00:00:02.1200300,90,1\r\n"
BURST = "Timestamp,Model,Request tokens,Response tokens,Total tokens,Log Type\n0,A,600,5,605,x\n1.5,B,1200,7,1207,x\n2,B,0,0,0,x\n3,B,90,0,90,x\n"
SERVING_SIM = ("arrival_time_ns", "input_toks", "output_toks")
TURNS = rows([15 * 10**8] * 3, ("tool_duration_ns", *SERVING_SIM[1:]))


def weka(*times):
    first, *later = rows(times, ("t", "in", "out"))
    return {
        "id": "a",
        "requests": [
            first,
            {"t": 1, "type": "subagent", "requests": later},
            {"t": 2, "requests": []},
        ],
    }


def tracelab(t, prompt, output):
    kinds = {"tool_result": 0, "user_message": 10 + t, "text": 30}
    events = [
        {"event_type": kind, "timestamp": f"2026-06-01T05:40:{at:06.3f}Z"}
        for kind, at in kinds.items()
    ]
    return {
        "input_tokens_total": prompt,
        "prefix_tokens": 50,
        "output_tokens": output,
        "timing_events": events,
    }


ROUNDS = "id,arrival_time,round_idx,prefix_len,input_len,output_len,tool_wait_after_ms\n0,0,0,0,600,5,9\n0,1500,1,605,595,7,0\n1,3000,0,40,50,1,0\n"
PLAIN = "name,time_s,input_len,output_len\na,0,600,5\nb,1.5,1200,7\nc,3,90,1\n"
FILES = {
    "tracelab": (lines(tracelab(*each[:3]) for each in WANTED), "TraceLab", "dates"),
    "rounds with their own times": (ROUNDS, "TraceLab CSV", "ms"),
    "llmservingsim": (lines(rows((0, 15e8, 3e9), SERVING_SIM)), "LLMServingSim", "ns"),
    "a session": (
        lines([{"sub_requests": []}, {"arrival_time_ns": 0, "sub_requests": TURNS}]),
        "LLMServingSim",
        "ns",
    ),
    "requests and sessions": (
        lines([rows(names=SERVING_SIM)[0], {"arrival_time_ns": 15e8, "sub_requests": TURNS[1:]}]),
        "LLMServingSim",
        "ns",
    ),
    "subagents": (lines([weka(0, 1.5, 3)]), "Weka", "s"),
    "subagents with their own clock": (json.dumps(weka(0, 0.5, 2), indent=1), "Weka", "s"),
    "a wrapped list": (json.dumps({"tools": [{"name": "x"}], "data": rows()}), "Mooncake", "ms"),
    "mooncake": (lines(rows(hash_ids=[1, 2])), "Mooncake", "ms"),
    "blank lines, no hashes": ("\n" + lines(rows()).replace("\n", "\n \n"), "Mooncake", "ms"),
    "floats and extra keys": (
        lines(rows((0.0, 1500.0, 3e3), model="m")).replace("600", "600.0"),
        "Mooncake",
        "ms",
    ),
    "unsorted": (lines(rows()[::-1]), "Mooncake", "ms"),
    "unix ms": (lines(rows([1790000000000 + t for t in (0, 1500, 3000)])), "Mooncake", "ms"),
    "unix ns": (
        lines(rows([1790000000 * 10**9 + t * 10**6 for t in (0, 1500, 3000)])),
        "Mooncake",
        "ns",
    ),
    "a later slice": (lines(rows([7_200_000 + t for t in (0, 1500, 3000)])), "Mooncake", "ms"),
    "turns with delays": (
        lines(rows(session_id="a", context_mode="message_array_with_responses")).replace(
            '"timestamp": 3000', '"delay": 1500'
        ),
        "Mooncake",
        "ms",
    ),
    "bailian": (lines(rows((0, 1.5, 3), chat_id=1, parent_chat_id=-1)), "Qwen-Bailian", "s"),
    "array": (json.dumps(rows(), indent=2), "Mooncake", "ms"),
    "array on one line": (json.dumps(rows()), "Mooncake", "ms"),
    "azure": (AZURE, "Azure LLM inference", "dates"),
    "azure with zones": (AZURE.replace("0300,", "03+00:00,"), "Azure LLM inference", "dates"),
    "burstgpt": (BURST, "BurstGPT", "s"),
    "spreadsheet": (
        "My trace;;\n;;\n" + BURST.upper().replace(",", ";").replace("1.5", "1,5") + ";;\n",
        "BurstGPT",
        "s",
    ),
    "pasted": (f"```csv\n# a comment\n{BURST}# another\n```\n", "BurstGPT", "s"),
    "code in a cell": (BURST.replace(",A,", ',"Fix:\n\n# x\n```py\nf(1)\n```",'), "BurstGPT", "s"),
    "a comment ends a cell": (BURST.replace("605,x", '605,"x\n# y"'), "BurstGPT", "s"),
    "a long cell": (BURST.replace(",A,", f',"{"word " * 30_000}",'), "BurstGPT", "s"),
    "a break in a name": (BURST.replace("Model", '"Served\nmodel"'), "BurstGPT", "s"),
    "a heading as the prompt": (
        "prompt,time_s,isl,osl\n# Task,0,600,5\n# a comment\n```f```,1.5,1200,7\nHi,3,90,1\n",
        "generic",
        "s",
    ),
    "a row as a comment": (
        "id,time_s,isl,osl\na,0,600,5\n# b,1,2,3\nc,1.5,1200,7\nd,3,90,1\n",
        "generic",
        "s",
    ),
    "tabs": (BURST.replace(",", "\t").replace("1200", "1,200"), "BurstGPT", "s"),
    "vidur": (
        "arrived_at,num_prefill_tokens,num_decode_tokens\n0,600,5\n1.5,1200,7\n3,90,1",
        "Vidur",
        "s",
    ),
    "unit in the name": (
        lines(rows(names=("Time_ms", "prompt_tokens", "completion_tokens"))),
        "generic",
        "ms",
    ),
}
PACKINGS = {
    "plain": str.encode,
    "gzip": lambda text: gzip.compress(text.encode("utf-8-sig")),
}


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def played(content, unit=None, until_s=60.0):
    Path("w").write_bytes(content if isinstance(content, bytes) else content.encode())
    return WorkloadFile("w", unit).played(until_s)


@pytest.mark.parametrize("packing", PACKINGS)
@pytest.mark.parametrize("name", FILES)
def test_every_form_of_one_workload_plays_the_same_requests(name, packing):
    text, known, unit = FILES[name]
    found = played(PACKINGS[packing](text))
    assert (found.arrivals, found.format, found.time_unit) == (WANTED, known, unit)


OWN = rows(names=("Began", "Q", "A"))


@pytest.mark.parametrize(
    ("text", "fields"),
    [
        ("A;Q;Began\n5;600;0\n7;1200;1500\n1;90;3000", "Began, Q, A"),
        (lines([{"calls": OWN}]), "began,q,a"),
        (lines([{"calls": OWN}]), "calls.began,calls.q,calls.a"),
        (
            lines(
                {"at": each["Began"], "q": {"n": each["Q"]}, "a": {"n": [7] * each["A"]}}
                for each in OWN
            ),
            "at,q.n,a.n",
        ),
    ],
)
def test_any_fields_can_be_named(text, fields, capsys):
    with pytest.raises(BadInput, match="--trace-fields"):
        played(text)
    result = sim.run("happy", workload="w", workload_fields=fields.split(","), time_unit="ms")
    in_file = sim.run(
        {"workload": {"kind": "file", "path": "w", "fields": fields, "time_unit": "ms"}}
    )
    assert result.prepared.played.arrivals == in_file.prepared.played.arrivals == WANTED
    assert (
        main(shlex.split(result.outcome.line)[1:]) == 0 and "3 of 3 rows" in capsys.readouterr().out
    )
    for wrong in ("at,q", "x,y,z"):
        assert main(["run", "--trace", "w", "--trace-fields", wrong]) == 2


def test_relative_times_keep_their_offset_and_the_run_ends_before_its_last_moment():
    assert [each.t for each in played(lines(rows((500, 2999, 3000))), until_s=3.0).arrivals] == [
        0.5,
        2.999,
    ]


@pytest.mark.parametrize(
    "text",
    [
        lines(rows((0, 1.5, 3), ("time", "input_tokens", "output_tokens"))),
        lines(rows([1790000000 + t for t in (0, 1.5, 3)])),
    ],
)
def test_an_ambiguous_unit_needs_the_flag(text):
    with pytest.raises(BadInput, match=r"pass --time-unit s\|ms\|us\|ns"):
        played(text)
    assert played(text, "s").arrivals == WANTED


@pytest.mark.parametrize(
    ("content", "told"),
    [
        (lines(rows())[:-9], "w:3: not a whole JSON object; is the line truncated?"),
        (json.dumps(rows(), indent=1)[:-2], "not a whole JSON object"),
        (json.dumps([[40, 200], [300, 100]], indent=4), "w:2: a request must be a JSON object"),
        (json.dumps([[40, 200], [300, 100]]), "w:1: a request must be a JSON object"),
        (lines(rows()) + "[" * 100_000, "w:4: not a whole JSON object"),
        (gzip.compress(BURST.encode(), mtime=0)[:-12], "the gzip data is damaged or truncated"),
        (BURST + "4,B,77", "w:6: the row has no output length"),
        (BURST.replace("1200", "1,200"), "w:3: 7 cells for 6 columns"),
        (
            BURST.replace("1200", "-4"),
            "w:3: the prompt length must be a whole number from 0 to 100,000,000, got '-4'",
        ),
        (BURST.replace("1200", "12.5"), "w:3: the prompt length must be a whole number"),
        (BURST.replace("1.5", "#N/A"), "w:3: the time must be"),
        (BURST.replace("1.5", "nan"), "w:3: the time must be a number from 0 on, or a date"),
        (BURST.replace("1.5", '"1,500"'), "may have a decimal comma or a thousands separator"),
        (AZURE.replace("2023-11-21", "01/02/2023"), "w:3: the time must be"),
        (lines(rows()).replace(": 7", ": true"), "w:2: the output length must be"),
        (
            lines(rows((0, 0.4, 0.9))),
            "as milliseconds, its fractional times give 3 requests in 0.0009 s, 3,330 a second",
        ),
        (
            '{"prompt": "hello"}',
            "w:1: no time, prompt length and output length among the keys prompt",
        ),
        (BURST.replace("1207,x", '1207,"x'), "w:3: a quote in this row is never closed"),
        (BURST.replace(",B,1200", ',"B\nC",-4'), "w:3: the prompt length must be"),
        ("a,b\n1,2\n", "w:1: no JSON and no known CSV header"),
        ("time_s,isl,osl\n1,0,0\n", "nothing would be played"),
        ("time_s,isl,osl\n", "the file has no rows"),
        ("\n", "the file is empty"),
    ],
    ids=lambda value: str(value)[-30:],
)
def test_a_damaged_file_is_refused_and_never_a_lighter_load(content, told):
    with pytest.raises(BadInput) as caught:
        played(content)
    assert told in str(caught.value) and "\n" not in str(caught.value)


def test_the_command_prints_format_unit_and_rows_and_repeats_the_unit(capsys):
    Path("b.csv").write_text(BURST + "99,A,5,5,10,x\n")
    assert main(["run", "happy", "--trace", "b.csv", "--time-unit", "s"]) == 0
    printed = capsys.readouterr().out
    assert (
        "workload b.csv: BurstGPT format, CSV, times in s; 3 of 5 rows played; 1 with 0 output tokens played with 1; 1 with 0 prompt tokens skipped; 1 after the end"
        in printed
    )
    assert (
        "7 requests: 7 succeeded" in printed and "--trace b.csv --time-unit s --seed 0" in printed
    )
    with pytest.warns(UserWarning, match="before the end of b.csv"):
        result = sim.run({"workload": {"kind": "file", "path": "b.csv"}, "timing": {"probes": 0}})
    assert result.as_json()["workload"]["rows_played"] == result.outcome.requests == 3


POISSON = {"kind": "poisson", "input_tokens": 10, "output_tokens": 1}


@pytest.mark.parametrize(
    ("workload", "minutes", "told"),
    [
        (
            POISSON | {"rate_per_s": 1e9},
            1,
            "are 60,000,000,000 requests, and a run simulates at most 1,000,000",
        ),
        ({"kind": "synthetic"}, 1e9, "a run simulates at most 1,000,000"),
        (
            POISSON | {"rate_per_s": 1, "output_tokens": 10**12},
            1,
            "at most 100,000,000 are simulated",
        ),
        (POISSON | {"rate_per_s": 1e-9}, 1, "no request of the workload arrives in 60 s"),
        (
            {
                "kind": "requests",
                "requests": [{"at_s": 1e6, "input_tokens": 1, "output_tokens": 1}],
            },
            1,
            "no request",
        ),
    ],
)
def test_an_absurd_or_unplayed_workload_is_refused(workload, minutes, told):
    with pytest.raises(BadInput, match=told):
        sim.run({"workload": workload}, minutes=minutes)


@pytest.mark.parametrize(
    ("column", "step", "note"),
    [
        ("timestamp", 500, "The file has 200 requests in 99.5 s, 2.01 a second"),
        ("timestamp", 85, "really in ms? That gives 200 requests in 16.915 s, 11.8 a second"),
        ("time_s", 2000, "really in s?"),
        ("time_ns", 2000, "really in ns?"),
    ],
)
def test_an_assumed_unit_comes_with_its_rate_and_an_implausible_one_is_questioned(
    tmp_path, column, step, note
):
    path = tmp_path / "w.csv"
    path.write_text(
        f"{column},input_length,output_length\n"
        + "".join(f"{step * at},9,9\n" for at in range(200))
    )
    assert note in (line := str(WorkloadFile(path).played())) and "--time-unit" in line
    assert "--time-unit" not in str(WorkloadFile(path, "s").played())


@pytest.mark.parametrize(
    ("group", "time", "at_s"),
    [
        ("system", 100, 0.1),
        ("system", "100", 0.1),
        ("passages_ids", 100, 0.1),
        ("passages_ids", "1000", 1),
        ("passages_ids", "85500", 85.5),
        ("passages_ids", "85", 85),
    ],
)
def test_mooncakes_names_mean_milliseconds_except_in_ragpulse_as_published(
    tmp_path, group, time, at_s
):
    rows = [
        {"timestamp": at, "input_length": 9, "output_length": 9, "hash_ids": {group: [1]}}
        for at in ("0", time)
    ]
    (path := tmp_path / "w.jsonl").write_text("\n".join(map(json.dumps, rows)))
    assert WorkloadFile(path).played().arrivals[-1][0] == at_s


@pytest.mark.parametrize("words", [["run", "--json"], ["view", "--out", "w.html"]])
def test_a_command_warns_of_an_implausible_unit_until_it_is_given(
    tmp_path, monkeypatch, capsys, words
):
    monkeypatch.chdir(tmp_path)
    Path("s.toml").write_text(
        'title = "t"\ntiming.hostile_s = 1\nworkload = { kind = "file", path = "w.csv" }'
    )
    Path("w.csv").write_text(
        "timestamp,input_length,output_length\n" + "".join(f"{at}00,9,1\n" for at in range(20))
    )
    for unit in ([], ["--time-unit", "ms"]):
        assert main([*words, "./s.toml", "--trace", "w.csv", *unit]) == 0
        assert ("10.5 a second; to settle it, pass --time-unit" in capsys.readouterr().err) == (
            not unit
        )


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        (ROUNDS.replace("1500", "0").replace("tool_wait", "other"), "previous one is answered"),
        (ROUNDS.replace("1500,1", "0,0"), "rows:3: the rounds of this session are out of order"),
        (
            ROUNDS.replace("9\n0,1500", "x\n0,0"),
            "rows:3: in this session's previous round, toolwaitafterms must",
        ),
        (ROUNDS.replace("arrival_time", "other"), "previous one is answered"),
        (ROUNDS.replace("tool_wait", "other"), "may or may not include prefixlen"),
        (PLAIN + "Average,1.5,630,4", "line 5 sums up"),
        (PLAIN + ",4.5,1890,13", "last row has the total"),
    ],
)
def test_rows_that_are_not_whole_requests_with_times_are_refused(tmp_path, text, reason):
    (path := tmp_path / "rows").write_text(text)
    with pytest.raises(BadInput, match=reason):
        WorkloadFile(path).played()


def test_a_prompt_may_be_a_sum(tmp_path):
    (path := tmp_path / "rows").write_text(ROUNDS.replace("tool_wait", "other"))
    assert (
        WorkloadFile(path, "ms", "arrival_time,prefix_len+input_len,output_len").played().arrivals
        == WANTED
    )


def played_times(unit, times):
    return played(f"time_{unit};isl;osl\n" + "".join(f"{each};9;9\n" for each in times.split()))


@pytest.mark.parametrize(
    ("unit", "times", "last_s", "warns"),
    [
        ("s", "0 1.500 3.000", 3, True),
        ("s", "1.125 2.375 15", 15, True),
        ("ms", "12.345 250.125 900.500", 0.9005, True),
        ("s", "1.500 3.000", 3, False),
        ("s", "0 1.234 2", 2, False),
        ("s", "0 0.250 1.500", 1.5, False),
        ("ms", "1.500 3000.000", 3, False),
        ("ms", "0,5 1.500,0", 1.5, False),
    ],
)
def test_a_point_is_a_decimal_point_as_in_earlier_releases_with_a_warning_if_in_doubt(
    unit, times, last_s, warns
):
    found = played_times(unit, times)
    assert found.arrivals[-1].t == pytest.approx(last_s)
    assert (found.is_unit_doubtful, "groups thousands" in found.unit_note) == (warns, warns)


def test_a_point_beside_a_decimal_comma_is_refused():
    with pytest.raises(BadInput, match="a decimal point or a thousands separator"):
        played_times("s", "0,5 1.234")
