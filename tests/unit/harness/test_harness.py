"""The harness on real endpoints: a worker's calls and failures, and the engine's detection of wrong
bytes.
"""

import os
import signal
from pathlib import Path

import pytest
from support.endpoint_stage import Stage
from support.waiting import until

from kvpoll.harness.workers.engine import ABORT_CAUSE, Ended, Engine, Over, Overwritten, Script
from kvpoll.harness.workers.worker import Place, Worker, WorkerEnded


class Served:
    def __init__(self, report):
        report((os.environ["GIVEN"], Path.cwd()))

    def divide(self, left, right):
        return left / right

    def die(self):
        signal.raise_signal(signal.SIGKILL)


def test_a_worker_is_called_paused_and_restarted(tmp_path):
    worker = Worker("rank", Place(environment={"GIVEN": "yes"}, folder=tmp_path))
    try:
        worker.start(Served)
        assert worker.receive() == ("yes", tmp_path)
        with pytest.raises(RuntimeError, match="divide: ZeroDivisionError"):
            worker.call("divide", 1, 0)
        with pytest.raises(WorkerEnded, match="the rank has ended with status -9 during die"):
            worker.call("die")
        worker.kill()
        worker.start(Served)
        worker.receive()
        assert (worker.epoch, worker.call("divide", 6, 3)) == (1, 2)
        worker.pause()
        worker.limit_s = 0.1
        with pytest.raises(TimeoutError, match="during divide"):
            worker.call("divide", 8, 2)
        worker.resume()
        worker.limit_s = 60
        assert worker.receive() == 4
        worker.disconnect()
        worker.wait(60)
        assert worker.status == 0
    finally:
        worker.kill()


def test_an_engine_reports_a_write_to_a_free_page_and_follows_its_script():
    reports = []
    with Stage(transport="shm") as stage:
        prefill, decode = (
            Engine(stage.prefill, lambda report: None),
            Engine(stage.decode, reports.append),
        )

        def serve(room, script):
            prefill.admit_request(room, None, stage.address, Script(script.pages, chunks=2))
            decode.admit_request(room, None, stage.address, script)
            until(
                lambda: (
                    prefill.step() or decode.step() or not (prefill.requests or decode.requests)
                ),
                "the end",
            )

        stage.decode.pool.get(1, "v", 2)[7] ^= 1
        serve(1, Script(3))
        serve(2, Script(3, abort_at="waiting"))
        assert [
            each._replace(t=0) if isinstance(each, Ended) else type(each) for each in reports
        ] == [
            Overwritten,
            Ended((1, 0), None, 0, [True] * 3, True),
            Over,
            Ended((2, 0), ABORT_CAUSE, 0, [], False),
            Over,
        ]
        assert (prefill.wrong_pages, decode.wrong_pages) == (0, 1)
        assert len(decode.pages.free) == 64 and not decode.pages.written(range(64))


def refuses_to_start(report: object) -> None:
    raise ValueError("no such device:\nmlx5_9")


def test_a_worker_can_report_the_exception_that_ends_it(tmp_path: Path) -> None:
    log = tmp_path / "log"
    worker = Worker("rank", Place(log=log))
    worker.start(refuses_to_start, reports_crash=True)
    try:
        with pytest.raises(WorkerEnded, match="has ended with status 1") as ended:
            worker.receive()
    finally:
        worker.kill()
    assert ended.value.reason == "no such device: mlx5_9"
    assert "Traceback" in log.read_text()
