"""Fixtures that several files of integration tests use."""

import contextlib

import pytest


@pytest.fixture(scope="module")
def fuzzer():
    """The fuzzer in a small process. It ends with the module, because other tests expect to find no
    child process.
    """
    # Most tests of this folder do not need the fuzzer, and some run in environments that cannot
    # import it.
    from unit.fuzzing.small_process import Fuzzer

    with contextlib.closing(Fuzzer()) as started:
        yield started
