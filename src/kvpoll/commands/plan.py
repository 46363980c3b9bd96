"""Turns the options of a subcommand into the `Plan` of a run."""

from __future__ import annotations

import argparse
from dataclasses import fields

from kvpoll.moved import forward
from kvpoll.sim.campaigns.plan import Plan


def plan_of(arguments: argparse.Namespace) -> Plan:
    """The plan that the options describe; they are named like its fields."""
    return Plan(**{field.name: vars(arguments)[field.name] for field in fields(Plan) if field.name in arguments})


__getattr__ = forward(__name__)
