"""``kvpoll doctor --hosts``: checks whether the path between two hosts is fit for KV."""

from __future__ import annotations

import argparse
import json
import re
import sys
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

from kvpoll.commands.options import Collect, Parser, unwritable
from kvpoll.commands.screen import Screen
from kvpoll.commands.status import exit_status
from kvpoll.harness.qualification.allocators import KINDS
from kvpoll.harness.qualification.rank import PORTS, Setup
from kvpoll.harness.qualification.report import Report, conclude
from kvpoll.harness.qualification.server import Server, read_server
from kvpoll.harness.qualification.server_flags import TRANSFER_FLAG, read_flags
from kvpoll.harness.qualification.session import GPU_MIB, HOST_MIB, Session
from kvpoll.runtime.system.addresses import is_loopback, is_own, parse_host, resolve
from kvpoll.runtime.system.own_host import own_secret
from kvpoll.runtime.transports import checked, installed_names, properties_of
from kvpoll.spec import file_limits
from kvpoll.spec.causes import known_causes
from kvpoll.spec.file_access import encoded_for, require_no_input
from kvpoll.spec.source import BadInput

FLAGS: Final = (
    "devices",
    "mib",
    "port",
    "report",
    "memory",
    "kv-transfer-config",
    "disaggregation-ib-device",
    "config",
)
"""The flags that are valid only with --hosts."""


PORT: Final = 8990


MIB_MAX: Final = 16_384


REPORT: Final = "kvpoll-doctor-ROLE.json"


def add(parser: Parser) -> None:
    """Declare --hosts and its options."""
    parser.add_argument(
        "--hosts",
        nargs=2,
        metavar="HOST",
        help=(
            "run on both of these hosts, prefill's first, to check each device: bytes, path, "
            "speed and late writes"
        ),
    )
    parser.add_argument(
        "--kv-transfer-config",
        metavar="JSON",
        action=Collect,
        help="with --hosts: as given to vLLM, also with dots (SGLang's KVPOLL_OPTIONS is read)",
    )
    parser.spellings["kv_transfer_config"] = TRANSFER_FLAG
    parser.add_argument(
        "--disaggregation-ib-device", metavar="NICS", help="with --hosts: as given to SGLang"
    )
    parser.add_argument(
        "--config", metavar="FILE", type=Path, help="with --hosts: the server's YAML file of flags"
    )
    parser.add_argument(
        "--memory",
        choices=KINDS,
        help="with --hosts: the GPU cache's allocator (default: the engine's)",
    )
    parser.add_argument(
        "--devices",
        metavar="LIST",
        help="with --hosts: such as cuda:0,cuda:1 (default: every GPU, or else cpu)",
    )
    parser.add_argument(
        "--mib",
        metavar="N",
        type=int,
        help=f"with --hosts: MiB in a request (default: {GPU_MIB}; {HOST_MIB} with cpu)",
    )
    parser.add_argument(
        "--port",
        metavar="N",
        type=int,
        help=f"with --hosts: the first of {len(PORTS)} ports (default: {PORT})",
    )
    parser.add_argument(
        "--report", metavar="FILE", type=Path, help=f"with --hosts: the report (default: {REPORT})"
    )


def act(arguments: argparse.Namespace, screen: Screen) -> int:
    """Play this host's role, or both if both addresses are this machine's, and write the report."""
    _check_arguments(arguments)
    prefill_host, decode_host = (resolve(parse_host(host)) for host in arguments.hosts)
    hosts = {"prefill": prefill_host, "decode": decode_host}
    roles = [role for role, host in hosts.items() if is_own(host)]
    _check_hosts(hosts, roles)
    is_alone = len(roles) == len(hosts)
    setups = [_setup(arguments, role, hosts[role], is_alone) for role in roles]
    setup = setups[-1]
    local_prefill = setups[0] if is_alone else None

    path = arguments.report or Path(REPORT.replace("ROLE", setup.role))
    print_line = partial(print, file=sys.stderr, flush=True) if arguments.json else screen.say
    for line in (_origin_of_options(setup.server), *setup.server.warnings):
        print_line(line)
    with screen.status("starting") as show_status:
        session = Session(setup, print_line, show_status)
        _write(path, session.report)  # If the file cannot be written, fail before the checks.
        try:
            session.run(prefill_host, local_prefill, arguments.mib)
        finally:
            _write(path, session.report)
    conclusion = conclude(session.report)
    if arguments.json:
        screen.json(session.report)
    else:
        _show_result(session, has_chosen_devices=bool(arguments.devices), screen=screen)
        screen.say(f"report: {path}")
    return exit_status(conclusion, screen)


def _origin_of_options(server: Server) -> str:
    if server.source:
        return f"the server's options are from {server.source}"
    host = server.options.get("host")
    return f"no KVPOLL_OPTIONS or --kv-transfer-config; assuming a server whose host is {host}"


def _show_result(session: Session, has_chosen_devices: bool, screen: Screen) -> None:
    hosts = session.report["hosts"]
    screen.say()
    for role, host in hosts.items():
        show_leads(role, host.get("leads", {}), screen)
    failure = session.report["problem"] or ", ".join(session.steps("failed"))
    if failure or session.report["healthy"]:
        screen.conclude(failure, "no step failed")
    if unproven := session.steps("unproven"):
        screen.say(f"unproven: {', '.join(unproven)}", "yellow")
    if not has_chosen_devices and not all(host["gpus"] for host in hosts.values()):
        screen.say("host memory was tested where torch is missing or sees no GPU", "yellow")


def _between_hosts() -> list[str]:
    """Return the names of the transports that ``--hosts`` can test."""
    names = []
    for name in installed_names():
        with suppress(BadInput):  # A broken package must not keep the others from being tested.
            if properties_of(name).between_hosts:
                names.append(name)
    return names


def _check_arguments(arguments: argparse.Namespace) -> None:
    """Raises BadInput for an argument that does not fit ``--hosts``."""
    if arguments.peer:
        raise BadInput("--hosts starts its own processes at those addresses; leave out --peer")
    if len(arguments.names) > 1 or not set(arguments.names) <= set(_between_hosts()):
        raise BadInput(f"--hosts tests one transport; name one of {', '.join(_between_hosts())}")
    for name, most in (("mib", MIB_MAX), ("port", 65_536 - len(PORTS))):
        if (value := getattr(arguments, name)) is not None and not 1 <= value <= most:
            raise BadInput(f"--{name} {value}: give a number from 1 to {most}")


def _check_hosts(hosts: dict[str, str], roles: list[str]) -> None:
    """Raise BadInput unless the hosts can reach each other. ``roles`` are this machine's."""
    local = [is_loopback(host) for host in hosts.values()]
    if not roles or any(local) != all(local):
        problem = "one is a loopback address" if roles else "neither is an address of this machine"
        raise BadInput(
            f"--hosts {' '.join(hosts.values())}: {problem}; "
            "give those by which the two reach each other"
        )


def _setup(arguments: argparse.Namespace, role: str, host: str, is_alone: bool) -> Setup:
    """The settings of one role on this host. Raises BadInput."""
    flags = {
        "host": arguments.host,
        "advertise": arguments.advertise,
        "options": read_options(arguments.options),
        "transport": arguments.names[0] if arguments.names else None,
        "secret_file": str(arguments.secret_file or ""),
    }
    flags = {name: value for name, value in flags.items() if value}
    own_flags = read_flags(
        arguments.kv_transfer_config or (), arguments.disaggregation_ib_device, arguments.config
    )
    server = read_server(own_flags, flags, host)
    transport = server.options["transport"]
    secret_file = server.options.get("secret_file")
    if transport not in _between_hosts():
        raise BadInput(
            f"{server.source}: the transport is {transport!r}; "
            f"--hosts tests {', '.join(_between_hosts())}"
        )
    checked(transport, server.options.get("options", {}))
    if not secret_file and not is_loopback(host):
        raise BadInput(
            "--hosts needs --secret-file, the same on both hosts; make one: "
            "openssl rand -hex 32 > secret"
        )
    devices = tuple((arguments.devices or "").replace(",", " ").split())
    if not all(re.fullmatch("cpu|cuda:[0-9]{1,2}", device) for device in devices):
        raise BadInput(f"--devices {arguments.devices}: give cpu, or GPUs such as cuda:0,cuda:1")
    port = arguments.port or (0 if is_alone else PORT)
    secret = read_secret(Path(str(secret_file)) if secret_file else None) or own_secret()
    return Setup(role, host, port, secret, server, devices, arguments.limit_s, arguments.memory)


def _write(path: Path, report: Report) -> None:
    require_no_input(path)
    text = json.dumps(report, indent=1) + "\n"
    try:
        path.write_bytes(encoded_for(path, text.encode()))
    except OSError as error:
        raise unwritable(path, error, "--report") from None


def show_leads(host: str, leads: dict[str, str], screen: Screen) -> None:
    """Print what the checks of the set-up have observed. It does not change the exit status."""
    for name, found in leads.items():
        remedy = (
            f" If transfers fail, {known_causes()[name].remedy}." if name in known_causes() else ""
        )
        screen.wrap(f"{name} on {host}: {found}.{remedy}", 0, 4, "yellow")


def read_secret(path: Path | None) -> bytes | None:
    """Read the cluster's secret from a file, as the engines' option ``secret_file`` does.

    Raises BadInput.
    """
    try:
        secret = None if path is None else file_limits.CREDENTIAL.read(path).strip()
    except OSError as error:
        raise BadInput(f"{path}: cannot be read: {error.strerror}; check the path") from None
    if secret == b"":
        raise BadInput(f"{path}: is empty; give the file with the cluster's secret")
    return secret


def read_options(text: str | None) -> dict[str, Any]:
    """Parse the value of --options. Raises BadInput."""
    try:
        options = json.loads(text or "{}")
    except ValueError:
        options = None
    if not isinstance(options, dict):
        raise BadInput(
            f"--options {text}: is not a JSON object; "
            f'write it like {{"allow_all_interfaces": true}}'
        )
    return options
