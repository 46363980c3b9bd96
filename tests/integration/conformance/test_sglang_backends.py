"""A sample of the backend conformance suite agrees with reports/results/backends.md.

`make backends` runs all of it.
"""

import pytest
from support import processes
from tools import sglang_backends
from tools.sglang_backends import PUBLISHED, PYTEST, RESULTS, page

SAMPLE = "one_request or (Mooncake and abort_after_success) or (Kvpoll and abort and Transferring) or recorded_trace"


@pytest.mark.engines
def test_a_sample_of_the_checks_passes_and_fails_as_published():
    """In one process of its own, because importing SGLang takes longer than the checks."""
    command = processes.python("-m", "pytest", sglang_backends.__file__, *PYTEST, "-k", SAMPLE)
    done = processes.run(command, limit_s=1200)
    assert "6 passed" in done.stdout, done.stdout + done.stderr
    assert "2 xfailed" in done.stdout, done.stdout + done.stderr


def test_the_page_shows_the_recorded_results():
    assert RESULTS.with_suffix(".md").read_text() == page(PUBLISHED)
