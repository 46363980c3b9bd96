"""``kvpoll up``: runs a scenario on real processes, shows them live, and injects faults
into them.
"""

from __future__ import annotations

import argparse
import shlex
from dataclasses import replace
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


class _Does(argparse.Action):
    """Parses ``--kill NAME --at S --for S``, where ``--at`` and ``--for`` apply to the fault before
    them.
    """

    def __call__(
        self, parser: Any, namespace: Any, values: Any, option_string: str | None = None
    ) -> None:
        namespace.deeds = deeds = list(namespace.deeds)
        word = (option_string or "").lstrip("-")
        if word in FOR_S:
            deeds.append({"what": word, "name": values})
        elif not deeds or word in deeds[-1]:
            raise BadInput(
                f"--{word} {values}: must follow a --kill, --stop or --restart, at most once each"
            )
        else:
            deeds[-1] = {**deeds[-1], word: values}


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the options of ``kvpoll up``."""
    parser.epilog = (
        "NAME is decode0, prefill1, bootstrap0, or a process name from the live table. --at and "
        "--for apply to the fault before them. Ctrl-C stops the load and prints the result; "
        "a second Ctrl-C exits at once."
    )
    parser.set_defaults(deeds=[], speed=1.0, faults="scenario")
    says = (
        f"scenario that defines the cluster and load (default: {CLUSTER}, two engines on each side)"
    )
    parser.add_argument("scenario", nargs="?", default=CLUSTER, metavar="SCENARIO", help=says)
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
    says = "serve Prometheus metrics on this loopback port; 0 picks a free one"
    parser.add_argument("--metrics", metavar="PORT", type=whole, help=says)
    says = "write the table as SVG, one second after the last kill or else at the end of the load"
    parser.add_argument("--picture", metavar="FILE", help=says)
    deeds = parser.add_argument_group("fault injection")
    for word, told in (
        (
            "kill",
            "SIGKILL the process and its whole engine, and restart it after --for (default: 2 s)",
        ),
        ("stop", "pause the process with SIGSTOP, and resume it after --for (default: 3 s)"),
        ("restart", "kill the process and restart it at once, at the same address"),
    ):
        deeds.add_argument(f"--{word}", metavar="NAME", action=_Does, help=told)
    deeds.add_argument(
        "--at",
        metavar="S",
        action=_Does,
        type=lasting,
        help=f"seconds from the start until the fault (default: {AT_S:g})",
    )
    deeds.add_argument(
        "--for",
        metavar="S",
        action=_Does,
        type=lasting,
        help="seconds for which the process stays down or paused",
    )


def act(arguments: argparse.Namespace, screen: Screen) -> int:
    """Run the cluster and check it. The runtime is imported only after all input has been
    validated.
    """
    prepared = wanted(arguments)
    screen.warn(*doubts(prepared))
    from kvpoll.commands.live import watch

    return watch(prepared, arguments, line(arguments), screen)


def wanted(arguments: argparse.Namespace) -> Prepared:
    """The scenario with the faults of the command line added. Raises BadInput before anything is
    started.
    """
    prepared = prepare(plan_of(arguments))
    arguments.profile, scenario = prepared.plan.profile, prepared.scenario
    deeds = [_fault(number, deed, scenario.topology) for number, deed in enumerate(arguments.deeds)]
    for fault in deeds:
        if fault.at_s >= scenario.timing.hostile_s:
            told = (
                f"the load ends at {scenario.timing.hostile_s:g} s; give an earlier time, "
                "or more --minutes"
            )
            raise BadInput(f"--at {fault.at_s:g}: {told}")
    return replace(
        prepared, scenario=replace(scenario, faults=(*scenario.schedule(arguments.seed), *deeds))
    )


def _fault(number: int, deed: dict[str, Any], topology: Topology) -> Fault:
    """Convert a fault of the command line for the injector."""
    target, what = node_of(deed["name"], topology), deed["what"]
    if what == "stop":
        kind = kinds()["pause"]
    elif NodeName.parse(target).is_bootstrap:
        kind = kinds()["bootstrap_amnesia"]
    else:
        kind = kinds()["rank_crash"]
    times = deed.get("at", AT_S), deed.get("for", FOR_S[what])
    return Fault(f"{what}-{number}", kind, target, *times, dict(kind.parameters))


def node_of(name: str, topology: Topology) -> str:
    """The node that a user's name means: decode0 is D0. Raises BadInput with the nearest name."""
    nodes = topology.processes - {"R"}
    spoken = {
        f"{side}{node[1:]}": node
        for side, letter in SIDES.items()
        for node in nodes
        if node[0] == letter
    }
    node = spoken.get(name, name)
    if node not in nodes:
        raise BadInput(f"unknown process {name!r}{nearest(name, [*spoken, *nodes])}")
    return node


def line(arguments: argparse.Namespace) -> str:
    """The command that repeats the run, with the same load and faults but not the same
    interleaving.
    """
    words = repeated(
        arguments, "scenario", "profile", "adapter", "defects", "changes", "minutes", "transport"
    )
    for deed in arguments.deeds:
        words += [f"--{deed['what']}", deed["name"]]
        words += [
            word
            for name in ("at", "for")
            if name in deed
            for word in (f"--{name}", f"{deed[name]:g}")
        ]
    return shlex.join(["kvpoll", "up", *words, *repeated(arguments, "seed")])
