"""Turns the options of ``--real`` and ``kvpoll up`` into a run on real processes."""

from __future__ import annotations

import argparse

from kvpoll.harness.real_run import Staging, real_run
from kvpoll.sim.campaigns.plan import Prepared


def staged(prepared: Prepared, arguments: argparse.Namespace) -> Staging:
    """The run that the options ask for. Raises BadInput, before anything starts, if real processes
    cannot run it.
    """
    return real_run(prepared, arguments.seed, arguments.speed, arguments.transport)
