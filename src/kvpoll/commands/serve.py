"""``kvpoll serve``: runs a standalone bootstrap server until SIGINT or SIGTERM."""

from __future__ import annotations

import argparse
import signal
from pathlib import Path

from kvpoll.commands.options import add_profile, counted, whole
from kvpoll.commands.screen import HOLDS, Screen
from kvpoll.runtime.bootstrap.server import PORT, BootstrapServer, Limits
from kvpoll.spec import file_limits
from kvpoll.spec.protocol import load
from kvpoll.spec.source import BadInput

LIMITS = {
    "ranks": "most ranks of the engine",
    "dp_entries": "most rooms whose DP rank is stored at a time",
    "body_bytes": "most bytes of one request",
    "query_rooms": "most rooms in one query for DP ranks",
}


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the options of ``kvpoll serve``."""
    parser.epilog = (
        "The server implements SGLang's bootstrap HTTP API. Stop it with Ctrl-C or SIGTERM."
    )
    parser.add_argument(
        "--host", metavar="ADDRESS", default="127.0.0.1", help="bind address (default: 127.0.0.1)"
    )
    parser.add_argument(
        "--port",
        metavar="N",
        type=whole,
        default=PORT,
        help=f"port to listen on; 0 picks a free one (default: {PORT})",
    )
    access = parser.add_mutually_exclusive_group()
    access.add_argument(
        "--token-file",
        metavar="FILE",
        type=Path,
        help=(
            "require the bearer token in this file to register (default on loopback: "
            "this user's own token)"
        ),
    )
    access.add_argument(
        "--open",
        action="store_true",
        help="allow unauthenticated registration, as SGLang's ranks need",
    )
    add_profile(parser, "reference", "protocol variant to run (default: reference)")
    for name, meaning in LIMITS.items():
        default = Limits._field_defaults[name]
        shown = "65,536, or 8,192 without the token" if default is None else f"{default:,}"
        parser.add_argument(
            f"--max-{name.replace('_', '-')}",
            metavar="N",
            type=counted,
            default=default,
            dest=name,
            help=f"{meaning} (default: {shown})",
        )


def act(arguments: argparse.Namespace, screen: Screen) -> int:
    """Print the address, and serve until SIGINT or SIGTERM.

    Raises BadInput before anything is started.
    """
    protocol = load()
    stop_signals = {signal.SIGINT, signal.SIGTERM}
    profile = protocol.profile(arguments.profile)
    token = None if arguments.token_file is None else _read_token(arguments.token_file)
    limits = Limits(**{name: vars(arguments)[name] for name in LIMITS})
    server = BootstrapServer(
        protocol,
        profile,
        arguments.host,
        arguments.port,
        token,
        is_open=arguments.open,
        limits=limits,
    )
    server.listen()
    # The server's thread inherits the mask, so only ``sigwait`` receives these signals.
    signal.pthread_sigmask(signal.SIG_BLOCK, stop_signals)
    with server:
        if arguments.json:
            screen.json(
                {
                    "host": server.host,
                    "port": server.port,
                    "profile": profile.name,
                    "epoch": server.epoch,
                }
            )
        else:
            warning = "; registration is not authenticated" if arguments.open else ""
            description = (
                f"http://{server.address}, profile {profile.name}, epoch {server.epoch}{warning}"
            )
            screen.say(f"bootstrap server at {description}")
        signal.sigwait(stop_signals)
    return HOLDS


def _read_token(path: Path) -> str:
    try:
        return file_limits.CREDENTIAL.text(path).strip()
    except OSError as error:
        raise BadInput(f"{path}: cannot be read: {error.strerror}; check the path") from None
