"""`kvpoll validate` and `kvpoll view` on a folder of the watcher."""

import json
import signal
from datetime import datetime

import pytest
import requests
from support import processes
from support.recordings import DEAD_SESSION, STARTED, SglangStory, late_write

from kvpoll.harness.workers.ports import free_port


def kvpoll(*arguments, status, **options):
    return processes.run(processes.kvpoll(*arguments), status=status, forked=True, **options)


def healthy(folder):
    story = SglangStory(folder)
    story.answer(1.0, 1)
    return story


def broken(folder):
    """One request is served, and from 10 s on six fail."""
    story = healthy(folder)
    for room in range(10, 16):
        story.fail(room, room, DEAD_SESSION)
    return story


def test_the_report_names_the_request_and_the_race(tmp_path):
    lines = kvpoll("validate", late_write(tmp_path).until(45), status=1).stdout.splitlines()
    wrong = lines.index("Requests that may have got wrong KV:")
    assert lines[wrong + 2] == "    victim on D0"
    assert "    known race: kvpoll reproduce sglang-38961" in lines
    assert "1 request may have got wrong KV (2 requests moved KV)" in lines


def test_a_healthy_recording_passes(tmp_path):
    done = kvpoll("validate", healthy(tmp_path).until(2), "--require-checked", status=0)
    until = datetime.fromtimestamp(STARTED + 2)
    assert f"no invariant broke up to {until} (1 request moved KV)" in done.stdout


def test_a_gap_is_no_pass(tmp_path):
    story = healthy(tmp_path)
    story.decode.at(2).gap()
    assert "a gap" in kvpoll("validate", story.until(3), status=4).stderr


def test_the_report_opens_with_the_requests_and_explains_an_outage(tmp_path):
    text = kvpoll("validate", broken(tmp_path).until(20), status=1).stdout
    assert text.startswith("7 requests: 1 moved KV, 6 failed, 0 abandoned by their client, 0 never")
    began = datetime.fromtimestamp(STARTED + 10)
    assert f"6 requests of P0 (p:1) to D0 (d:1), from {began}" in text
    for part in ("cause: session-failed", "remedy: ", "known race: ", f"r10 on P0 at {began}"):
        assert part in text


def test_since_leaves_an_old_outage_out_and_is_repeated(tmp_path):
    story = broken(tmp_path)
    story.answer(30.0, 30)
    since = datetime.fromtimestamp(STARTED + 20).isoformat()
    done = kvpoll("validate", story.until(31), "--since", since, "--json", status=0)
    assert f"--since {since}" in json.loads(done.stdout)["repeat"]


@pytest.mark.parametrize(
    ("flags", "error"),
    [
        ("--since yesterday", "give an age such as 15m"),
        ("--metrics 9464", "add --follow"),
        ("--follow --metrics localhost", "has no port"),
    ],
)
def test_a_bad_option_is_refused_with_its_remedy(flags, error, tmp_path):
    assert error in kvpoll("validate", healthy(tmp_path).until(2), *flags.split(), status=2).stderr


def test_follow_streams_an_outage_with_its_host_and_serves_it_as_a_metric(tmp_path):
    broken(tmp_path).until(30)
    port = free_port()
    command = processes.kvpoll("validate", tmp_path, "--follow", "--json", "--metrics", str(port))
    with processes.Process(command) as following:
        notice = json.loads(following.read_until(lambda line: line.startswith("{")))
        served = requests.get(f"http://127.0.0.1:{port}/metrics", timeout=30).text
        assert "cannot listen" in kvpoll(*command[command.index("validate") :], status=2).stderr
    assert (notice["kind"], notice["server"], notice["request"]) == ("outage", "p:1", "r10")
    assert datetime.fromisoformat(notice["time"]).timestamp() == STARTED + 10
    assert 'kvpoll_watch_outage{cause="session-failed",decode="d:1",prefill="p:1"} 1.0' in served


def test_one_side_alone_is_inconclusive(tmp_path):
    [decode] = healthy(tmp_path).until(2).glob("decode*")
    done = kvpoll("validate", decode, "--json", status=4)
    assert json.loads(done.stdout)["verdict"] == "inconclusive"


def test_an_empty_folder_is_bad_input(tmp_path):
    assert "the folder has no recording" in kvpoll("validate", tmp_path, status=2).stderr


@pytest.mark.parametrize("flags", ["--profile reference", "--part", "--invariant S1"])
def test_a_flag_for_other_traces_is_refused(flags, tmp_path):
    done = kvpoll("validate", healthy(tmp_path).until(2), *flags.split(), status=2)
    assert "does not apply to the watcher's recordings" in done.stderr


def test_a_request_id_cannot_forge_a_line(tmp_path):
    story = SglangStory(tmp_path)
    story.open(1.0, "a\nno invariant broke\x1b[2J", 1, [1])
    story.open(1.1, "b", 1, [2])
    done = kvpoll("validate", story.until(2), status=1)
    assert r"    a\nno invariant broke\x1b[2J on D0" in done.stdout.splitlines()


def test_follow_reports_a_recording_that_appears_later(tmp_path):
    with processes.Process(processes.kvpoll("validate", tmp_path, "--follow")) as following:
        assert following.read_line().startswith("following 0 ranks")
        late_write(tmp_path).until(45)
        following.read_until(lambda line: "request victim on D0 may have got wrong KV" in line)
        following.send_signal(signal.SIGINT)
        assert "Requests that may have got wrong KV:" in following.finish(status=1).stdout


@pytest.mark.parametrize(
    ("flags", "summary"),
    [
        ([], "went to victim while write"),
        (["--request", "stalled"], "for stalled could still be in flight"),
        (["--request", "bystander"], "No invariant is violated"),
    ],
)
def test_view_shows_the_incident_or_the_chosen_request(flags, summary, tmp_path):
    folder = late_write(tmp_path / "watch").until(45)
    done = kvpoll("view", folder, "--json", *flags, status=0, cwd=tmp_path)
    assert summary in json.loads(done.stdout)["runs"][0]["summary"]
    assert (tmp_path / "incident.html").exists()
