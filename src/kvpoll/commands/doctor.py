"""``kvpoll doctor``: which transports work on this machine, whether a prefill engine can serve it,
or whether the path between two hosts is fit for KV.
"""

from __future__ import annotations

import argparse
import json
import re
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from kvpoll.commands.options import lasting
from kvpoll.commands.screen import HOLDS, VIOLATED, Screen
from kvpoll.harness.peer_check import PeerCheck
from kvpoll.harness.qualification.allocators import KINDS
from kvpoll.harness.qualification.rank import PORTS, Setup
from kvpoll.harness.qualification.server import read_server
from kvpoll.harness.qualification.session import GPU_MIB, HOST_MIB, Session
from kvpoll.harness.transport_check import try_one
from kvpoll.moved import forward
from kvpoll.runtime.system.addresses import is_loopback, is_own, parse_address, parse_host, resolve
from kvpoll.runtime.system.own_host import own_secret
from kvpoll.runtime.transports import checked, installed_names, properties_of
from kvpoll.runtime.transports.agents import setup_checks
from kvpoll.spec import file_limits
from kvpoll.spec.causes import known_causes
from kvpoll.spec.source import BadInput, nearest

DEFAULTS: Final = ("shm", "tcp")
"""Transports that need nothing but kvpoll; without them nothing runs."""


LIMIT_S: Final = 60.0

OF_HOSTS: Final = (
    "devices",
    "mib",
    "port",
    "report",
    "memory",
    "kv-transfer-config",
    "disaggregation-ib-device",
)
PORT: Final = 8990
MIB_MAX: Final = 16_384
REPORT: Final = "kvpoll-doctor-ROLE.json"


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the options of ``kvpoll doctor``."""
    parser.epilog = (
        "Exit status: 1 if a named transport fails (without names, shm or tcp), "
        "or a step of --peer or --hosts."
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
        help="timeout for each transport, or with --hosts for each wait, in seconds (default: 60)",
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
    _add_hosts_options(parser)


def _add_hosts_options(parser: argparse.ArgumentParser) -> None:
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
        help="with --hosts: as given to vLLM (SGLang's KVPOLL_OPTIONS is read)",
    )
    parser.add_argument(
        "--disaggregation-ib-device", metavar="NICS", help="with --hosts: as given to SGLang"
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
    """Run the checks, print the results, and return the exit status."""
    if arguments.hosts:
        return _qualify(arguments, screen)
    if any(getattr(arguments, each.replace("-", "_")) is not None for each in OF_HOSTS):
        raise BadInput(f"--{', --'.join(OF_HOSTS)} need --hosts PREFILL DECODE")
    if arguments.peer is not None:
        return _check_peer(arguments, screen)
    if any((arguments.secret_file, arguments.host, arguments.advertise, arguments.options)):
        raise BadInput("--secret-file, --host, --advertise and --options need --peer HOST:PORT")
    installed = installed_names()
    for name in arguments.names:
        if name not in installed:
            raise BadInput(f"unknown transport {name!r}{nearest(name, installed)}")
    findings = []
    with screen.status("trying the transports") as tell:
        for name in arguments.names or installed:
            tell(f"trying {name}")
            findings.append(try_one(name, arguments.limit_s))
    failed = [
        each.name
        for each in findings
        if not each.usable and each.name in (arguments.names or DEFAULTS)
    ]
    works, leads = not failed, setup_checks.observed()
    if arguments.json:
        screen.json(
            {
                "healthy": works,
                "findings": [finding._asdict() for finding in findings],
                "leads": leads,
            }
        )
    else:
        rows = [[name, "yes" if usable else "no", note or "-"] for name, usable, note in findings]
        screen.table(("transport", "usable", "note"), rows)
        screen.say()
        _show_leads("this host", leads, screen)
        which = "named" if arguments.names else "default"
        screen.say(
            *(
                (f"the {which} transports work", "green")
                if works
                else (f"failed: {', '.join(failed)}", "red")
            )
        )
        screen.say(" ".join(["kvpoll", "doctor", *arguments.names]))
    return HOLDS if works else VIOLATED


def _show_leads(host: str, leads: dict[str, str], screen: Screen) -> None:
    """Print what the checks of the set-up have observed. It does not change the exit status."""
    for name, found in leads.items():
        remedy = (
            f" If transfers fail, {known_causes()[name].remedy}." if name in known_causes() else ""
        )
        screen.wrap(f"{name} on {host}: {found}.{remedy}", 0, 4, "yellow")


def _check_peer(arguments: argparse.Namespace, screen: Screen) -> int:
    if arguments.names:
        raise BadInput(
            "--peer tests the transport that the prefill engine uses; "
            "leave out the transport's name"
        )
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
        screen.json(
            {
                "healthy": failed is None,
                "failed": failed,
                "steps": [step._asdict() for step in steps],
            }
        )
    else:
        screen.table(("step", "result", "note"), [list(step) for step in steps])
        screen.say()
        screen.say(
            *(("no step failed", "green") if failed is None else (f"failed: {failed}", "red"))
        )
    return HOLDS if failed is None else VIOLATED


def _qualify(arguments: argparse.Namespace, screen: Screen) -> int:
    _check_arguments(arguments)
    hosts = dict(
        zip(
            ("prefill", "decode"),
            (resolve(parse_host(each)) for each in arguments.hosts),
            strict=True,
        )
    )
    roles = [role for role, host in hosts.items() if is_own(host)]
    _check_hosts(hosts, roles)
    *others, setup = (
        _setup(arguments, role, hosts[role], len(roles) == len(hosts)) for role in roles
    )
    path = arguments.report or Path(REPORT.replace("ROLE", setup.role))
    say = (lambda line: print(line, file=sys.stderr, flush=True)) if arguments.json else screen.say
    server = setup.server
    assumed = (
        "no KVPOLL_OPTIONS or --kv-transfer-config; "
        f"assuming a server whose host is {server.options.get('host')}"
    )
    for line in (
        f"the server's options are from {server.source}" if server.source else assumed,
        *server.warnings,
    ):
        say(line)
    with screen.status("starting") as tell:
        session = Session(setup, say, tell)
        _write(path, session.report)  # to fail before the checks, if at all
        try:
            session.run(hosts["prefill"], next(iter(others), None), arguments.mib)
        finally:
            _write(path, session.report)
    if arguments.json:
        screen.json(session.report)
    else:
        screen.say()
        for role, host in session.report["hosts"].items():
            _show_leads(role, host.get("leads", {}), screen)
        failed = session.report["problem"] or ", ".join(session.steps("failed"))
        screen.say(*((f"failed: {failed}", "red") if failed else ("no step failed", "green")))
        if unproven := session.steps("unproven"):
            screen.say(f"unproven: {', '.join(unproven)}", "yellow")
        if not arguments.devices and any(
            not each["gpus"] for each in session.report["hosts"].values()
        ):
            screen.say("host memory was tested where torch is missing or sees no GPU", "yellow")
        screen.say(f"report: {path}")
    return HOLDS if session.report["healthy"] else VIOLATED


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
    """roles: those whose address is this machine's. Raises BadInput."""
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
        "options": _options(arguments.options),
    }
    flags |= {
        "transport": "".join(arguments.names),
        "secret_file": str(arguments.secret_file or ""),
    }
    flags = {name: value for name, value in flags.items() if value}
    server = read_server(
        arguments.kv_transfer_config, arguments.disaggregation_ib_device, flags, host
    )
    transport, secret_file = server.options["transport"], server.options.get("secret_file")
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
    if not all(re.fullmatch("cpu|cuda:[0-9]{1,2}", each) for each in devices):
        raise BadInput(f"--devices {arguments.devices}: give cpu, or GPUs such as cuda:0,cuda:1")
    port = arguments.port or (0 if is_alone else PORT)
    secret = _secret(Path(str(secret_file)) if secret_file else None) or own_secret()
    return Setup(role, host, port, secret, server, devices, arguments.limit_s, arguments.memory)


def _write(path: Path, report: dict[str, Any]) -> None:
    try:
        path.write_text(json.dumps(report, indent=1) + "\n", encoding="utf-8")
    except OSError as error:
        raise BadInput(
            f"{path}: cannot be written: {error.strerror}; choose another --report"
        ) from None


def _secret(path: Path | None) -> bytes | None:
    """Read the cluster's secret from a file, as the engines' option ``secret_file`` does. Raises
    BadInput.
    """
    try:
        secret = None if path is None else file_limits.CREDENTIAL.read(path).strip()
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
        raise BadInput(
            f"--options {text}: is not a JSON object; "
            f'write it like {{"allow_all_interfaces": true}}'
        )
    return options


__getattr__ = forward(__name__)
