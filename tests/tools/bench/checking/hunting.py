"""The part ``hunting``: CPU seconds until a search finds a catalogue race on a large fleet.

The fleet has four prefills of eight ranks and two decodes of DP 16, and 50 requests a second. Each
race brings its defects, its ``[model]`` and the switches of its ``[topology]``, but no fault,
request, pool size or speed. If its prefill has stages or replicas, so have the fleet's eight ranks.

``kvpoll run --swarm --first`` is compared with the plain swarm, whose runs end at their first
violation too. A race is found if a run breaks. The hunt's run must also hold without the defects;
for the plain swarm's long runs that is assumed. Start-up, that check and shrinking are not timed,
except in the row of the whole command, which also names the cause.
The hunt was tuned on ``TUNING`` and on seeds below ``FIRST_SEED``.
"""

from __future__ import annotations

import itertools
import math
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

from tools.bench.rounds import Rounds
from tools.bench.rows import Row

from kvpoll.sim.campaigns.campaign import end_at_first_violation
from kvpoll.sim.campaigns.causes import find_causes
from kvpoll.sim.campaigns.plan import SWARM, Plan, Prepared, prepare
from kvpoll.sim.campaigns.races import choose, race_names
from kvpoll.sim.inputs.scenario_text import write
from kvpoll.sim.simulator.world import Enough
from kvpoll.spec.conclusion import Status
from kvpoll.spec.protocol import REFERENCE, base_of, labelled, load
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import Admitted, Stream

LIMIT_S: Final = 20.0
"""A search that has used this much CPU time has missed its race."""

COMPARED_S: Final = 10.0
"""The limit of the plain swarm, which would otherwise take most of this part's time."""

FIRST_SEED: Final = 4096 * 100
"""A multiple of every level's period, so that the hunt begins as it does at seed 0."""

TUNING: Final = frozenset(
    """
    bootstrap-double-put dynamo-14368 dynamo-9587 memory-late nixl-2107 sglang-17259
    sglang-20686 sglang-22901 sglang-24159 sglang-24527 sglang-25063 sglang-26912 sglang-27374
    sglang-29725 sglang-30233 sglang-30937 sglang-31473 sglang-33507 sglang-34570 sglang-36029
    sglang-36928 sglang-39428 sglang-40730 slow-server trtllm-12542 trtllm-15363
    unheard-request vllm-21570-paused vllm-41269 vllm-43226 vllm-45357 vllm-48633 vllm-50297
    vllm-52234 vllm-ascend-17044
    """.split()  # noqa: SIM905
)
"""Every second race, by name, of those that the catalogue had then."""

COMMAND_SEEDS: Final = 15
"""The whole command has missed its race after so many seeds. The next has 16 times the load."""

WORKLOAD: Final = {"kind": "poisson", "rate_per_s": 50, "input_tokens": 4000, "output_tokens": 200}
PREFILL_RANKS: Final = 8


class Case(NamedTuple):
    """One race on the fleet.

    * shows: the invariants that the race is about.
    * is_plain: its prefill has only tensor parallelism.
    """

    name: str
    prepared: Prepared
    shows: frozenset[str]
    is_plain: bool


class Find(NamedTuple):
    """How a search has ended.

    * cpu_s: inf if it has missed the race.
    * has_symptom: a hunt's failing run, played to the end, breaks one of the race's ``shows``.
    """

    cpu_s: float
    has_symptom: bool = False


def hunting(rounds: Rounds) -> Iterator[Row]:
    """Yield, for each group of races, how many a search finds and how fast."""
    cases = list(filter(None, map(on_the_fleet, race_names(load()))))

    def searched(is_tuning: bool, is_plain: bool, is_hunt: bool = True) -> dict[str, Find]:
        finds = {}
        for case in cases:
            if (case.name in TUNING) == is_tuning and case.is_plain == is_plain:
                rounds.announce(case.name, 0)
                limit_s = LIMIT_S if is_hunt else COMPARED_S
                finds[case.name] = search(case, is_hunt, FIRST_SEED, limit_s)
        return finds

    held_out = searched(is_tuning=False, is_plain=True)
    title = "held-out races on TP8"
    yield _found(f"{title}, --first", held_out, LIMIT_S)._replace(least=90)
    yield _found(f"{title}, --first", held_out, COMPARED_S)
    yield _median(f"{title}, --first", held_out)._replace(most=1)
    plain = searched(is_tuning=False, is_plain=True, is_hunt=False)
    yield _found(f"{title}, plain swarm", plain, COMPARED_S)
    yield _median(f"{title}, plain swarm", plain)
    commands = {each.name: whole_command(each) for each in cases if each.name not in TUNING}
    yield command_row(commands)
    for is_tuning, is_plain in ((False, False), (True, True), (True, False)):
        finds = searched(is_tuning, is_plain)
        title = f"{'tuning' if is_tuning else 'held-out'} races on "
        title += "TP8, --first" if is_plain else "PP or DP, --first"
        yield _found(title, finds, LIMIT_S)
        yield _median(title, finds)


def _found(title: str, finds: dict[str, Find], limit_s: float) -> Row:
    found = [find for find in finds.values() if find.cpu_s <= limit_s]
    note = f"{len(found)} of {len(finds)}"
    if limit_s == LIMIT_S:
        with_symptom = sum(find.has_symptom for find in found)
        note += f", {with_symptom} of them in a run that breaks the race's own invariant"
        if missed := sorted(name for name, find in finds.items() if find.cpu_s > limit_s):
            note += f"; missed: {', '.join(missed)}"
    share = 100 * len(found) / len(finds)
    return Row(f"{title}: found in {limit_s:g} CPU s", share, "%", note=note)


def _median(title: str, finds: dict[str, Find]) -> Row:
    """A miss counts as slower than every find."""
    median_s = median(find.cpu_s for find in finds.values())
    if median_s == math.inf:
        return Row(f"{title}: median", None, " CPU s", note="half or more were missed")
    return Row(f"{title}: median", median_s, " CPU s")


def command_row(finds: dict[str, Find]) -> Row:
    """Return the median time of the whole command."""
    times_s = sorted(find.cpu_s for find in finds.values() if find.cpu_s < math.inf)
    note = (
        f"with start-up, shrinking and cause; {len(times_s)} of {len(finds)} are found in "
        f"{COMMAND_SEEDS} seeds, in {times_s[0]:.1f} to {times_s[-1]:.1f} CPU s, and the others "
        "count as slower"
    )
    return _median("held-out races, the whole command", finds)._replace(most=5, note=note)


def whole_command(case: Case) -> Find:
    """Time ``kvpoll run --swarm --first`` in a process of its own, with its worker."""
    plan = case.prepared.plan
    options = ["--seed", str(FIRST_SEED), "--seeds", str(COMMAND_SEEDS), "--jobs", "1"]
    command = [sys.executable, "-m", "kvpoll", "run", *plan.words, "--swarm", "--first", *options]
    began = resource.getrusage(resource.RUSAGE_CHILDREN)
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, plan.scenario).write_text(case.prepared.scenario.source.text)
        done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    ended = resource.getrusage(resource.RUSAGE_CHILDREN)
    if done.returncode in (Status.HOLDS, Status.INCONCLUSIVE):
        return Find(math.inf)
    if done.returncode != Status.BREAKS:
        raise RuntimeError(f"the hunt for {case.name} has failed: {done.stderr}")
    return Find(ended.ru_utime + ended.ru_stime - began.ru_utime - began.ru_stime)


def on_the_fleet(name: str) -> Case | None:
    """Return a race on the fleet, or None if the simulator refuses its mechanisms there."""
    race = next(each for each in choose([name], None) if each.expectation.shows)
    data = race.scenario.source.data
    sizes = race.scenario.topology.prefill.sizes
    tp = max(1, PREFILL_RANKS // (sizes.dp * sizes.pp))
    switches = {
        key: value
        for key, value in data.get("topology", {}).items()
        if isinstance(value, bool | str)
    }
    document = {
        "format": data["format"],
        "title": f"{name} on a fleet",
        "topology": {
            **switches,
            "prefill": {"count": 4, "dp": sizes.dp, "pp": sizes.pp, "tp": tp},
            "decode": {"count": 2, "dp": 16},
        },
        "model": data.get("model", {}),
        "workload": WORKLOAD,
        "defect": data.get("defect", {}),
    }
    plan = Plan(f"{name}-fleet.toml", _defects_of(race), faults=SWARM, hunts=True)
    try:
        prepared = prepare(plan, text=write(document))
        prepared.scenario.check_topology(prepared.profile, ())
    except BadInput:
        return None
    return Case(name, prepared, frozenset(race.expectation.shows), tp == PREFILL_RANKS)


def _defects_of(race: Prepared) -> str:
    """Return the reference plus a race's defects. Of a whole release, only its causes count."""
    if base_of(race.profile.name) == REFERENCE or race.pulls:
        return race.profile.name
    causes = find_causes(race, race.run(0)(), race.expectation.shows)
    parts = [defect.name for cause in causes for defect in cause.defects]
    parts += [setting for cause in causes for setting in cause.settings]
    return labelled(REFERENCE, list(dict.fromkeys(parts)))


def search(case: Case, is_hunt: bool, first_seed: int, limit_s: float) -> Find:
    """Run seeds until one breaks. Raises RuntimeError if the reference breaks in it too."""
    prepared = replace(case.prepared, plan=replace(case.prepared.plan, hunts=is_hunt))
    began_s = time.process_time()

    def end_if_late(event: Admitted) -> None:
        if time.process_time() - began_s > limit_s:
            raise Enough

    def listen(stream: Stream) -> None:
        end_at_first_violation(stream)
        stream.subscribe(Admitted, end_if_late)

    for seed in itertools.count(first_seed):
        outcome = prepared.run(seed, listen=listen)()
        cpu_s = time.process_time() - began_s
        if cpu_s > limit_s:
            return Find(math.inf)
        if outcome.violations:
            break
    if not is_hunt:
        return Find(cpu_s)
    _require_sound_reference(prepared, seed, list(outcome.violations))
    return Find(cpu_s, not case.shows.isdisjoint(prepared.run(seed)().violations))


def _require_sound_reference(prepared: Prepared, seed: int, broken: Sequence[str]) -> None:
    reference = replace(prepared, profile=prepared.protocol.profile(REFERENCE))
    if shared := reference.run(seed)().violations.keys() & set(broken):
        raise RuntimeError(f"the reference breaks {shared} too: {prepared.plan.line(seed)}")
