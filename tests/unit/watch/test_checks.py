"""Checking the watcher's recordings: the verdicts, and what must not change them."""

import gzip
import re
import shutil

import numpy as np
import pytest
from support.recordings import Recorded, SglangStory, VllmStory, checked, copy_with_skew, late_write

from kvpoll.engines.watch.checks import Recordings
from kvpoll.engines.watch.checks.recordings import SETTLE_S
from kvpoll.engines.watch.recorder import files
from kvpoll.engines.watch.recorder.sglang_events import CONFIRM_S, SglangEvents
from kvpoll.judge import Trace
from kvpoll.spec.source import BadInput
from kvpoll.spec.vocabulary import POLL_NUMBERS


def kinds(report):
    return [finding.kind.name for finding in report.findings]


def file_of(folder, role):
    [path] = folder.glob(f"{role}-*.jsonl")
    return path


def busy_story(folder, **prefill):
    """Each request frees its page 0.1 ms after its write has ended, and the next one takes it."""
    story = SglangStory(folder, **prefill)
    for room in range(1, 201):
        story.serve(3.0 * room, f"r{room}", room, [1])
        story.release(3.0 * room + 0.1001, room)
    return story


def test_a_late_write_names_the_request_that_took_its_page(tmp_path):
    report = checked(late_write(tmp_path).until(45))
    assert report.wrong_kv == ["victim"]
    assert report.exposed == ["bystander"]
    assert kinds(report) == ["pages_overwritten", "pages_exposed", "freed_under_write"]


def test_a_write_that_ends_just_before_the_release_is_no_violation(tmp_path):
    assert checked(late_write(tmp_path, settled_t=30.999).until(45)).verdict == "holds"


def test_a_write_that_is_still_running_is_found_too(tmp_path):
    story = SglangStory(tmp_path)
    story.open(1.0, "stalled", 1, [1])
    story.post(1.1, 1)
    story.end(1.2, 1, "Failed")
    story.release(31.0, 1)
    story.serve(32.0, "victim", 2, [1])
    report = checked(story.until(35))
    assert report.wrong_kv == ["victim"]
    assert [wait.awaited for wait in report.waits] == [
        "its write to D0 (which does not have the request)"
    ]


def test_a_write_that_starts_late_names_every_request_that_has_one_of_its_pages(tmp_path):
    story = SglangStory(tmp_path)
    story.open(1.0, "stalled", 1, [1, 2])
    story.decode.at(1.2).cleared(1)
    story.release(1.3, 1)
    story.serve(2.0, "first", 2, [1])
    story.serve(3.0, "second", 3, [2])
    story.post(4.0, 1)
    story.settle(4.1, 1)
    assert sorted(checked(story.until(5)).wrong_kv) == ["first", "second"]


def test_a_write_ends_with_the_recording_of_its_killed_rank(tmp_path):
    story = SglangStory(tmp_path)
    story.serve(0.5, "earlier", 9, [9])
    story.open(1.0, "waiting", 1, [1])
    story.post(1.1, 1)
    story.prefill.at(2.0)
    story.decode.at(20.0)
    waiting = checked(tmp_path)
    assert [(wait.awaited, wait.ids) for wait in waiting.waits] == [
        ("KV from P0 (silent)", ["waiting"])
    ]
    assert [silence.node for silence in waiting.silences] == ["P0"]
    story.release(21.0, 1)
    story.decode.at(22.0)
    assert checked(tmp_path).verdict == "holds"


@pytest.mark.parametrize("skew_s", [-3600, -5, 0.5, 150, 86_400])
def test_skewed_clocks_change_no_verdict(skew_s, tmp_path):
    late = late_write(tmp_path / "late").until(45)
    busy = busy_story(tmp_path / "busy").until(610)
    assert checked(copy_with_skew(late, tmp_path / "a", prefill=skew_s)).wrong_kv == ["victim"]
    report = checked(copy_with_skew(busy, tmp_path / "b", prefill=skew_s))
    assert (report.verdict, report.paired, report.incomplete) == ("holds", 200, [])


@pytest.mark.parametrize("speed", [0.9995, 1.0005])
def test_a_drifting_clock_gives_no_alarm(speed, tmp_path):
    assert checked(busy_story(tmp_path, speed=speed).until(610)).verdict == "holds"


def test_a_gap_hides_its_requests_and_causes_no_violation(tmp_path):
    story = SglangStory(tmp_path)
    story.open(1.0, "first", 1, [1])
    story.post(1.1, 1)
    # The end of the write is lost.
    story.prefill.at(1.2).gap()
    story.end(1.3, 1, "Success")
    story.release(2.0, 1)
    story.serve(3.0, "second", 2, [1])
    report = checked(story.until(5))
    assert (report.verdict, report.findings) == ("inconclusive", [])
    assert [(hole.kind, hole.rank.name) for hole in report.holes] == [("gap", "P0")]


def test_any_damaged_line_is_a_gap_and_causes_no_violation(tmp_path):
    story = SglangStory(tmp_path)
    for room in (1, 2, 3):
        story.serve(room, f"r{room}", room, [1])
        story.release(room + 0.2, room)
    for role in ("prefill", "decode"):
        path = file_of(story.until(4), role)
        lines = path.read_bytes().splitlines(keepends=True)
        for number in range(1, len(lines)):
            path.write_bytes(b"".join([*lines[:number], b"\0\0\n", *lines[number + 1 :]]))
            report = checked(tmp_path)
            assert report.findings == []
            assert f"{path}:{number + 1} is damaged" in report.missing[0]
        path.write_bytes(b"".join(lines))


def test_a_missing_file_is_a_gap_and_causes_no_violation(tmp_path, monkeypatch):
    monkeypatch.setattr(files, "FILE_BYTES", 20_000)
    busy_story(tmp_path).until(610)
    assert checked(tmp_path).incomplete == []
    for path in sorted(tmp_path.iterdir())[::3]:
        path.unlink()
    report = checked(tmp_path)
    assert (report.verdict, report.findings) == ("inconclusive", [])
    assert [hole.rank.name for hole in report.holes if hole.kind == "gap"] == ["D0", "P0"]


def test_files_from_several_hosts_in_any_ordinary_form_give_the_same_report(tmp_path):
    plain = late_write(tmp_path / "plain").until(45)
    (tmp_path / "a" / "logs").mkdir(parents=True)
    (tmp_path / "b").mkdir()
    windows = b"\xef\xbb\xbf" + file_of(plain, "prefill").read_bytes().replace(b"\n", b"\r\n")
    (tmp_path / "a" / "logs" / "p.JSONL").write_bytes(windows)
    (tmp_path / "a" / "notes.jsonl").write_text('{"other": 1}\n')
    (tmp_path / "b" / "d.jsonl.gz").write_bytes(
        gzip.compress(file_of(plain, "decode").read_bytes())
    )
    shutil.copy(tmp_path / "b" / "d.jsonl.gz", tmp_path / "b" / "copy.jsonl.gz")
    assert checked(tmp_path / "a", tmp_path / "b").as_json() == checked(plain).as_json()


def test_a_later_format_is_refused_by_its_number(tmp_path):
    (tmp_path / "new.jsonl").write_text('{"kvpoll_trace": 4, "kvpoll_watch": 4}\n')
    with pytest.raises(BadInput, match="format 4, and this kvpoll reads formats up to 3"):
        checked(tmp_path)


@pytest.mark.parametrize("started", ["NaN", "Infinity", "1e300"])
def test_a_header_without_a_real_start_time_is_refused(started, tmp_path):
    path = file_of(late_write(tmp_path).until(45), "decode")
    path.write_text(re.sub(r'"started":[^,]+', f'"started":{started}', path.read_text()))
    with pytest.raises(BadInput, match="is no time"):
        checked(tmp_path)


def test_a_recording_without_requests_is_no_pass(tmp_path):
    report = checked(SglangStory(tmp_path).until(5))
    assert report.verdict == "inconclusive"


@pytest.mark.parametrize("lost", ["prefill", "decode"])
def test_a_recording_of_one_side_is_no_pass(lost, tmp_path):
    file_of(busy_story(tmp_path).until(610), lost).unlink()
    report = checked(tmp_path)
    assert report.verdict == "inconclusive"
    assert report.missing[0].startswith(f"no {lost} rank is recorded")


def test_a_peer_without_a_recording_is_no_pass(tmp_path):
    story = SglangStory(tmp_path)
    story.serve(1.0, "first", 1, [1])
    story.prefill.at(2.0).addressed(2, [("other", 9, 0)])
    assert "other:9" in checked(story.until(3)).missing[0]


def test_a_restarted_server_gets_the_next_name(tmp_path):
    story = SglangStory(tmp_path)
    story.serve(1.0, "first", 1, [1])
    story.prefill.at(2.0)
    Recorded(tmp_path, "prefill", SglangEvents("p:2", "sender"), began_t=10.0, server="p:1").at(30)
    story.decode.at(30)
    [silence] = checked(tmp_path).silences
    assert (silence.node, silence.successor) == ("P0", "P1")


def test_two_live_requests_in_one_room_are_both_named(tmp_path):
    story = SglangStory(tmp_path)
    story.open(1.0, "first", 1, [1])
    story.open(1.1, "second", 1, [2])
    assert checked(story.until(2)).wrong_kv == ["first", "second"]


def test_a_room_may_be_used_again_after_its_request_has_ended(tmp_path):
    story = SglangStory(tmp_path)
    for t in (1.0, 2.0):
        story.serve(t, "again", 1, [1])
        story.release(t + 0.5, 1)
    assert checked(story.until(20)).findings == []


@pytest.mark.parametrize(("is_retried", "found"), [(False, ["room_recreated"]), (True, [])])
def test_pages_for_a_cleared_room_are_a_leak_unless_a_retry_follows(is_retried, found, tmp_path):
    story = SglangStory(tmp_path)
    story.prefill.at(1.0).opened(1, POLL_NUMBERS["Bootstrapping"], 1, "aborted", "")
    story.prefill.at(1.1).cleared(1)
    story.prefill.at(1.2).addressed(1, [("d", 1, 0)])
    if is_retried:
        story.prefill.at(3.0).opened(1, POLL_NUMBERS["WaitingForInput"], 1, "retry", "")
    assert kinds(checked(story.until(3 + CONFIRM_S))) == found


@pytest.mark.parametrize(("lives_s", "found"), [(1, []), (CONFIRM_S + 1, ["loop_ended"])])
def test_a_loop_may_end_only_with_its_process(lives_s, found, tmp_path):
    story = SglangStory(tmp_path)
    story.prefill.at(1.0).loop_ended("bootstrap_thread", "KeyError")
    assert kinds(checked(story.until(1 + lives_s))) == found


def test_decode_may_learn_of_its_read_long_after_prefill_has_freed_the_blocks(tmp_path):
    story = VllmStory(tmp_path)
    story.prefill.at(1.0).leased("lease")
    story.prefill.at(1.2).lease_ended("lease", has_expired=False)
    story.read(1.1, 9.0, "slow", "lease")
    report = checked(story.until(10))
    assert (report.verdict, report.paired) == ("holds", 1)


def test_a_read_by_a_second_decode_after_the_first_has_ended_the_lease_is_named(tmp_path):
    story = VllmStory(tmp_path)
    story.prefill.at(0.5).leased("warm-up")
    story.read(0.6, 0.7, "warm-up", "warm-up", decode=1)
    story.prefill.at(1.0).leased("lease")
    story.read(1.1, 1.2, "first", "lease")
    story.prefill.at(1.2).lease_ended("lease", has_expired=False)
    story.read(3.0, 3.1, "retry", "lease", decode=1)
    report = checked(story.until(10))
    assert kinds(report) == ["stale_read"]
    assert report.findings[0].requests[0][:2] == ("retry", "D1")


@pytest.mark.parametrize(("read_until_t", "named"), [(30.0, []), (33.0, ["late"])])
def test_a_read_must_end_before_its_lease_expires(read_until_t, named, tmp_path):
    story = VllmStory(tmp_path)
    story.prefill.at(1.0).leased("lease")
    story.prefill.at(31.0).lease_ended("lease", has_expired=True)
    story.read(1.1, read_until_t, "late", "lease")
    assert checked(story.until(40)).wrong_kv == named


def grown(source, target, until_t, lag_s=0.0):
    """Copy the recordings up to a true time, with half of their next line. Prefill's may lag."""
    target.mkdir(exist_ok=True)
    for role, began_t in (("prefill", lag_s), ("decode", -7.0)):
        path = file_of(source, role)
        kept = 1 + sum(event.t + began_t <= until_t for event in Trace(str(path)))
        lines = path.read_text().splitlines(keepends=True)
        (target / path.name).write_text(
            "".join(lines[:kept]) + "".join(lines[kept : kept + 1])[:20]
        )


def test_following_names_the_request_soon_and_only_once(tmp_path):
    whole = late_write(tmp_path / "whole").until(60)
    named_t = []
    recordings = Recordings([str(tmp_path / "growing")], lambda new: named_t.append((t, new)))
    for t in range(60):
        grown(whole, tmp_path / "growing", t, lag_s=2.0)
        recordings.look(t)
    [victim_t] = [
        t for t, new in named_t if new.request.id == "victim" and new.kind.harm == "likely"
    ]
    assert victim_t <= 32 + SETTLE_S + 1
    assert recordings.report().incomplete == []


def test_a_file_that_is_copied_late_is_checked_all_the_same(tmp_path):
    whole = late_write(tmp_path / "whole").until(80)
    recordings = Recordings([str(tmp_path / "growing")])
    for t in range(80):
        grown(whole, tmp_path / "growing", t, lag_s=20.0)
        recordings.look(t)
    assert recordings.report().wrong_kv == ["victim"]


def test_a_file_that_is_copied_late_gives_no_alarm(tmp_path):
    story = SglangStory(tmp_path / "whole")
    for room in range(1, 20):
        story.serve(room, f"r{room}", room, [1])
        story.release(room + 0.2, room)
    story.until(60)
    recordings = Recordings([str(tmp_path / "growing")])
    for t in range(60):
        grown(story.folder, tmp_path / "growing", t, lag_s=20.0)
        recordings.look(t)
    report = recordings.finish()
    assert (report.verdict, report.paired, report.incomplete) == ("holds", 19, [])


def test_pages_that_the_prefix_cache_has_taken_from_a_running_request_give_no_alarm(tmp_path):
    story = SglangStory(tmp_path)
    story.serve(1.0, "twin", 1, [1, 2])
    story.open(2.0, "third", 2, [2, 3])
    story.post(2.1, 2)
    story.release(3.0, 1)
    story.settle(4.0, 2)
    story.end(4.1, 2, "Success")
    assert checked(story.until(5)).verdict == "holds"


@pytest.mark.parametrize("has_sibling", [True, False])
def test_a_late_write_to_one_tp_rank_is_checked_with_the_pages_that_another_has_listed(
    has_sibling, tmp_path
):
    pool = np.random.default_rng(0).permutation(100_000)
    stalled, victim, bystander = pool[:8000], np.sort(pool[7999:16_000]), pool[16_000:24_000]
    for index in range(8 if has_sibling else 1):
        place = {"position": f"tp{index}", "server": "d"}
        story = SglangStory(tmp_path if index == 0 else tmp_path / f"unused{index}")
        events = SglangEvents(f"d:{index + 1}", "receiver", (index, 8))
        story.decode = Recorded(tmp_path, "decode", events, **place)
        story.open(1.0, "stalled", 1, stalled)
        story.post(1.1, 1)
        story.end(1.2, 1, "Failed")
        story.release(2.0, 1)
        story.serve(3.0, "victim", 2, victim)
        story.serve(4.0, "bystander", 3, bystander)
        story.settle(5.0, 1)
        story.until(6)
    sizes = [path.stat().st_size for path in tmp_path.glob("decode*")]
    assert sum(sizes) < 3 * 2 * 8000 + 10_000 * len(sizes)
    report = checked(*tmp_path.glob("*.jsonl"))
    expected = (["victim"], ["bystander"]) if has_sibling else ([], ["victim", "bystander"])
    assert (report.wrong_kv, report.exposed) == expected


def test_an_unknown_kind_of_finding_is_reported_as_unknown(tmp_path):
    story = VllmStory(tmp_path)
    story.prefill.at(1.0).leased("lease")
    decode = story.decodes[0]
    decode.at(2.0).arrived("victim", "p", "lease")
    decode.events.runs("victim", "KV of a later release", "something new")
    assert kinds(checked(story.until(5))) == ["unknown"]


@pytest.mark.parametrize(("posted_t", "named"), [(39.9, []), (41.0, ["late"])])
def test_a_lease_that_may_have_expired_is_stale_only_for_a_later_read(posted_t, named, tmp_path):
    story = VllmStory(tmp_path)
    story.prefill.at(1.0).leased("lease")
    story.decodes[0].at(1.01).arrived("late", "p", "lease")
    story.prefill.at(40.0).lease_ended("lease", has_expired=None)
    story.decodes[0].at(posted_t).reads("late")
    story.decodes[0].at(42.0).read("late", is_complete=True)
    story.decodes[0].events.runs("late", None, "")
    assert checked(story.until(45)).wrong_kv == named
