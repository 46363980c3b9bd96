"""``kvpoll diagram``: prints the state machine of a role in Mermaid."""

from __future__ import annotations

import argparse

from kvpoll.commands.options import (
    add_defects,
    add_profile,
)
from kvpoll.commands.screen import HOLDS, Screen
from kvpoll.sim.campaigns.plan import chosen_profile
from kvpoll.spec.protocol import REFERENCE, load
from kvpoll.spec.source import BadInput, nearest


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the options of ``kvpoll diagram``."""
    parser.add_argument(
        "roles", nargs="*", metavar="ROLE", help="sender, receiver, ... (default: all)"
    )
    add_profile(parser, REFERENCE, "profile whose rows are drawn (default: reference)")
    add_defects(parser)


def act(arguments: argparse.Namespace, screen: Screen) -> int:
    """Print the diagram of each role."""
    from kvpoll.reports.diagrams import mermaid

    profile = chosen_profile(load(), arguments.profile, arguments.defects)
    for name in arguments.roles:
        if name not in profile.roles:
            raise BadInput(f"unknown role {name!r}{nearest(name, profile.roles)}")
    drawn = {name: mermaid(profile.roles[name]) for name in arguments.roles or profile.roles}
    if arguments.json:
        screen.json(drawn)
        return HOLDS
    for name, text in drawn.items():
        screen.say(f"%% kvpoll diagram {name} --profile {profile.name}\n{text}".rstrip())
    return HOLDS
