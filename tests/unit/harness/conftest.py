"""Settings for the tests of the staging harness."""

import multiprocessing

import pytest

from kvpoll.harness.cluster.child import PRELOAD


@pytest.fixture(autouse=True)
def preloaded_fork_server():
    """A process has one fork server. If a ``Server`` starts it empty, each later ``Child`` imports
    kvpoll by itself.
    """
    multiprocessing.set_forkserver_preload(PRELOAD)
