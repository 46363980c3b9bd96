"""Turns the options of a subcommand into the `Plan` of a run."""

from __future__ import annotations

import argparse
from dataclasses import fields

from kvpoll.moved import forward
from kvpoll.sim.campaigns.plan import Plan, Prepared


def plan_of(arguments: argparse.Namespace) -> Plan:
    """The plan that the options describe; they are named like its fields."""
    return Plan(
        **{
            field.name: vars(arguments)[field.name]
            for field in fields(Plan)
            if field.name in arguments
        }
    )


def doubts(prepared: Prepared) -> list[str]:
    """Return the warnings to print before a run: half of a known bug, or a doubtful unit
    of time.
    """
    found = prepared.decision_warnings()
    played = prepared.played
    if played is not None and played.is_unit_doubtful:
        found.append(f"{played.path}: {played.unit_note}")
    return found


__getattr__ = forward(__name__)
