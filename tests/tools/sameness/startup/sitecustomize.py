"""Records the arcs of ``statemachine/`` in every Python process that has this folder on its
PYTHONPATH.

Servers are forked, and tests kill them. So each process starts its own coverage.py, and a thread
appends what is new to a file of that process. SIGKILL loses the last ``FLUSH_S`` at most.
"""

import atexit
import json
import os
import threading
import time
import uuid
from pathlib import Path

FLUSH_S = 0.25
FOLDER = os.environ.get("KVPOLL_SAMENESS_ARCS", "")


class Recorder:
    """One process's coverage. The lock keeps a fork from copying a flush that is half done."""

    def __init__(self):
        self.lock = threading.Lock()
        self.written = set()
        self.coverage = None

    def start(self):
        import coverage

        if self.coverage is not None:
            self.coverage.stop()
        self.lock = threading.Lock()
        self.path = Path(FOLDER, f"{uuid.uuid4().hex}.jsonl")
        self.coverage = coverage.Coverage(
            data_file=None, branch=True, include="*/statemachine/*", config_file=False
        )
        self.coverage.set_option(
            "run:disable_warnings", ["no-data-collected", "trace-changed", "already-imported"]
        )
        self.coverage.start()
        threading.Thread(target=self.repeat, name="sameness", daemon=True).start()

    def repeat(self):
        while True:
            time.sleep(FLUSH_S)
            self.flush()

    def flush(self):
        with self.lock:
            data = self.coverage.get_data()
            files = data.measured_files()
            new = {(name, *arc) for name in files for arc in data.arcs(name) or ()} - self.written
            if new and self.path.parent.is_dir():
                with self.path.open("a", encoding="utf-8") as file:
                    file.write(json.dumps(sorted(new)) + "\n")
                self.written |= new
            if files:
                data.purge_files(files)


if FOLDER:
    recorder = Recorder()
    recorder.start()
    atexit.register(recorder.flush)
    os.register_at_fork(
        before=lambda: recorder.lock.acquire(),
        after_in_parent=lambda: recorder.lock.release(),
        after_in_child=recorder.start,
    )
