"""``kvpoll view``: its inputs, its three outputs, and the timeline that they share. The page itself
is tested in a browser.
"""

import base64
import gzip
import json
import re
import shlex
from collections import Counter
from pathlib import Path

import pytest
from perfetto.protos.perfetto.trace.perfetto_trace_pb2 import Trace, TrackEvent
from support import processes, sglang_lines

from kvpoll.cli import main
from kvpoll.judge.excerpt import Excerpt
from kvpoll.reports.drawing.timeline import Timeline
from kvpoll.spec import trace
from kvpoll.spec.vocabulary import Incarnation

RELEASED = Path(__file__).parents[2] / "compat" / "fe572e7" / "files"
ENDPOINTS = [RELEASED / "endpoint-decode.jsonl", RELEASED / "endpoint-prefill.jsonl"]
BUGGY = ("sglang-24772", "--profile", "before-sglang-24772")


@pytest.fixture(autouse=True)
def in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def runs_of(*words):
    """The runs in the page that the command writes."""
    assert main(["view", *map(str, words), "--out", "page.html"]) == 0
    packed = re.search(r'base64">(.*?)<', Path("page.html").read_text(encoding="utf-8"))[1]
    return json.loads(gzip.decompress(base64.b64decode(packed)))["runs"]


def recorded():
    assert main(["run", *BUGGY, "--record", "race.jsonl"]) == 1
    return Path("race.jsonl").read_bytes()


def test_a_race_is_shown_before_and_after_its_fix_in_a_small_file_that_repeats():
    assert main(["view", "sglang#26912"]) == 0
    page = Path("sglang-26912.html").read_bytes()
    assert len(page) < 200_000 and str(Path(__file__).parents[3]).encode() not in page
    runs = runs_of("sglang#26912")
    assert [(run["name"], run["first"] is None) for run in runs] == [
        ("before-sglang-27028", False),
        ("after-sglang-27028", True),
    ]
    assert Path("page.html").read_bytes() == page


def test_a_recorded_run_shows_the_same_as_its_simulation():
    Path("race.jsonl.gz").write_bytes(gzip.compress(recorded()))
    (from_trace,) = runs_of("race.jsonl")
    assert runs_of("race.jsonl.gz") == [from_trace]
    # Only a simulation can be repeated to find the cause, which the details of events also show.
    (simulated,) = runs_of(*BUGGY)
    assert from_trace["cause"] is None
    assert "Untested suspects" in str(from_trace["details"])
    assert from_trace | {key: simulated[key] for key in ("cause", "details")} == simulated


def test_the_cause_of_another_violation_names_no_innocent_defect():
    broken, _ = runs_of("bootstrap-crash")
    causes = [dict(facts)["Cause"] for facts, _ in broken["details"] if "Cause" in dict(facts)]
    assert causes
    for cause in causes:
        assert "server-restart-is-unnoticed" in cause or "only-the-server-is-probed" in cause
    assert "suspects" not in str(broken["details"])


def test_a_step_that_the_profile_forbids_is_marked():
    recorded()
    _, fixed = runs_of("race.jsonl", "--compare", "after-sglang-24772")
    marked = [
        label
        for kind, label, tone, *_ in fixed["notes"]
        if kind == "Stepped" and tone == "violation"
    ]
    assert marked == ["SetupFinished: Failed → WaitingForInput"]


def test_endpoint_traces_are_merged_and_their_lanes_get_roles():
    Path("traces").mkdir()
    for path in ENDPOINTS:
        Path("traces", path.name).write_bytes(path.read_bytes())
    (run,) = runs_of("traces")
    assert run["lanes"] == [
        ["B:127.0.0.1:34279", "bootstrap"],
        ["127.0.0.1:34279", "prefill"],
        ["decode0", "decode"],
    ]
    assert Counter((link[0], link[-1]) for link in run["links"]) == {
        ("message", "arrived"): 5,
        ("request", "arrived"): 4,
        ("write", "arrived"): 1,
        ("message", "pending"): 1,  # decode's Goodbye, whose arrival is not recorded
    }
    assert run["requests"][run["focus"]][0] == "room 2"  # the one that failed
    assert runs_of(*ENDPOINTS) == [run]


@pytest.mark.parametrize("cut", ["in a line", "between lines", "in an archive"])
def test_a_truncated_trace_keeps_its_violation_and_says_so(cut):
    whole = recorded()
    name, data = {
        "in a line": ("cut.jsonl", whole[: whole.index(b"Healed")]),
        "between lines": ("cut.jsonl", b"".join(whole.splitlines(keepends=True)[:50])),
        "in an archive": ("cut.jsonl.gz", gzip.compress(whole)[:-400]),
    }[cut]
    Path(name).write_bytes(data)
    (run,) = runs_of(name)
    assert "truncated" in run["notices"][0] and "(S3)" in run["headline"]


def test_a_trace_of_an_unknown_profile_keeps_its_recorded_violations():
    Path("own.jsonl").write_bytes(
        recorded().replace(b'"before-sglang-24772"', b'"reference+my-bug"')
    )
    (run,) = runs_of("own.jsonl")
    assert "reference+my-bug is not known" in run["notices"][0] and "(S3)" in run["headline"]


@pytest.mark.parametrize(
    ("words", "error"),
    [
        (["sglang-2477"], "did you mean 'sglang-24772'"),
        (["missing.jsonl"], "cannot be read"),
        (["happy", "main"], "give one scenario"),
        (["."], "no .jsonl trace"),
        (["happy", "--out", "race.jpg"], "must end in .html"),
        (["happy", "--request", "probe9"], "no request 'probe9'"),
        (["happy", "--compare", "referense"], "did you mean 'reference'"),
        ([ENDPOINTS[0], "--seed", "3"], "--seed applies to a scenario"),
        (["t.jsonl", "--perfetto", "./t.jsonl"], "already an input"),
    ],
)
def test_bad_input_gets_one_line_and_writes_nothing(words, error, capsys):
    assert main(["view", *map(str, words)]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert error in line and not list(Path().iterdir())


@pytest.mark.parametrize(
    "words",
    [
        ["run", *BUGGY],
        ["validate", "race.jsonl"],
        ["explore", "one-room-small", "--defect", "set-up-overwrites-failed", "--states", "3000"],
    ],
)
def test_a_failing_command_prints_a_view_command_that_shows_the_violation(words, capsys):
    recorded()
    capsys.readouterr()
    assert main(words) == 1
    (line,) = re.findall(r"^to see it: kvpoll view (.*)$", capsys.readouterr().out, re.MULTILINE)
    (run,) = runs_of(*shlex.split(line))
    assert "(S3)" in run["headline"]


def test_the_page_needs_no_matplotlib():
    program = "import sys; sys.modules['matplotlib'] = None; from kvpoll.cli import main; sys.exit(main(sys.argv[1:]))"
    command = processes.python("-c", program, "view", "happy")
    processes.run(command)
    figure = processes.run([*command, "--out", "a.png"], status=2)
    assert "kvpoll[reports]" in figure.stderr


def test_a_trace_of_an_instrumented_sglang_shows_the_steps_that_explain_it():
    own, reference = runs_of(
        sglang_lines.written(Path("sglang.jsonl"), sglang_lines.happy()), "--compare", "reference"
    )
    assert own["first"] is None and ["poll", "Success"] in [span[2:4] for span in own["spans"]]
    assert reference["notices"][0].startswith("reference does not explain line ")


@pytest.mark.slow
def test_figures_of_a_race_and_of_endpoint_traces():
    assert main(["view", "sglang-24772", "--out", "race.png"]) == 0
    assert Path("race.png").read_bytes().startswith(b"\x89PNG")
    assert main(["view", *map(str, ENDPOINTS), "--request", "1", "--out", "new/race.svg"]) == 0
    texts = set(re.findall(r"<!-- (.*?) -->", Path("new/race.svg").read_text(encoding="utf-8")))
    assert {"decode0", "decode", "prefill", "Success", "one-sided write"} <= texts


def test_the_perfetto_export_follows_the_schema_and_joins_each_message_by_a_flow():
    assert main(["view", "sglang-26912", "--perfetto", "race.pftrace"]) == 0
    assert [path.name for path in Path().iterdir()] == ["race.pftrace"]
    tracks, open_slices, starts, flows, slices, now = {}, {}, {}, [], set(), Counter()
    for packet in Trace.FromString(Path("race.pftrace").read_bytes()).packet:
        if packet.HasField("track_descriptor"):
            track = packet.track_descriptor
            assert track.uuid not in tracks
            tracks[track.uuid] = (
                *(tracks[track.parent_uuid] if track.parent_uuid else ()),
                track.name,
            )
            continue
        event, track = packet.track_event, packet.track_event.track_uuid
        assert packet.trusted_packet_sequence_id and packet.timestamp >= now[track]
        now[track] = packet.timestamp
        if event.type == TrackEvent.TYPE_SLICE_BEGIN:
            assert track not in open_slices
            open_slices[track] = event.name
        elif event.type == TrackEvent.TYPE_SLICE_END:
            slices.add((*tracks[track], open_slices.pop(track)))
        starts |= dict.fromkeys(event.flow_ids, (event.name, tracks[track][1]))
        flows += [
            (*starts.pop(flow), event.name, tracks[track][1]) for flow in event.terminating_flow_ids
        ]
    assert not open_slices and not starts
    assert (
        "sends Metadata to P0/pp1",
        "D0 decode",
        "receives Metadata from D0",
        "P0/pp1 prefill",
    ) in flows
    assert ("after-sglang-27028", "D0 decode", "poll", "WaitingForInput (r0)") in slices


def test_pages_change_owner_one_release_at_a_time_and_a_write_in_flight_links_both_owners():
    old, new = Incarnation(1, 0, 0), Incarnation(2, 0, 0)
    timeline = Timeline(
        [
            trace.Reserved(0, "D0", "kv", old, (1, 2)),
            trace.WritePosted(0, "P0", 1, old, "D0", 0, True, (7, 8), (1, 2), None),
            trace.Released(0, "D0", "kv", old, (2,), 1),
            trace.Reserved(0, "D0", "kv", new, (2,)),
            trace.WriteLanded(0, "D0", 1, old, (1, 2)),
        ]
    )
    holds = [
        (hold.pair[0], set(hold.pages), hold.begin, hold.end, hold.is_open)
        for hold in timeline.holds
    ]
    assert holds == [(1, {2}, 0, 2, False), (1, {1}, 0, 4, True), (2, {2}, 3, 4, True)]
    assert [(link.pair, owner) for link, owner in timeline.trespasses] == [(old.pair, new.pair)]


@pytest.mark.parametrize(
    ("violation", "kept"), [(None, range(22, 30)), (2, range(8)), (15, range(10, 18))]
)
def test_an_excerpt_of_a_long_run_keeps_the_first_violation(violation, kept):
    excerpt = Excerpt(limit=8)
    for t in range(30):
        excerpt.append(
            trace.Violated(t, "D0", "S1", None, "") if t == violation else trace.Healed(t, "R")
        )
    assert [event.t for event in excerpt.events] == list(kept)
    assert excerpt.notices == [f"Only events {kept[0] + 1} to {kept[-1] + 1} of 30 are shown."]


OWN_CRASH = """
format = 3
title = "the bootstrap server crashes and loses its tables"
profile = "sglang-1.0.1"
topology = { prefill = { pp = 2, tokens_per_s = 4000 } }
workload = { kind = "requests", requests = [{ at_s = 12, input_tokens = 4000, output_tokens = 16 }] }
fault = [{ kind = "bootstrap_crash", target = "B0", at_s = 4, for_s = 2, amnesia = true }]
"""


@pytest.mark.slow
def test_the_outage_is_explained_and_not_an_earlier_wait_in_it():
    Path("crash.toml").write_text(OWN_CRASH)
    (run,) = runs_of("./crash.toml")
    assert run["cause"]["heading"].startswith("Cause of L4")
    assert run["cause"]["items"][0].startswith("server-restart-is-unnoticed")


@pytest.mark.slow
def test_a_fix_that_leaves_the_outage_is_not_offered():
    about_the_wait = '[[expect]]\nprofile = "sglang-1.0.1"\nshows = ["L2"]\nfollows = ["*"]\n'
    Path("crash.toml").write_text(OWN_CRASH + about_the_wait)
    (run,) = runs_of("./crash.toml")
    fixes = [remark for remark in run["cause"]["remarks"] if remark.startswith("Fixing")]
    assert fixes == ["Fixing just router-waits-for-both-legs is not enough: the outage remains."]
