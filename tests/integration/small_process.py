"""Runs a long search of the fuzzer outside the test's process.

A search forks for each case. The test's process has imported torch and every test, which makes each fork slower.
"""

from kvpoll import testing
from kvpoll.staging.harness.worker import Worker

LIMIT_S = 600.0


def fuzz_in_small_process(driver, **options):
    """Return the report of ``kvpoll.testing.fuzz``. The driver and the options are pickled."""
    worker = Worker("search", limit_s=LIMIT_S)
    worker.start(_search, driver, options)
    try:
        return worker.receive("its cases")
    finally:
        worker.kill()


def _search(report, driver, options):
    report(testing.fuzz(driver, **options))
