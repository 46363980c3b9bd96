"""The runtime reads the time only through ``system/clock.py``."""

import ast
import time
from pathlib import Path

import pytest

from kvpoll.runtime.system import clock

CLOCK = Path(clock.__file__)
READS_TIME = {"time", "now", "utcnow", "today", "default_timer"}
"""Methods of ``datetime``, ``timeit`` and asyncio's event loop."""


def other_readings(source):
    """Return the lines that read the time in a way that a test clock cannot reach."""
    return [node.lineno for node in ast.walk(ast.parse(source)) if is_other_reading(node)]


def is_other_reading(node):
    match node:
        case ast.Attribute(value=ast.Name(id="time"), attr=name):
            return name != "sleep"
        case ast.alias(name="time", asname=alias):
            return alias is not None
        case ast.ImportFrom(module="time" | "timeit" | "kvpoll.runtime.system.clock"):
            return True
        case ast.Call(func=ast.Attribute(attr=name)):
            return name in READS_TIME
    return False


def test_no_other_module_of_the_runtime_reads_the_time():
    files = [file for file in CLOCK.parents[1].rglob("*.py") if file != CLOCK]
    assert len(files) > 50
    assert [f"{file}:{line}" for file in files for line in other_readings(file.read_text())] == []


@pytest.mark.parametrize(
    "source",
    [
        "began_s = time.monotonic()",
        "field(default_factory=time.perf_counter)",
        "from time import monotonic",
        "import time as other",
        "datetime.now()",
        "asyncio.get_running_loop().time()",
        "from kvpoll.runtime.system.clock import now_s",
    ],
)
def test_another_way_to_read_the_time_is_found(source):
    assert other_readings(source) == [1]


def test_without_a_test_clock_both_readings_are_the_monotonic_clock_itself():
    """A wrapper would add Python calls to every request, and transports report ``heard_s`` in this
    time.
    """
    assert clock.now_s is clock.wall_s is time.monotonic
