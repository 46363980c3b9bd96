"""The unit tests that the survivors of simulation and exploration are tried against. One check is
one test function.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from pathlib import Path

import pytest
from _pytest.runner import runtestprotocol
from tools.mutation.trials import Check

TESTS = Path(__file__).parents[2]

IN_VIRTUAL_TIME = (
    "unit/statemachine/test_*.py",
    "unit/spec/test_*.py",
    "unit/sim/explorer/test_explorer_frozen.py",
    "unit/sim/inputs/test_scenario.py",
    "unit/sim/schedulers/test_*.py",
    "unit/sim/simulator/test_sim_[bcdfnt]*.py",  # test_sim_run.py compares traces
    "unit/sim/simulator/test_sim_router.py",
    "verification/test_capacity.py",
    "verification/test_cluster_stateful.py",
    "verification/test_decode_pipeline.py",
    "verification/test_fence.py",
    "verification/test_fleet.py",
    "verification/test_long_faults.py",
    "verification/test_quick_restart.py",
    "verification/test_switches.py",
    "verification/test_stalls.py",
    "verification/test_tombstone_outlasts_wait.py",
    "verification/test_waiting_decode.py",
)
IN_REAL_TIME = (
    "unit/engines/test_engine_options.py",
    "unit/engines/test_readiness.py",
    "unit/runtime/endpoint/test_*.py",
    "unit/runtime/bootstrap/test_bootstrap_s*.py",
    "unit/runtime/test_control_*.py",
    "unit/runtime/test_host.py",
    "unit/runtime/test_whose_fault.py",
    "unit/runtime/test_writes.py",
    "unit/runtime/transports/test_long_prompts.py",
    "unit/runtime/transports/test_packing.py",
    "unit/runtime/transports/test_path_checks.py",
    "unit/runtime/transports/test_reads.py",
    "verification/test_cache_groups_simulated.py",
)
"""These can fail because the machine is busy, so their catches are counted separately."""

LEFT_OUT = {
    "unit/commands/test_cli.py": "compares the output of whole runs",
    "unit/commands/test_advice.py": "tests imports",
    "unit/proof/test_*.py": "tests the proof, which has mutants of its own",
    "unit/repository/test_*.py": "reads source text and documents",
    "unit/runtime/test_old_c_library.py": "tests imports",
    "unit/runtime/transports/test_transport_tcp.py": "takes only a constant from it",
    "unit/sim/campaigns/test_shrink.py": "compares minimized scenarios",
    "unit/sim/inputs/test_order.py": "tests the text of orders",
    "unit/tools/test_*.py": "tests the tools",
    "verification/test_explore_clock.py": "compares state counts",
    "verification/test_explore_depth_first.py": "compares state counts",
    "verification/test_page_lifetime.py": "applies mutants of its own",
    "verification/test_*_guards.py": "applies mutants of its own",
}
"""The other files in unit/ and verification/ that name the package, and why they are not used."""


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
