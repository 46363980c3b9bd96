"""The watcher cannot harm its server: its errors stay inside, and its memory and files are bounded."""

import logging
import os
import resource
import shutil
import threading
import time
from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from support.recordings import Recorded, events_in

from kvpoll.engines.watch import recording
from kvpoll.engines.watch.recorder import files, recorder, sglang
from kvpoll.engines.watch.recorder.recorder import Recorder, observing
from kvpoll.engines.watch.recorder.vllm_events import VllmEvents
from kvpoll.spec import trace

HEADER = recording.Header(node="p", role="prefill", engine="E", connector="C", server="s")


@pytest.fixture
def watcher(tmp_path, monkeypatch):
    monkeypatch.setenv("KVPOLL_WATCH", str(tmp_path / "watch"))
    made = Recorder(HEADER, VllmEvents("p"), logging.getLogger("watch"))
    yield SimpleNamespace(recorder=made)
    made.close()


def events_of(watcher):
    return events_in(watcher.recorder.files.folder)


def story_of(watcher):
    """Return the recorded request ids and gaps, in order."""
    names = (getattr(event, "rid", getattr(event, "mark", "")) for event in events_of(watcher))
    return [name for name in names if name not in ("", recording.ALIVE)]


def lease(watcher, name):
    watcher.recorder.add(VllmEvents.leased, name)
    watcher.recorder.flush()


def test_an_error_of_a_note_costs_one_line_and_a_gap(watcher, caplog):
    hook = observing(lambda: watcher, before=lambda observer, request: request.renamed)
    assert [hook(abs, -1), hook(abs, -2)] == [1, 2]
    watcher.recorder.flush()
    lease(watcher, "later")
    assert story_of(watcher) == [recording.GAP, "later"]
    [line] = caplog.messages
    assert "the server goes on: AttributeError" in line


def test_an_error_of_the_engine_passes_through_and_leaves_the_watcher_on(watcher):
    noted = []
    hook = observing(lambda: watcher, raised=noted.append)
    with pytest.raises(ZeroDivisionError):
        hook(divmod, 1, 0)
    assert noted == [watcher]
    assert not watcher.recorder.has_failed


def test_after_a_write_that_fails_halfway_recording_resumes_behind_a_gap(watcher, caplog):
    lease(watcher, "before")
    [path] = watcher.recorder.files.folder.iterdir()
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (path.stat().st_size + 100, limits[1]))
    try:
        lease(watcher, "lost")
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    lease(watcher, "after")
    assert story_of(watcher) == ["before", recording.GAP, "after"]
    [line] = caplog.messages
    assert "give KVPOLL_WATCH a writable folder with free space" in line


def test_recording_resumes_after_its_folder_was_deleted(watcher):
    lease(watcher, "before")
    shutil.rmtree(watcher.recorder.files.folder)
    lease(watcher, "lost")
    lease(watcher, "after")
    assert story_of(watcher) == [recording.GAP, "after"]


@pytest.mark.parametrize(
    ("engine", "position", "count"),
    [
        ("vLLM 0.36.1", "", 0),
        ("vLLM 0.37.0", "", 1),
        ("SGLang 1.0.10", "tp0", 1),
        ("SGLang 2", "tp1", 0),
    ],
)
def test_a_server_of_an_untested_release_logs_one_warning(engine, position, count, watcher, caplog):
    header = replace(HEADER, engine=engine, position=position)
    other = Recorder(header, VllmEvents("p"), logging.getLogger("watch"))
    other.start()
    other.close()
    assert len([line for line in caplog.messages if "has not been tested" in line]) == count


def test_a_blocked_disk_blocks_no_caller_and_leaves_a_marked_gap(watcher, monkeypatch):
    is_writing = threading.Event()
    may_write = threading.Event()
    write = watcher.recorder.files.write

    def blocked(events):
        is_writing.set()
        may_write.wait(60)
        write(events)

    monkeypatch.setattr(recorder, "QUEUE_BYTES_MAX", 10 * recorder.ROW_BYTES)
    monkeypatch.setattr(watcher.recorder.files, "write", blocked)
    watcher.recorder.start()
    assert is_writing.wait(60)
    for number in range(1000):
        watcher.recorder.add(VllmEvents.leased, f"r{number}")
    may_write.set()
    monkeypatch.setattr(recorder, "EXIT_S", 60)
    time.sleep(recorder.FLUSH_S + 0.1)
    watcher.recorder.close()
    events = events_of(watcher)
    assert sum(isinstance(event, trace.Admitted) for event in events) == 10
    assert recording.GAP in [event.mark for event in events if isinstance(event, trace.Marked)]


def test_a_rank_keeps_only_its_newest_files_also_across_restarts(tmp_path, monkeypatch):
    monkeypatch.setattr(files, "FILE_BYTES", 1000)
    monkeypatch.setattr(files, "KEPT_BYTES", 5000)
    Recorded(tmp_path, "prefill", VllmEvents("other")).at(1)
    [other] = tmp_path.iterdir()
    os.utime(other, (0, 0))
    for began_t in (0, 100, 200):
        Recorded(tmp_path, "prefill", VllmEvents("p"), began_t).at(began_t + 100)
    own_bytes = sum(path.stat().st_size for path in tmp_path.iterdir() if path != other)
    assert 4000 < own_bytes < 6200
    assert other.exists()
    assert len(list(tmp_path.glob("prefill-p.*.jsonl"))) <= 3, "only a process's last file is plain"


def test_a_missing_internal_is_one_line(caplog):
    sglang._install("nixl")
    [line] = caplog.messages
    assert line.endswith("this release of the engine may need a newer kvpoll")
