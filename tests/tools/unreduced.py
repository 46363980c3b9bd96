"""Compares the depth-first search, with all its reductions, to the breadth-first search without the
newer ones.

``make reductions`` runs a sample of its cases, which cover every profile and every mutant.
``test_explore_depth_first.py`` runs a few.
"""

from __future__ import annotations

import argparse
import contextlib
import math
import sys
from collections.abc import Iterator

from tools import sampling
from tools.matrix.matrix import profile_digests
from tools.mutation.mutants import MUTANTS, made

from kvpoll.sim.explorer.explore import Limits, explore
from kvpoll.sim.explorer.reductions import ALL, DEPTH_FIRST_ONLY
from kvpoll.sim.inputs.scenario import Scenario, parse_scenario
from kvpoll.spec.adapters import ADAPTERS
from kvpoll.spec.protocol import load
from kvpoll.spec.source import Source

PROTOCOL = load()
PLAIN = ALL - DEPTH_FIRST_ONLY - {"counts"}
STATES = 5_000_000
SHARE = 0.3

CLUSTERS = {
    "a pair": (1, "", "client_abort prefill_abort allocation_failure slow_rank write_partial"),
    "two requests": (2, "[topology.decode]\nkv_pages = 2", "decode_abort slow_rank"),
    "two stages": (1, "[topology.prefill]\npp = 2", "pp_abort slow_rank"),
    "a stage aborts": (1, "[topology.prefill]\npp = 2", "pp_abort"),
    "two stages, one page": (
        2,
        "[topology.prefill]\npp = 2\n[topology.decode]\nkv_pages = 1",
        "decode_abort",
    ),
    "two decode ranks": (1, "[topology.decode]\ntp = 2", "prefill_abort slow_rank"),
    "a late server": (1, "", "bootstrap_late bootstrap_amnesia slow_rank"),
}
"""Requests, topology, and the faults of which one happens."""


def scenario_of(cluster: str, adapter: str = "") -> Scenario:
    count, topology, faults = CLUSTERS[cluster]
    requests = ", ".join(["{ at_s = 1, input_tokens = 512, output_tokens = 2 }"] * count)
    lines = [
        f'title = "{cluster}"',
        topology,
        '[workload]\nkind = "requests"',
        f"requests = [{requests}]",
    ]
    lines += [
        "[timing]\nprobes = 0",
        "[faults]\ntotal = 1",
        *(f"{kind} = 1" for kind in faults.split()),
    ]
    scenario = parse_scenario(Source("here.toml", "\n".join(lines)), PROTOCOL, cluster)
    return scenario.as_adapter(adapter) if adapter else scenario


def compared(scenario: Scenario, label: str) -> tuple[set[str], set[str], bool]:
    """What the plain search finds broken, what the depth-first search does, and whether the plain
    one has ended.

    The depth-first search stops at its first violation, so it is asked for each of those invariants
    alone, and once for all the others.
    """
    profile = PROTOCOL.profile(label)
    plain = explore(
        scenario, PROTOCOL, profile, Limits(STATES, breadth_first=math.inf), reductions=PLAIN
    )
    others = tuple(PROTOCOL.invariants.keys() - plain.broken.keys())
    found = set()
    for only in [(name,) for name in plain.broken] + [others] * (not plain.stopped):
        found |= explore(
            scenario, PROTOCOL, profile, Limits(10 * STATES, only=only, breadth_first=0)
        ).broken.keys()
    return set(plain.broken), found, not plain.stopped


def cases() -> Iterator[tuple[str, Scenario, str, contextlib.AbstractContextManager[object]]]:
    """(name, scenario, profile, a change to the code)."""
    distinct = {digest: name for name, digest in reversed(profile_digests(PROTOCOL).items())}
    for cluster in CLUSTERS:
        for adapter in ("", *ADAPTERS):
            yield (
                f"{cluster} {adapter}".strip(),
                scenario_of(cluster, adapter),
                "reference",
                contextlib.nullcontext(),
            )
    for label in sorted(set(distinct.values()) - {"reference"}):
        yield f"a pair, {label}", scenario_of("a pair"), label, contextlib.nullcontext()
    for mutant in MUTANTS:
        yield f"a pair, {mutant.description}", scenario_of("a pair"), "reference", made(mutant)


def compare_named(name: str) -> tuple[set[str], set[str], bool]:
    scenario, label, change = next(rest for each, *rest in cases() if each == name)
    with change:
        return compared(scenario, label)


def main() -> int:
    """Print a line for each case. Returns 1 if the searches disagree on any."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("words", nargs="*", help="run the cases whose names have all of these")
    given, sample = sampling.parse(parser, "reductions", SHARE)
    names = [name for name, *_ in cases()]
    if given.words:
        names = [name for name in names if all(word in name for word in given.words)]
        if not names:
            parser.error("no case has all of these words in its name")
    else:
        names = list(dict.fromkeys([*sample.kept(), *sample.among(names)]))
    status = 0
    for name, (plain, deep, is_whole) in sample.results(compare_named, names):
        verdict = "agree" if plain == deep else f"DISAGREE on {', '.join(sorted(plain ^ deep))}"
        broken = " ".join(sorted(plain)) or "none"
        print(f"\r{name}: {verdict}; broken: {broken}{'' if is_whole else ' so far'}", flush=True)
        if plain != deep:
            sample.keep(name)
            status = 1
    return status


if __name__ == "__main__":
    sys.exit(main())
