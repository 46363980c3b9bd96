"""``kvpoll doctor``: which transports work on this machine, or whether a prefill engine can serve it."""

from __future__ import annotations

import argparse
import json
from pathlib import Path
from typing import Any, Final

from kvpoll.commands.options import lasting
from kvpoll.commands.screen import HOLDS, VIOLATED, Screen
from kvpoll.moved import forward
from kvpoll.runtime.addresses import parse_address
from kvpoll.runtime.transports import NAMES
from kvpoll.spec.source import BadInput, nearest
from kvpoll.staging.peer_check import PeerCheck
from kvpoll.staging.transport_check import try_one

DEFAULTS: Final = ("shm", "tcp")
"""Transports that need nothing but kvpoll; without them nothing runs."""


LIMIT_S: Final = 60.0


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the options of ``kvpoll doctor``."""
    parser.epilog = "Exit status: 0 if the default transports (shm, tcp) work, or no step of --peer fails; 1 otherwise."
    parser.add_argument("names", nargs="*", metavar="NAME", help="transports to test (default: all)")
    parser.add_argument(
        "--limit-s",
        metavar="S",
        type=lasting,
        default=LIMIT_S,
        help="timeout for each transport, in seconds (default: 60)",
    )
    parser.add_argument(
        "--peer",
        metavar="HOST:PORT",
        help="from a decode host, check the prefill engine with this bootstrap server: network, secret, versions, data",
    )
    parser.add_argument("--secret-file", metavar="FILE", type=Path, help="with --peer: the cluster's secret")
    parser.add_argument("--host", metavar="ADDRESS", help="with --peer: listen here (default: on the route to it)")
    parser.add_argument("--advertise", metavar="ADDRESS", help="with --peer: the address by which it reaches this host")
    parser.add_argument("--options", metavar="JSON", help="with --peer: the transport's options")


def act(arguments: argparse.Namespace, screen: Screen) -> int:
    """Run the checks, print the results, and return the exit status."""
    if arguments.peer is not None:
        return _check_peer(arguments, screen)
    if any((arguments.secret_file, arguments.host, arguments.advertise, arguments.options)):
        raise BadInput("--secret-file, --host, --advertise and --options need --peer HOST:PORT")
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


def _check_peer(arguments: argparse.Namespace, screen: Screen) -> int:
    if arguments.names:
        raise BadInput("--peer tests the transport that the prefill engine uses; leave out the transport's name")
    check = PeerCheck(
        parse_address(arguments.peer),
        _secret(arguments.secret_file),
        arguments.host,
        arguments.advertise,
        _options(arguments.options),
    )
    steps = []
    with screen.status(f"checking {check.server}") as tell:
        for step in check.steps():
            steps.append(step)
            tell(f"{step.step}: {step.result}")
    failed = steps[-1].step if steps[-1].result == "failed" else None
    if arguments.json:
        screen.json({"healthy": failed is None, "failed": failed, "steps": [step._asdict() for step in steps]})
    else:
        screen.table(("step", "result", "note"), [list(step) for step in steps])
        screen.say()
        screen.say(*(("no step failed", "green") if failed is None else (f"failed: {failed}", "red")))
    return HOLDS if failed is None else VIOLATED


def _secret(path: Path | None) -> bytes | None:
    """Read the cluster's secret from a file, as the engines' option ``secret_file`` does. Raises BadInput."""
    try:
        secret = None if path is None else path.read_bytes().strip()
    except OSError as error:
        raise BadInput(f"{path}: cannot be read: {error.strerror}; check the path") from None
    if secret == b"":
        raise BadInput(f"{path}: is empty; give the file with the cluster's secret")
    return secret


def _options(text: str | None) -> dict[str, Any]:
    try:
        options = json.loads(text or "{}")
    except ValueError:
        options = None
    if not isinstance(options, dict):
        raise BadInput(f'--options {text}: is not a JSON object; write it like {{"allow_all_interfaces": true}}')
    return options


__getattr__ = forward(__name__)
