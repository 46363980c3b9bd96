"""``kvpoll doctor``: which transports work on this machine, and what is missing for the others."""

from __future__ import annotations

import argparse
from typing import Final

from kvpoll.commands.options import lasting
from kvpoll.commands.screen import HOLDS, VIOLATED, Screen
from kvpoll.moved import forward
from kvpoll.runtime.transports import NAMES
from kvpoll.spec.source import BadInput, nearest
from kvpoll.staging.transport_check import try_one

DEFAULTS: Final = ("shm", "tcp")
"""Transports that need nothing but kvpoll; without them nothing runs."""


LIMIT_S: Final = 60.0


def add(parser: argparse.ArgumentParser) -> None:
    """Its options."""
    parser.epilog = "Exit status: 0 if the default transports (shm, tcp) work, 1 otherwise."
    parser.add_argument("names", nargs="*", metavar="NAME", help="transports to test (default: all)")
    parser.add_argument(
        "--limit-s",
        metavar="S",
        type=lasting,
        default=LIMIT_S,
        help="timeout for each transport, in seconds (default: 60)",
    )


def act(arguments: argparse.Namespace, screen: Screen) -> int:
    """Try, show, judge."""
    for name in arguments.names:
        if name not in NAMES:
            raise BadInput(f"unknown transport {name!r}{nearest(name, NAMES)}")
    findings = []
    with screen.status("trying the transports") as tell:
        for name in arguments.names or NAMES:
            tell(f"trying {name}")
            findings.append(try_one(name, arguments.limit_s))
    works = all(finding.usable for finding in findings if finding.name in DEFAULTS)
    if arguments.json:
        screen.json({"healthy": works, "findings": [finding._asdict() for finding in findings]})
    else:
        rows = [[name, "yes" if usable else "no", note or "-"] for name, usable, note in findings]
        screen.table(("transport", "usable", "note"), rows)
        screen.say()
        told = ("the default transports work", "green") if works else ("a default transport does not work", "red")
        screen.say(*told)
        screen.say(" ".join(["kvpoll", "doctor", *arguments.names]))
    return HOLDS if works else VIOLATED


__getattr__ = forward(__name__)
