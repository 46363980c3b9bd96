"""Selects the cases of a parametrized test that CI runs."""

import pytest


def in_ci(cases, *chosen):
    """The cases as pytest's parameters. All but the chosen ones are marked ``long``."""
    cases = list(cases)
    if unknown := [each for each in chosen if each not in cases]:
        raise ValueError(f"CI selects {unknown}, which is not among the cases {cases}")
    return [
        pytest.param(*each if isinstance(each, tuple) else [each], marks=[] if each in chosen else pytest.mark.long)
        for each in cases
    ]
