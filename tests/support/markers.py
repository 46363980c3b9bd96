"""Selects the tests and cases that CI, ``make test`` or ``make delays`` runs."""

import os

import pytest

# The virtual clock moves on when every thread sleeps. A thread that is late on a busy machine stays
# runnable, but one that `make delays` holds up sleeps, so it seems to have finished its work.
on_virtual_clock = pytest.mark.skipif(
    "delays.so" in os.environ.get("LD_PRELOAD", ""),
    reason="the virtual clock cannot tell an injected delay from an idle thread",
)


def in_ci(cases, *chosen):
    """The cases as pytest's parameters. All but the chosen ones are marked ``long``."""
    return _marked_except(cases, chosen, pytest.mark.long)


def quick(cases, *chosen):
    """The cases as pytest's parameters. All but the chosen ones are marked ``slow``."""
    return _marked_except(cases, chosen, pytest.mark.slow)


def _marked_except(cases, chosen, mark):
    cases = list(cases)
    unknown = [case for case in chosen if case not in cases]
    if unknown:
        raise ValueError(f"{unknown} is selected, but is not among the cases {cases}")
    parameters = []
    for case in cases:
        values = case if isinstance(case, tuple) else [case]
        marks = [] if case in chosen else mark
        parameters.append(pytest.param(*values, marks=marks))
    return parameters
