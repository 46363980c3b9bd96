"""A serving process imports only the watcher's recorder, which has vLLM's inline check."""

import pytest
from support import processes

WATCHER = "kvpoll.engines.watch"
CHECKERS = (f"{WATCHER}.checks", "kvpoll.judge", "kvpoll.sim", "kvpoll.commands", "kvpoll.proof")


def imported_by(*modules):
    script = f"import sys, {', '.join(modules)}; print(*sys.modules)"
    return processes.run(processes.python("-c", script)).stdout.split()


@pytest.mark.parametrize(("engine", "other"), [("vllm", "sglang"), ("sglang", "vllm")])
def test_a_watched_server_imports_the_recorder_of_its_engine_and_no_checker(engine, other):
    modules = imported_by(f"kvpoll.engines.{engine}.plugin", f"{WATCHER}.recorder.{engine}")
    assert f"{WATCHER}.recorder.recorder" in modules
    unwanted = (*CHECKERS, f"{WATCHER}.recorder.{other}")
    assert [name for name in modules if name.startswith(unwanted)] == []
