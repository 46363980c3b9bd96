"""`kvpoll validate` and `kvpoll view` on a folder of the watcher."""

import json
import signal

import pytest
from support import processes
from support.recordings import SglangStory, late_write


def kvpoll(*arguments, status, **options):
    return processes.run(processes.kvpoll(*arguments), status=status, forked=True, **options)


def healthy(folder):
    story = SglangStory(folder)
    story.serve(1.0, "fine", 1, [1])
    return story


def test_the_report_names_the_request_and_the_race(tmp_path):
    lines = kvpoll("validate", late_write(tmp_path).until(45), status=1).stdout.splitlines()
    wrong = lines.index("Requests that may have got wrong KV:")
    assert lines[wrong + 2] == "    victim on D0"
    assert "    known race: kvpoll reproduce sglang-38961" in lines
    assert "1 request may have got wrong KV (2 requests moved KV)" in lines


def test_a_healthy_recording_passes(tmp_path):
    done = kvpoll("validate", healthy(tmp_path).until(2), "--require-checked", status=0)
    assert "no invariant broke (1 request moved KV)" in done.stdout


def test_a_gap_fails_only_with_require_checked(tmp_path):
    story = healthy(tmp_path)
    story.decode.at(2).gap()
    kvpoll("validate", story.until(3), status=0)
    assert "a gap" in kvpoll("validate", tmp_path, "--require-checked", status=4).stderr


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
