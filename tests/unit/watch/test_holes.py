"""Which recordings have a hole, and which only look as if they had."""

import pytest
from support.recordings import (
    STARTED,
    Recorded,
    SglangStory,
    VllmStory,
    checked,
    copy_with_skew,
)

from kvpoll.engines.watch.checks import Recordings
from kvpoll.engines.watch.recorder import files
from kvpoll.engines.watch.recorder.sglang_events import SglangEvents
from kvpoll.engines.watch.recorder.vllm_events import VllmEvents


def holes(report):
    return [(hole.kind, hole.rank.name) for hole in report.holes]


def busy(story, first=1, last=60):
    for number in range(first, last + 1):
        story.answer(float(number), number if isinstance(story, SglangStory) else f"r{number}")
    return story.until(last + 1)


def cut(path, after_s):
    """Keep the events of a rank's first seconds, as in a copy that was made then."""
    first, *lines = path.read_text().splitlines(keepends=True)
    kept = [line for line in lines if float(line.split('"t":')[1].split(",")[0]) <= after_s]
    path.write_text("".join([first, *kept]))


@pytest.mark.parametrize("skew_s", [0, 3600])
@pytest.mark.parametrize("story", [SglangStory, VllmStory])
@pytest.mark.parametrize(("role", "name"), [("prefill", "P0"), ("decode", "D0")])
def test_a_recording_that_ends_while_its_peers_hear_from_it_is_a_hole(
    role, name, story, skew_s, tmp_path
):
    folder = copy_with_skew(busy(story(tmp_path / "true")), tmp_path / "copy", prefill=skew_s)
    path = min(folder.glob(f"{role}*"))
    cut(path, 58)
    assert checked(folder).conclusion.status(require_checked=True) == 0, "a copy of a live folder"
    cut(path, 30)
    report = checked(folder)
    assert (report.verdict, holes(report)) == ("inconclusive", [("cut_short", name)])


def test_a_recording_that_ends_before_the_first_request_is_a_hole(tmp_path):
    cut(min(busy(SglangStory(tmp_path)).glob("prefill*")), 0.9)
    assert holes(checked(tmp_path)) == [("cut_short", "P0")]


def test_two_recordings_that_stop_together_pass_up_to_that_time(tmp_path):
    for path, began_t in zip(sorted(busy(SglangStory(tmp_path)).iterdir()), (-7, 0), strict=True):
        cut(path, 30.5 - began_t)
    report = checked(tmp_path)
    assert (report.verdict, report.until.wall_s) == ("holds", STARTED + 30.5)


def test_rotation_is_no_hole_but_a_file_that_was_copied_early_is(tmp_path, monkeypatch):
    monkeypatch.setattr(files, "FILE_BYTES", 20_000)
    monkeypatch.setattr(files.Files, "_compress", lambda self, path: None)
    paths = sorted(busy(SglangStory(tmp_path)).glob("prefill*"))
    for path in paths[:3]:
        path.unlink()
    report = checked(tmp_path)
    assert report.conclusion.status(require_checked=True) == 0
    assert report.paired < report.moved == 60
    paths[3].write_text("".join(paths[3].read_text().splitlines(keepends=True)[:-5]))
    assert holes(checked(tmp_path)) == [("gap", "P0")]


def test_following_loses_nothing_while_files_are_compressed_and_deleted(tmp_path, monkeypatch):
    monkeypatch.setattr(files, "FILE_BYTES", 5000)
    monkeypatch.setattr(files, "KEPT_FILES", 3)
    story = SglangStory(tmp_path)
    recordings = Recordings([str(tmp_path)])
    for t in range(1, 41):
        story.answer(t, t)
        story.until(t + 0.9)
        recordings.look(t)
    report = recordings.finish()
    assert (report.verdict, report.moved, report.paired) == ("holds", 40, 40)
    assert len(list(tmp_path.iterdir())) == 8


def test_a_folder_that_grows_during_its_check_is_no_hole(tmp_path):
    story = SglangStory(tmp_path)
    busy(story, 1, 10)

    def grow(*_):
        """Only prefill begins a new file."""
        if story.prefill.events.t < 20:
            story.prefill.files.close()
            busy(story, 12, 40)

    report = Recordings([str(tmp_path)], progress=grow).finish()
    assert (report.verdict, report.moved) == ("holds", 10)


def test_reads_of_leases_whose_end_is_never_recorded_are_a_hole(tmp_path):
    story = VllmStory(tmp_path)
    story.prefill.at(1.0).leased("lease")
    story.read(1.1, 1.2, "r", "lease")
    assert holes(checked(story.until(60))) == [("blind", "P0")]


def test_a_rolling_restart_is_no_hole_and_needs_no_silent_rank(tmp_path):
    story = VllmStory(tmp_path)
    busy(story, 1, 20)
    story.decodes = [Recorded(tmp_path, "decode", VllmEvents("d2"), began_t=15.0, pulls=True)]
    busy(story, 22, 40)
    # The new prefill has the same engine id.
    story.prefill = Recorded(tmp_path, "prefill", VllmEvents("p"), began_t=42.0, pulls=True)
    report = checked(busy(story, 43, 80))
    assert report.conclusion.status(require_checked=True) == 0
    assert (report.moved, report.paired) == (77, 77)
    assert [silence.needed for silence in report.silences] == [None] * 3


@pytest.mark.parametrize(("event", "name"), [("WritePosted", "P0"), ("Released", "D0")])
def test_successes_without_any_write_or_release_are_a_hole(event, name, tmp_path):
    for path in busy(SglangStory(tmp_path), 1, 3).iterdir():
        lines = path.read_text().splitlines(keepends=True)
        path.write_text("".join(line for line in lines if f'"event":"{event}"' not in line))
    report = checked(tmp_path)
    assert (report.verdict, holes(report)) == ("inconclusive", [("blind", name)])


def test_a_new_server_whose_first_request_still_runs_is_no_hole(tmp_path):
    story = SglangStory(tmp_path)
    busy(story, 1, 3)
    story.decode = Recorded(tmp_path, "decode", SglangEvents("d:1", "receiver"), began_t=4.0)
    story.serve(5.0, "running", 9, [1])
    assert checked(story.until(6)).verdict == "holds"


def test_since_leaves_an_old_gap_out(tmp_path):
    story = SglangStory(tmp_path)
    story.decode.at(0.5).gap()
    busy(story, 2, 9)
    assert [checked(tmp_path, since=STARTED + t).verdict for t in (0, 3)] == [
        "inconclusive",
        "holds",
    ]


def test_an_untested_release_gets_one_warning_and_its_verdict(tmp_path):
    story = SglangStory(tmp_path, engine="SGLang 9.0")
    Recorded(tmp_path, "prefill", SglangEvents("p:2", "sender"), engine="SGLang 9.0").at(4)
    report = checked(busy(story, 1, 3))
    assert (len(report.warnings), report.conclusion.status(require_checked=True)) == (1, 0)
