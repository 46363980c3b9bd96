"""``kvpoll up``: runs a scenario on real processes, shows them live, and injects faults."""

from __future__ import annotations

import argparse
import shlex
from dataclasses import dataclass, field, replace
from typing import Any, Final

from kvpoll.commands.options import (
    PROFILE_HELP,
    add_changes,
    add_profile,
    add_seed,
    lasting,
    repeated,
    whole,
)
from kvpoll.commands.plan import doubts, plan_of
from kvpoll.commands.screen import Screen
from kvpoll.sim.campaigns.plan import Prepared, prepare
from kvpoll.sim.inputs.faults import Fault, kinds
from kvpoll.sim.inputs.topology import Topology
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.source import BadInput, nearest

CLUSTER: Final = "two-pairs"
AT_S: Final = 5.0
FOR_S: Final = {"kill": 2.0, "stop": 3.0, "restart": 0.2}
SIDES: Final = {"prefill": "P", "decode": "D", "bootstrap": "B"}


ACTIONS: Final = {
    "kill": "SIGKILL the process and its whole engine, and restart it after --for (default: 2 s)",
    "stop": "pause the process with SIGSTOP, and resume it after --for (default: 3 s)",
    "restart": "kill the process and restart it at once, at the same address",
}


@dataclass
class _Injection:
    """A fault of the command line. ``times_s`` has the values of "at" and "for" that were given."""

    action: str
    process: str
    times_s: dict[str, float] = field(default_factory=dict)


class _AddInjection(argparse.Action):
    """Parses ``--kill NAME --at S --for S``. The two times apply to the fault before them."""

    def __call__(
        self, parser: Any, namespace: Any, values: Any, option_string: str | None = None
    ) -> None:
        injections: list[_Injection] = namespace.injections
        word = (option_string or "").lstrip("-")
        if word in ACTIONS:
            # The list is replaced, because at first it is the parser's own default.
            namespace.injections = [*injections, _Injection(word, values)]
        elif injections and word not in injections[-1].times_s:
            injections[-1].times_s[word] = values
        else:
            raise BadInput(
                f"--{word} {values}: must follow a --kill, --stop or --restart, at most once each"
            )


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the options of ``kvpoll up``."""
    parser.epilog = (
        "NAME is decode0, prefill1, bootstrap0, or a process name from the live table. --at and "
        "--for apply to the fault before them. Ctrl-C stops the load and prints the result; "
        "a second Ctrl-C exits at once."
    )
    parser.set_defaults(injections=[], speed=1.0, faults="scenario")
    parser.add_argument(
        "scenario",
        nargs="?",
        default=CLUSTER,
        metavar="SCENARIO",
        help=(
            "scenario that defines the cluster and load "
            f"(default: {CLUSTER}, two engines on each side)"
        ),
    )
    add_profile(parser, None, PROFILE_HELP)
    add_changes(parser)
    add_seed(parser)
    parser.add_argument(
        "--minutes",
        metavar="N",
        type=lasting,
        help="duration of the load (default: the scenario's)",
    )
    parser.add_argument(
        "--transport", choices=("shm", "tcp"), help="KV transport (default: the adapter's, or shm)"
    )
    parser.add_argument(
        "--record", metavar="FILE", help="write the merged trace, for `kvpoll validate`"
    )
    parser.add_argument(
        "--metrics",
        metavar="PORT",
        type=whole,
        help="serve Prometheus metrics on this loopback port; 0 picks a free one",
    )
    parser.add_argument(
        "--picture",
        metavar="FILE",
        help=(
            "write the table as SVG, one second after the last kill or else at the end of the load"
        ),
    )
    _add_fault_options(parser)


def _add_fault_options(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("fault injection")
    for action, help_text in ACTIONS.items():
        group.add_argument(f"--{action}", metavar="NAME", action=_AddInjection, help=help_text)
    group.add_argument(
        "--at",
        metavar="S",
        action=_AddInjection,
        type=lasting,
        help=f"seconds from the start until the fault (default: {AT_S:g})",
    )
    group.add_argument(
        "--for",
        metavar="S",
        action=_AddInjection,
        type=lasting,
        help="seconds for which the process stays down or paused",
    )


def act(arguments: argparse.Namespace, screen: Screen) -> int:
    """Run the cluster and check it.

    The runtime is imported only after all input has been validated.
    """
    prepared = wanted(arguments)
    screen.warn(*doubts(prepared))
    from kvpoll.commands.live import watch

    return watch(prepared, arguments, line(arguments), screen)


def wanted(arguments: argparse.Namespace) -> Prepared:
    """The scenario with the faults of the command line added.

    Raises BadInput before anything is started.
    """
    prepared = prepare(plan_of(arguments))
    scenario = prepared.scenario
    arguments.profile = prepared.plan.profile  # For the command that repeats the run.
    added = [
        _fault(number, injection, scenario.topology)
        for number, injection in enumerate(arguments.injections)
    ]
    end_s = scenario.timing.hostile_s
    for fault in added:
        if fault.at_s >= end_s:
            problem = f"--at {fault.at_s:g}: the load ends at {end_s:g} s"
            raise BadInput(f"{problem}; give an earlier time, or more --minutes")
    faults = (*scenario.schedule(arguments.seed), *added)
    return replace(prepared, scenario=replace(scenario, faults=faults))


def _fault(number: int, injection: _Injection, topology: Topology) -> Fault:
    """Convert a fault of the command line for the injector."""
    target = node_of(injection.process, topology)
    action = injection.action
    if action == "stop":
        kind = kinds()["pause"]
    elif NodeName.parse(target).is_bootstrap:
        kind = kinds()["bootstrap_amnesia"]
    else:
        kind = kinds()["rank_crash"]
    at_s = injection.times_s.get("at", AT_S)
    for_s = injection.times_s.get("for", FOR_S[action])
    return Fault(f"{action}-{number}", kind, target, at_s, for_s, dict(kind.parameters))


def node_of(name: str, topology: Topology) -> str:
    """The node that a user's name means: decode0 is D0. Raises BadInput with the nearest name."""
    nodes = topology.processes - {"R"}
    aliases = {
        f"{side}{node[1:]}": node
        for side, letter in SIDES.items()
        for node in nodes
        if node[0] == letter
    }
    node = aliases.get(name, name)
    if node not in nodes:
        raise BadInput(f"unknown process {name!r}{nearest(name, [*aliases, *nodes])}")
    return node


def line(arguments: argparse.Namespace) -> str:
    """Return the command that repeats the load and the faults, though not the interleaving."""
    words = repeated(
        arguments, "scenario", "profile", "adapter", "defects", "changes", "minutes", "transport"
    )
    for injection in arguments.injections:
        words += [f"--{injection.action}", injection.process]
        for name in ("at", "for"):
            if name in injection.times_s:
                words += [f"--{name}", f"{injection.times_s[name]:g}"]
    return shlex.join(["kvpoll", "up", *words, *repeated(arguments, "seed")])
