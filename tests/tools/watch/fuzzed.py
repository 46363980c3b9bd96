"""Plays the fuzzer's cases on a built-in connector with the watcher on, and keeps each recording.

Run it in the engine's environment. A folder holds the recordings of one case and `truth.json`,
which has what the fuzzer has found by its tagged KV. It resumes after an interruption.
"""

import argparse
import functools
import itertools
import json
import os
import tempfile
import threading
from pathlib import Path
from types import SimpleNamespace

import msgspec

from kvpoll.engines.watch import VARIABLE
from kvpoll.engines.watch.recorder import recorder as recorder_module
from kvpoll.engines.watch.recorder import sglang, sglang_events
from kvpoll.engines.watch.recorder.recorder import FLUSH_S, Recorder
from kvpoll.fuzzing.case import deployment
from kvpoll.fuzzing.findings.finding import read_case
from kvpoll.fuzzing.generation.generator import generate
from kvpoll.fuzzing.generation.sweep import Sweep
from kvpoll.fuzzing.playing.player import Player
from kvpoll.fuzzing.playing.runner import Runner, prepare
from kvpoll.fuzzing.searching.worker import Worker
from kvpoll.fuzzing.system import namespace
from kvpoll.fuzzing.targets import driver_of
from kvpoll.fuzzing.virtual import kernel, private
from kvpoll.spec.source import BadInput


class Flusher:
    """Stands in for each recorder's thread, whose timer would keep the virtual clock from skipping.

    As with the thread, a paused process writes nothing, and a killed one loses its last events.
    """

    def __init__(self, folder):
        self._folder = folder
        self._processes = {}
        self._due_s = {}

    def install(self):
        Recorder.start = lambda recorder: self._add(recorder)
        # The virtual clock is otherwise only that of the virtual threads.
        recorder_module.time = SimpleNamespace(monotonic=_now_s, time=_now_s)
        private.variable(sglang.Rank, "here")
        turn = Player._turn
        conclude = Player._conclude

        def turn_and_flush(player, gap_s):
            turn(player, gap_s)
            # The clock skips idle time, in which a thread would have written.
            is_idle = player._pace.gap_s >= FLUSH_S
            if player._trail:
                self._flush(is_forced=is_idle)

        def flush_and_conclude(player, *arguments):
            self._flush(is_forced=True)
            self._flush(is_forced=True, later_s=sglang_events.CONFIRM_S)
            # A case has a private disk, so its files go back in a field of its result.
            files = {path.name: path.read_text() for path in self._folder.glob("*")}
            return conclude(player, *arguments)._replace(logged=files)

        Player._turn = turn_and_flush
        Player._conclude = flush_and_conclude
        kernel.describe_error = functools.partial(_report_thread_error, kernel.describe_error)

    def _add(self, recorder):
        recorder.files.folder = self._folder
        recorder.after_flush = None
        self._processes[recorder] = kernel.current()

    def _flush(self, is_forced, later_s=0.0):
        now_s = _now_s()
        for recorder, process in self._processes.items():
            is_running = not (process.is_dead or process.is_paused or process.is_starved)
            is_due = is_forced or now_s >= self._due_s.get(recorder, 0)
            if process.kernel is kernel.running.kernel and is_running and is_due:
                self._due_s[recorder] = now_s + FLUSH_S
                recorder._origin_s -= later_s
                recorder.flush()
                if recorder.has_failed:
                    (self._folder / "has-failed").touch()


def _now_s():
    return kernel.running.kernel.clock.now


def _report_thread_error(describe, error):
    """Call the hook that Python calls for an error of a thread, which the virtual ones leave out."""
    if not kernel.running.task.is_main:
        thread = kernel.running.task.thread
        threading.excepthook(
            threading.ExceptHookArgs((type(error), error, error.__traceback__, thread))
        )
    return describe(error)


def truth_of(case, run):
    violations = [
        {
            "invariant": violated.invariant,
            "kind": violated.evidence.kind,
            "node": violated.node,
            "text": violated.text,
        }
        for violated in run.violations
    ]
    return {"case": msgspec.to_builtins(case), "violations": violations}


def record(runner, case, title, folder):
    folder.mkdir(parents=True, exist_ok=True)
    try:
        run = runner.play(case, is_traced=False)
    except BadInput as refusal:
        truth = {"refused": str(refusal)}
    else:
        truth = truth_of(case, run)
        for name, text in run.logged.items():
            (folder / name).write_text(text)
    (folder / "truth.json").write_text(json.dumps({"tested": title, **truth}))


def cases_of(arguments, driver, worker):
    """Return the cases by the name of their folder."""
    if arguments.files:
        return {path.stem: read_case(path) for path in arguments.files}
    if arguments.seed is not None:
        cases = generate(arguments.seed, driver)
    else:
        stages = Sweep(driver, worker.start().healthy).stages
        cases = (case for stage in stages for case in stage.cases)
    chosen = itertools.islice(cases, arguments.cases)
    return {f"{number:05}": case for number, case in enumerate(chosen)}


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("backend", choices=("NixlConnector", "mooncake", "nixl"))
    parser.add_argument("out", type=Path)
    parser.add_argument("files", nargs="*", type=Path, help="findings to play instead of the sweep")
    parser.add_argument("--seed", type=int, help="play random cases instead of the sweep")
    parser.add_argument("--cases", type=int, help="the most cases to play")
    arguments = parser.parse_args()
    current = Path(tempfile.mkdtemp(prefix="watch-"))
    os.environ[VARIABLE] = str(current)

    namespace.enter()
    driver = driver_of(arguments.backend)
    Flusher(current).install()
    prepare(driver)
    runner = Runner(driver)
    cases = cases_of(arguments, driver, Worker(driver, runner))
    # Each deployment is started only once.
    order = {
        base: place for place, base in enumerate(dict.fromkeys(map(deployment, cases.values())))
    }
    for done, name in enumerate(sorted(cases, key=lambda name: order[deployment(cases[name])])):
        if done % 100 == 0:
            print(f"{driver.title}: {done:,} of {len(cases):,} cases", flush=True)
        if not (arguments.out / name / "truth.json").exists():
            record(runner, cases[name], driver.title, arguments.out / name)


if __name__ == "__main__":
    main()
