"""Turns the options of a subcommand into the `Plan` of a run."""

from __future__ import annotations

import argparse
from dataclasses import fields

from kvpoll.sim.campaigns.plan import Plan, Prepared
from kvpoll.sim.outcomes.offered import not_offered


def plan_of(arguments: argparse.Namespace) -> Plan:
    """Return the plan that the options describe. They are named like its fields."""
    names = [field.name for field in fields(Plan) if field.name in arguments]
    return Plan(**{name: getattr(arguments, name) for name in names})


def doubts(prepared: Prepared) -> list[str]:
    """Return the warnings to print before a run: half of a known bug, timeouts that do not fit
    each other, a setting that the engine lacks, or a doubtful time unit.
    """
    warnings = prepared.decision_warnings() + prepared.protocol.limit_warnings(prepared.profile)
    warnings += not_offered(prepared.protocol, prepared.profile).values()
    workload = prepared.played
    if workload is not None and workload.is_unit_doubtful:
        warnings.append(f"{workload.path}: {workload.unit_note}")
    return warnings
