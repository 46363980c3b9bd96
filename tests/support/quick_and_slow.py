"""Splits an expensive Hypothesis test into a quick case and a slow one."""

import pytest
from hypothesis import given, settings


def given_quick_and_slow(*strategies, examples):
    """Work like ``given``. The slow case draws all the examples, and the quick case a fifth."""

    def decorate(check):
        @pytest.mark.parametrize(
            "count", [examples // 5, pytest.param(examples, marks=pytest.mark.slow)]
        )
        def test(count):
            settings(max_examples=count, database=None)(given(*strategies)(check))()

        return test

    return decorate
