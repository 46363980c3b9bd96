"""A user's invariant cannot pass by returning something that only looks true."""

import subprocess
import sys

import numpy
import pytest

from kvpoll import sim
from kvpoll.sim.campaigns.plan import Plan, prepare
from kvpoll.spec.invariants import Monitor
from kvpoll.spec.invariants.monitor import TimedMonitor
from kvpoll.spec.trace import Resulted
from kvpoll.testing import invariant


def holds(result):
    """Return the verdict on a result, which must be the same in a function and in a monitor."""

    @invariant("It returns the result.")
    def check(event: Resulted):
        return result

    @invariant("Its handler returns the result.")
    class Handler(Monitor):
        def on_resulted(self, event):
            return result

    broken = set(sim.run("happy", invariants=[check, Handler]).outcome.violations)
    assert broken in (set(), {"check", "Handler"})
    return not broken


@pytest.mark.parametrize("library", ["numpy", pytest.param("torch", marks=pytest.mark.slow)])
def test_a_false_boolean_of_a_library_fails(library):
    times = pytest.importorskip(library).asarray([1.0, 3.0])
    assert holds(times[0] < 2)
    assert holds(times < 4)
    assert not holds(times[1] < 2)
    assert not holds(times < 2)


def test_a_number_counts_by_its_truth_and_a_text_is_refused():
    assert all(map(holds, (None, True, 1, 0.5)))
    assert not any(map(holds, (False, 0, numpy.float64(0))))
    with pytest.raises(TypeError, match="returned 'too slow'; return True, False or None"):
        holds("too slow")


class Asserts(Monitor):
    def on_resulted(self, event):
        assert not event.ok, "it succeeded"


class Static(Monitor):
    @staticmethod
    def on_resulted(event):
        return False


class AtTheEnd(Monitor):
    def on_resulted(self, event):
        pass

    def finish(self, t):
        return False


class Lapses(TimedMonitor):
    def on_resulted(self, event):
        self.expect(event.t + 1, None)

    def lapse(self, deadline, expected):
        assert expected


@pytest.mark.parametrize("monitor", [Asserts, Static, AtTheEnd, Lapses])
def test_every_method_of_a_monitor_can_report_a_violation(monitor):
    result = sim.run("happy", invariants=[invariant("Never.")(monitor)])
    assert set(result.outcome.violations) == {monitor.__name__}


HEAD = """from kvpoll.spec.trace import Resulted
from kvpoll.testing import invariant

@invariant("Never.")
def never(event: Resulted):
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("body", "status", "text"),
    [
        ("assert False", 1, "never"),
        ("assert event.ok", 0, "holds"),
        ("import limits; limits.check()", 2, "limits.py:2: Python's -O removes this assert"),
    ],
)
def test_python_without_asserts_gives_the_same_verdict_or_none(tmp_path, body, status, text):
    (tmp_path / "limits.py").write_text("def check():\n    assert False\n")
    (tmp_path / "never.py").write_text(f"{HEAD}    {body}\n")
    command = [sys.executable, "-O", "-m", "kvpoll", "run", "happy", "--check", "never.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == status
    assert text in done.stdout + done.stderr


@pytest.mark.parametrize(
    "changed", ["never.py", "late_limits.py", "deep_limits/__init__.py", "deep_limits/more.py"]
)
def test_stored_results_are_of_all_the_code_that_an_invariant_imports(tmp_path, changed):
    (tmp_path / "deep_limits").mkdir()
    files = {
        "never.py": f"{HEAD}    import late_limits\n",
        "late_limits.py": "import deep_limits\n",
        "deep_limits/__init__.py": "from . import more\n",
        "deep_limits/more.py": "",
        "unrelated.py": "",
    }

    def identity_after(edits):
        for name, text in (files | edits).items():
            (tmp_path / name).write_text(text)
        return prepare(Plan("happy", checks=[str(tmp_path / "never.py")])).identity

    before = identity_after({})
    assert identity_after({"unrelated.py": "LIMIT = 1\n"}) == before
    assert identity_after({changed: f"{files[changed]}LIMIT = 1\n"}) != before


def test_stored_results_are_of_the_workload_file_that_a_scenario_names(tmp_path):
    path = tmp_path / "load.csv"
    text = f'title = "t"\nworkload = {{ kind = "file", path = "{path}", time_unit = "s" }}\n'
    identities = []
    for tokens in (100, 200):
        path.write_text(f"timestamp,input_length,output_length\n1,{tokens},2\n2,100,2\n")
        identities.append(prepare(Plan("mine.toml"), text=text).identity)
    assert identities[0] != identities[1]


async def coroutine(event: Resulted):
    assert event.ok


def generator(event: Resulted):
    yield event.ok


class AsyncMonitor(Monitor):
    async def on_resulted(self, event):
        assert event.ok


@pytest.mark.parametrize("check", [coroutine, generator, AsyncMonitor])
def test_a_check_that_cannot_run_is_refused(check):
    with pytest.raises(TypeError, match="would never run; write a plain function"):
        invariant("Every request succeeds.")(check)


def test_so_is_one_that_a_decorator_hides():
    with pytest.raises(TypeError, match="returned a generator"):
        holds(generator(None))
