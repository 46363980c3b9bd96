"""The unit tests that the survivors of simulation and exploration are tried against. One check is
one test function.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from pathlib import Path

import pytest
from _pytest.runner import runtestprotocol
from mutation.trials import Check

TESTS = Path(__file__).parents[1]

IN_VIRTUAL_TIME = (
    "cover/statemachine/test_*.py",
    "cover/spec/test_*.py",
    "cover/sim/explorer/test_explorer_frozen.py",
    "cover/sim/inputs/test_scenario.py",
    "cover/sim/schedulers/test_*.py",
    "cover/sim/simulator/test_sim_[bcdfnt]*.py",  # test_sim_run.py compares traces
    "cover/sim/simulator/test_sim_router.py",
    "quality/test_capacity.py",
    "quality/test_cluster_stateful.py",
    "quality/test_decode_pipeline.py",
    "quality/test_fence.py",
    "quality/test_fleet.py",
    "quality/test_stalls.py",
)
IN_REAL_TIME = (
    "cover/adapters/test_engine_options.py",
    "cover/adapters/test_readiness.py",
    "cover/runtime/endpoint/test_*.py",
    "cover/runtime/bootstrap/test_bootstrap_s*.py",
    "cover/runtime/test_control_*.py",
    "cover/runtime/test_host.py",
    "cover/runtime/test_whose_fault.py",
    "cover/runtime/test_writes.py",
    "cover/runtime/transports/test_long_prompts.py",
    "cover/runtime/transports/test_path_proofs.py",
    "cover/runtime/transports/test_reads.py",
    "quality/test_cache_groups_simulated.py",
)
"""These can fail because the machine is busy, so their catches are counted separately."""

LEFT_OUT = {
    "cover/cli/test_cli.py": "compares the output of whole runs",
    "cover/proof/test_*.py": "tests the proof, which has mutants of its own",
    "cover/repository/test_*.py": "reads source text and documents",
    "cover/runtime/test_old_c_library.py": "tests imports",
    "cover/sim/campaigns/test_shrink.py": "compares minimized scenarios",
    "quality/test_explore_proof.py": "compares state counts",
    "quality/test_page_lifetime.py": "applies mutants of its own",
    "quality/test_*_guards.py": "applies mutants of its own",
}
"""The other files in cover/ and quality/ that name the package, and why they are not used."""


def files(patterns: Iterable[str]) -> list[Path]:
    """The test files that match."""
    return [path for pattern in patterns for path in sorted(TESTS.glob(pattern))]


def _run(cases: list[pytest.Item]) -> str:
    for case, following in zip(cases, [*cases[1:], None], strict=True):
        if any(report.failed for report in runtestprotocol(case, log=False, nextitem=following)):
            return "failed"
    return ""


def with_checks(patterns: Iterable[str], use: Callable[[Mapping[str, Check]], None]) -> None:
    """Collect the tests, and call ``use`` with them while pytest's session is open."""

    class Plugin:
        @staticmethod
        def pytest_runtestloop(session: pytest.Session) -> bool:
            functions: dict[str, list[pytest.Item]] = {}
            for case in session.items:
                functions.setdefault(case.nodeid.partition("[")[0].rpartition("/")[2], []).append(
                    case
                )
            session.config._tmp_path_factory.getbasetemp()  # one folder for all processes
            use({name: partial(_run, cases) for name, cases in functions.items()})
            return True

    if status := pytest.main(
        [
            "-qs",
            "--disable-warnings",
            "--tb=line",
            "-m",
            "not slow and not engines",
            *map(str, files(patterns)),
        ],
        [Plugin],
    ):
        raise SystemExit(status)
