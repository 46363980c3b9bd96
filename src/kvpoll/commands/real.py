"""Turns the options of ``--real`` and ``kvpoll up`` into a run on real processes."""

from __future__ import annotations

import argparse

from kvpoll.harness.real_run import RealRun, real_run
from kvpoll.sim.campaigns.plan import Prepared


def real_run_of(prepared: Prepared, arguments: argparse.Namespace) -> RealRun:
    """Prepare the run that the options ask for. Raises BadInput if real processes cannot run it."""
    return real_run(prepared, arguments.seed, arguments.speed, arguments.transport)
