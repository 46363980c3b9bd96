"""Selects the cases of a parametrized test that CI, or ``make test``, runs."""

import pytest


def in_ci(cases, *chosen):
    """The cases as pytest's parameters. All but the chosen ones are marked ``long``."""
    return _marked_except(cases, chosen, pytest.mark.long)


def quick(cases, *chosen):
    """The cases as pytest's parameters. All but the chosen ones are marked ``slow``."""
    return _marked_except(cases, chosen, pytest.mark.slow)


def _marked_except(cases, chosen, mark):
    cases = list(cases)
    if unknown := [each for each in chosen if each not in cases]:
        raise ValueError(f"{unknown} is selected, but is not among the cases {cases}")
    return [
        pytest.param(
            *each if isinstance(each, tuple) else [each], marks=[] if each in chosen else mark
        )
        for each in cases
    ]
