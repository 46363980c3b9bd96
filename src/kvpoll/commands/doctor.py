"""``kvpoll doctor``: tests this machine's transports, or with --peer the path to a prefill.

With --hosts it continues in ``doctor_hosts``, and with --pair in ``doctor_pair``.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from kvpoll.commands import doctor_hosts, doctor_pair
from kvpoll.commands.doctor_hosts import read_options, read_secret, show_leads
from kvpoll.commands.options import Parser, lasting
from kvpoll.commands.screen import Screen
from kvpoll.commands.status import exit_status
from kvpoll.harness.peer_check import PeerCheck
from kvpoll.harness.transport_check import try_one
from kvpoll.runtime.system.addresses import parse_address
from kvpoll.runtime.transports import installed_names
from kvpoll.runtime.transports.agents import setup_checks
from kvpoll.spec.conclusion import Conclusion
from kvpoll.spec.source import BadInput, nearest

DEFAULTS: Final = ("shm", "tcp")
"""Transports that need nothing but kvpoll; without them nothing runs."""


LIMIT_S: Final = 60.0

PEER_FLAGS: Final = ("secret-file", "host", "advertise", "options")


def add(parser: Parser) -> None:
    """Declare the options of ``kvpoll doctor``."""
    parser.exit_status = (
        "Exit status: 1 if a named transport fails (without names, shm or tcp), "
        "or a step of --peer, --hosts or --pair; 4 if such a step is skipped or unproven."
    )
    parser.add_argument(
        "names",
        nargs="*",
        metavar="NAME",
        help="transports to test (default: all; with --hosts, the server's)",
    )
    parser.add_argument(
        "--limit-s",
        metavar="S",
        type=lasting,
        default=LIMIT_S,
        help=(
            "timeout for each transport, with --hosts for each wait, or with --pair for the whole "
            "check, in seconds (default: 60)"
        ),
    )
    parser.add_argument(
        "--peer",
        metavar="HOST:PORT",
        help=(
            "from a decode host, check the prefill engine with this bootstrap server: network, "
            "secret, versions, data"
        ),
    )
    parser.add_argument(
        "--secret-file",
        metavar="FILE",
        type=Path,
        help="with --peer or --hosts: the cluster's secret",
    )
    parser.add_argument(
        "--host",
        metavar="ADDRESS",
        help=(
            "with --peer or --hosts: listen here (default: on the route to the peer; "
            "the server's option)"
        ),
    )
    parser.add_argument(
        "--advertise",
        metavar="ADDRESS",
        help="with --peer or --hosts: the address by which the other reaches this host",
    )
    parser.add_argument(
        "--options", metavar="JSON", help="with --peer or --hosts: the transport's options"
    )
    doctor_hosts.add(parser)
    doctor_pair.add(parser)


def act(arguments: argparse.Namespace, screen: Screen) -> int:
    """Run the checks, print the results, and return the exit status."""
    if arguments.pair:
        others = _given(arguments, ("peer", "hosts", *PEER_FLAGS, *doctor_hosts.FLAGS))
        if unused := [*arguments.names, *others]:
            raise BadInput(f"--pair uses only the servers' HTTP APIs; leave out {unused[0]}")
        return doctor_pair.act(arguments, screen)
    if unused := _given(arguments, doctor_pair.FLAGS):
        raise BadInput(f"{unused[0]} needs --pair PREFILL_URL DECODE_URL")
    if arguments.hosts:
        return doctor_hosts.act(arguments, screen)
    flags = doctor_hosts.FLAGS
    if _given(arguments, flags):
        raise BadInput(f"--{', --'.join(flags)} need --hosts PREFILL DECODE")
    if arguments.peer is not None:
        return _check_peer(arguments, screen)
    if _given(arguments, PEER_FLAGS):
        raise BadInput("--secret-file, --host, --advertise and --options need --peer HOST:PORT")
    return _check_transports(arguments, screen)


def _given(arguments: argparse.Namespace, flags: Sequence[str]) -> list[str]:
    values = vars(arguments)
    return [f"--{flag}" for flag in flags if values[flag.replace("-", "_")] is not None]


def _check_transports(arguments: argparse.Namespace, screen: Screen) -> int:
    installed = installed_names()
    for name in arguments.names:
        if name not in installed:
            raise BadInput(f"unknown transport {name!r}{nearest(name, installed)}")
    findings = []
    with screen.status("trying the transports") as show_status:
        for name in arguments.names or installed:
            show_status(f"trying {name}")
            findings.append(try_one(name, arguments.limit_s))
    required = arguments.names or DEFAULTS
    failed = [name for name, usable, _ in findings if name in required and not usable]
    conclusion = Conclusion(is_broken=bool(failed))
    leads = setup_checks.observed()
    if arguments.json:
        screen.json(
            {
                "healthy": bool(conclusion),
                **conclusion.as_json(),
                "findings": [finding._asdict() for finding in findings],
                "leads": leads,
            }
        )
    else:
        rows = [[name, "yes" if usable else "no", note or "-"] for name, usable, note in findings]
        screen.table(("transport", "usable", "note"), rows)
        screen.say()
        show_leads("this host", leads, screen)
        which = "named" if arguments.names else "default"
        screen.conclude(", ".join(failed), f"the {which} transports work")
        screen.say(" ".join(["kvpoll", "doctor", *arguments.names]))
    return exit_status(conclusion, screen)


def _check_peer(arguments: argparse.Namespace, screen: Screen) -> int:
    if arguments.names:
        raise BadInput(
            "--peer tests the transport that the prefill engine uses; "
            "leave out the transport's name"
        )
    check = PeerCheck(
        parse_address(arguments.peer),
        read_secret(arguments.secret_file),
        arguments.host,
        arguments.advertise,
        read_options(arguments.options),
    )
    steps = []
    with screen.status(f"checking {check.server}") as show_status:
        for step in check.steps():
            steps.append(step)
            show_status(f"{step.step}: {step.result}")
    failed = steps[-1].step if steps[-1].result == "failed" else None
    skipped = [f"{name} was skipped: {note}" for name, result, note in steps if result == "skipped"]
    conclusion = Conclusion(is_broken=failed is not None, undecided=skipped)
    if arguments.json:
        screen.json(
            {
                "healthy": bool(conclusion),
                **conclusion.as_json(),
                "failed": failed,
                "steps": [step._asdict() for step in steps],
            }
        )
    else:
        screen.table(("step", "result", "note"), [list(step) for step in steps])
        screen.say()
        if failed or conclusion:
            screen.conclude(failed or "", "no step failed")
    return exit_status(conclusion, screen)
