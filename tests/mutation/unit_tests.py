"""The unit tests that the survivors of simulation and exploration are tried against. One check is one test function."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path

import pytest
from _pytest.runner import runtestprotocol
from mutation.trials import Check

FILES = (
    "cover/statemachine/test_*.py",
    "cover/spec/test_*.py",
    "cover/sim/schedulers/test_*.py",
    "cover/sim/simulator/test_sim_[bcdfnt]*.py",  # test_sim_run.py compares traces
    "cover/runtime/endpoint/test_*.py",
    "cover/runtime/bootstrap/test_bootstrap_s*.py",
    "cover/runtime/test_control_heartbeat.py",
    "cover/runtime/test_host.py",
    "cover/runtime/test_whose_fault.py",
    "cover/runtime/transports/test_long_prompts.py",
    "cover/runtime/test_writes.py",
    "cover/runtime/transports/test_path_proofs.py",
    "cover/runtime/transports/test_reads.py",
    "quality/test_cache_groups_simulated.py",
    "quality/test_fence.py",
    "quality/test_stalls.py",
)


def _run(cases: list[pytest.Item]) -> str:
    for case, following in zip(cases, [*cases[1:], None], strict=True):
        if any(report.failed for report in runtestprotocol(case, log=False, nextitem=following)):
            return "failed"
    return ""


def with_checks(use: Callable[[Mapping[str, Check]], None]) -> None:
    """Collect the tests, and call ``use`` with them while pytest's session is open."""

    class Plugin:
        @staticmethod
        def pytest_runtestloop(session: pytest.Session) -> bool:
            functions: dict[str, list[pytest.Item]] = {}
            for case in session.items:
                functions.setdefault(case.nodeid.partition("[")[0].rpartition("/")[2], []).append(case)
            session.config._tmp_path_factory.getbasetemp()  # one folder for all processes
            use({name: partial(_run, cases) for name, cases in functions.items()})
            return True

    files = [str(path) for pattern in FILES for path in sorted(Path(__file__).parents[1].glob(pattern))]
    if status := pytest.main(
        ["-qs", "--disable-warnings", "--tb=line", "-m", "not slow and not engines", *files], [Plugin]
    ):
        raise SystemExit(status)
