"""Settings that every test needs on every machine: no screen, no stopwatch, the same examples each
run.
"""

import gc
import os
import signal
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

TESTS = Path(__file__).parent


def importable_names() -> set[str]:
    """Return the top-level names under which tests import the packages and modules beside them."""
    names = {path.parent.name for path in TESTS.glob("*/__init__.py")}
    for folder in {path.parent for path in TESTS.rglob("test_*.py")}:
        if not (folder / "__init__.py").exists():
            names |= {path.stem for path in folder.glob("*.py")}
    return names - {"conftest"}


# pytest shows what differed only in test files, unless it is told of the modules that they use.
pytest.register_assert_rewrite(*importable_names())

os.environ.setdefault("MPLBACKEND", "Agg")
# its threads spin whenever a process imports numpy
os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
gc.set_threshold(100_000)  # imports and simulations make many objects and few cycles

# A shell that starts the tests in the background has them ignore Ctrl-C, and what they start
# inherits that.
signal.signal(signal.SIGINT, signal.default_int_handler)

# Hypothesis has two stopwatches, and a shared machine makes them fail at random. Derandomised,
# because a red run must be repeatable by whoever reads it; `--hypothesis-profile=search` looks for
# new examples.
PATIENT = {"deadline": None, "suppress_health_check": [HealthCheck.too_slow]}
settings.register_profile("repeatable", derandomize=True, **PATIENT)
settings.register_profile("search", derandomize=False, **PATIENT)
settings.load_profile("repeatable")


def pytest_collection_finish() -> None:
    """What is imported stays. Each full collection would look through all of torch again, while no
    other thread runs.
    """
    gc.collect()
    gc.freeze()
