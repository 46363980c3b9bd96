"""The watcher cannot harm its server: its errors stay inside, and its memory and files are bounded."""

import logging
import os
import threading
import time
from types import SimpleNamespace

import pytest
from support.recordings import Recorded

from kvpoll.engines.watch import recording
from kvpoll.engines.watch.recorder import files, recorder, sglang
from kvpoll.engines.watch.recorder.recorder import Recorder, observing
from kvpoll.engines.watch.recorder.vllm_events import VllmEvents
from kvpoll.judge import Trace
from kvpoll.spec import trace

HEADER = recording.Header(node="p", role="prefill", engine="E", connector="C", server="s")


@pytest.fixture
def watcher(tmp_path, monkeypatch):
    monkeypatch.setenv("KVPOLL_WATCH", str(tmp_path / "watch"))
    made = Recorder(HEADER, VllmEvents("p"), logging.getLogger("watch"))
    yield SimpleNamespace(recorder=made)
    made.close()


def events_of(watcher):
    [path] = watcher.recorder.files.folder.iterdir()
    return list(Trace(str(path)))


def wait_until_off(watcher):
    deadline_s = time.monotonic() + 30
    while watcher.recorder.is_on and time.monotonic() < deadline_s:
        time.sleep(0.01)


def test_an_error_of_a_note_turns_the_watcher_off_with_one_line(watcher, caplog):
    hook = observing(lambda: watcher, before=lambda observer, request: request.renamed)
    assert [hook(abs, -1), hook(abs, -2)] == [1, 2]
    assert not watcher.recorder.is_on
    [line] = caplog.messages
    assert line.startswith("kvpoll watch is off, and the server goes on: AttributeError")


def test_an_error_of_the_engine_passes_through_and_leaves_the_watcher_on(watcher):
    noted = []
    hook = observing(lambda: watcher, raised=noted.append)
    with pytest.raises(ZeroDivisionError):
        hook(divmod, 1, 0)
    assert noted == [watcher]
    assert watcher.recorder.is_on


def test_a_full_disk_turns_the_watcher_off_with_one_line(watcher, caplog, monkeypatch):
    monkeypatch.setattr(files.Path, "open", lambda path, mode: open("/dev/full", "wb"))  # noqa: SIM115, PTH123
    watcher.recorder.start()
    wait_until_off(watcher)
    watcher.recorder.fail(ValueError("a later error"))
    [line] = caplog.messages
    assert "No space left on device; give KVPOLL_WATCH a writable folder" in line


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
    time.sleep(recorder.FLUSH_S)
    watcher.recorder.after_flush = watcher.recorder.close
    wait_until_off(watcher)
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


def test_a_missing_internal_is_one_line(caplog):
    sglang._install("nixl")
    [line] = caplog.messages
    assert line.endswith("this release of the engine may need a newer kvpoll")
