"""Tests of ``kvpoll.fuzzing``, most of them on toy engines.

This folder is no package. The fuzzer measures the coverage of an engine's whole package, and the
toy engines stand for a user's single file.
"""

import contextlib

import pytest


@pytest.fixture(scope="module")
def fuzzer():
    """The fuzzer in a small process. It ends with the module, because other tests expect to find no
    child process.
    """
    # Most tests of this folder do not need the fuzzer, and some run in environments that cannot
    # import it.
    from small_process import Fuzzer

    with contextlib.closing(Fuzzer()) as started:
        yield started
