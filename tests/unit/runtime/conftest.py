"""Fixtures that the tests of the runtime share."""

import gc

import pytest


@pytest.fixture
def small_heap():
    """Hide what earlier tests have left alive from the garbage collector, so that ``gc.collect`` is
    cheap.
    """
    gc.collect()
    gc.freeze()
