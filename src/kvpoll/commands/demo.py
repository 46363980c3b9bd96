"""``kvpoll demo``: the known races, a long run and the proof, in under a minute and 100 columns."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from itertools import chain
from typing import TYPE_CHECKING, Final

from kvpoll.commands import prove, reproduce, run
from kvpoll.commands.options import add_seed, add_verbose
from kvpoll.commands.plan import plan_of
from kvpoll.commands.screen import INTERRUPTED, Screen, plural
from kvpoll.commands.verbs import read
from kvpoll.commands.verdict import show_checked
from kvpoll.sim.campaigns.plan import MAIN, Plan, prepare
from kvpoll.sim.campaigns.races import Row
from kvpoll.sim.outcomes.results import as_object, in_order
from kvpoll.sim.outcomes.run_checks import conclude_run
from kvpoll.sim.outcomes.symptoms import symptom, with_names
from kvpoll.sim.simulator.run import Outcome
from kvpoll.spec.adapters import ADAPTERS
from kvpoll.spec.conclusion import Conclusion, of_all
from kvpoll.spec.extras import how_to_install
from kvpoll.spec.protocol import REFERENCE

if TYPE_CHECKING:
    from kvpoll.proof import ProofResult

RUN: Final = ("run",)

FEW_REQUESTS: Final = 30
"""An invariant that has checked fewer requests of the long run is named with its count."""

ORIGINAL: Final = ("sglang-24772", "sglang-26912", "sglang-22901", "sglang-25125", "sglang-21299")
"""The scenarios of the five original races, in the order in which they are shown."""

NEXT: Final = """
Next steps
  kvpoll demo --verbose         every broken invariant, every fault, and timings
  kvpoll reproduce NAME         one race, and the defects that cause it
  kvpoll list scenarios NAME    its file, to copy for a scenario of your own
  kvpoll run --seeds 200        the long run with 200 different fault schedules
  kvpoll list                   what else there is: races, profiles, timeouts, faults and more
"""


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the options of ``kvpoll demo``."""
    add_seed(parser)
    add_verbose(
        parser,
        "also show the table of all runs, every broken invariant, the fault schedule and timings",
    )


def act(arguments: argparse.Namespace, screen: Screen) -> int:
    """Run the races, the long run, both as each adapter, and the proof."""
    seed = ("--seed", str(arguments.seed))
    races = read(["reproduce", *seed])
    main = read([*RUN, *seed])
    with screen.step("step 1 of 4, the known races"):
        rows = reproduce.play(races, screen)
    if rows[-1].outcome.interrupted and not arguments.json:
        _show_races(rows, arguments.verbose, screen)
        return INTERRUPTED
    with screen.step("step 2 of 4, traffic with faults"):
        prepared = prepare(plan_of(main))
        outcome = run.play(prepared.run(arguments.seed), None, screen)
    as_adapters = {}
    if not outcome.interrupted:
        with screen.step("step 3 of 4, the adapters' settings"):
            as_adapters = _play_as_adapters(arguments.seed, screen)
    outcomes = [outcome, *chain.from_iterable(as_adapters.values())]
    proof = None
    if not outcomes[-1].interrupted:
        with screen.step("step 4 of 4, the proof"):
            proof = _prove(screen)
    if arguments.json:
        long_run = as_object(outcome, prepared.expectation)
        adapters = {
            name: [as_object(played, None) for played in of_adapter]
            for name, of_adapter in as_adapters.items()
        }
        screen.json(
            {
                "reproduce": [reproduce.as_row(row) for row in rows],
                "run": long_run,
                "adapters": adapters,
                "proof": None if proof is None else proof.as_json(),
            }
        )
    else:
        _show_result(rows, outcomes, proof, screen)
        _show_races(rows, arguments.verbose, screen)
        screen.say(
            "\n3. The reference protocol: ten simulated minutes on 2P2D, with random faults\n",
            "bold",
        )
        if arguments.verbose:
            run.show(prepared, outcome, conclude_run(prepared, outcome), None, screen)
        else:
            _show_run(outcome, screen)
        _show_adapters(as_adapters, screen)
        if proof is not None:
            screen.say("\n5. The proof of the reference's tables\n", "bold")
            prove.show_summary(proof, screen)
        screen.say(NEXT)
        screen.command(f"kvpoll demo --seed {arguments.seed}")
    if rows[-1].outcome.interrupted or outcomes[-1].interrupted:
        return INTERRUPTED
    conclusions = [row.conclusion for row in rows]
    conclusions.append(conclude_run(prepared, outcome))
    # An adapter's settings rule out some of the races' faults, so only a violation counts there.
    conclusions += [Conclusion(is_broken=not played.holds) for played in outcomes]
    if proof is not None:
        conclusions.append(proof.conclusion)
    return of_all(conclusions).status()


def _prove(screen: Screen) -> ProofResult | None:
    """Prove the reference. The rest of the demo must work without Z3."""
    try:
        from kvpoll import proof
    except ModuleNotFoundError as error:
        if error.name != "z3":
            raise
        screen.warn(f"the proof is skipped, because it needs z3: {how_to_install('z3')}")
        return None
    with screen.status("proving"):
        return proof.prove()


def _play_as_adapters(seed: int, screen: Screen) -> dict[str, list[Outcome]]:
    """Run the original races and the long run on the reference, with each adapter's settings."""
    by_adapter: dict[str, list[Outcome]] = {}
    for adapter in ADAPTERS:
        for name in (*ORIGINAL, MAIN):
            prepared = prepare(Plan(name, REFERENCE, adapter=adapter))
            outcome = run.play(prepared.run(seed), None, screen)
            by_adapter.setdefault(adapter, []).append(outcome)
            if outcome.interrupted:
                return by_adapter
    return by_adapter


def _show_result(
    rows: Sequence[Row], outcomes: Sequence[Outcome], proof: ProofResult | None, screen: Screen
) -> None:
    """Print what the whole demo has found. ``outcomes`` begins with the long run."""
    races = reproduce.by_scenario(rows).values()
    reproduced = sum(_is_reproduced(race) for race in races)
    of_reference = [row.outcome for row in rows if row.outcome.profile == REFERENCE]
    runs = [*of_reference, *outcomes]
    broken = sum(not each.holds for each in runs)
    if outcomes[-1].interrupted:
        verdict = "was interrupted"
    elif broken:
        verdict = f"BREAKS in {broken} of {len(runs)} runs"
    else:
        verdict = f"holds in all {len(runs)} runs"
    if proof is None:
        proved = "the proof did not run"
    else:
        proved = "its tables are proved" if proof.is_proved else "its tables are NOT proved"

    is_good = reproduced == len(races) and not broken and (proof is None or proof.is_proved)
    for line in (
        f"Result: models of the engines reproduce {reproduced} of the {len(races)} races below.",
        f"kvpoll's reference protocol {verdict}, and {proved}.",
    ):
        screen.wrap(line, style="bold green" if is_good else "bold red")
    screen.say()


def _is_reproduced(race: Sequence[Row]) -> bool:
    """Return whether some profile breaks in a scenario, and each run is as that expects."""
    return any(row.outcome.violations for row in race) and not any(row.deviations for row in race)


def _show_adapters(by_adapter: dict[str, list[Outcome]], screen: Screen) -> None:
    if by_adapter:
        screen.say(
            "\n4. The five races and the long run again, "
            "with the settings that each adapter uses\n",
            "bold",
        )
    for adapter, outcomes in by_adapter.items():
        broken = [outcome for outcome in outcomes if not outcome.holds]
        verdict = "breaks" if broken else "holds"
        if outcomes[-1].interrupted:
            verdict = "interrupted"
        counts = run.request_counts(outcomes[-1])
        line = f"as {ADAPTERS[adapter].title}: {verdict}; the last run had {counts}"
        screen.wrap(line, style="red" if broken else "green")
        for outcome in broken:
            screen.say(f"  {outcome.line}")


def _show_races(rows: Sequence[Row], verbose: bool, screen: Screen) -> None:
    others = reproduce.by_scenario(rows)
    screen.say(
        "1. The five original SGLang races: before the fix, after it, "
        "and under the reference protocol\n",
        "bold",
    )
    for name in ORIGINAL:
        if name in others:
            reproduce.show_race(others.pop(name), verbose, screen)
    screen.say("2. Related races\n", "bold")
    for name, race in others.items():
        if verbose:
            reproduce.show_race(race, verbose, screen)
        else:
            broken = [invariant for row in race for invariant in reproduce.headline(row)]
            summary = symptom(broken[0]) if broken else "no invariant broke"
            screen.wrap(f"{name:<22}{summary}", 2, 24)
    if verbose:
        reproduce.show_table(rows, screen)
    screen.say()
    reproduce.show_surprises(rows, screen)


def _show_run(outcome: Outcome, screen: Screen) -> None:
    fired = len(outcome.faults) - len(outcome.unfired)
    screen.wrap(f"{plural(fired, 'fault')} injected; {run.request_counts(outcome)}")
    if outcome.interrupted:
        screen.say("interrupted: these results are partial", "bold")
    if outcome.holds:
        screen.say("holds: no invariant broke", "green")
    for name in in_order(outcome, None)[1]:
        screen.wrap(f"breaks: {symptom(name)}", style="red")
    show_checked(
        outcome.coverage, f"on {plural(outcome.requests, 'request')}", screen, verbose=False
    )
    _show_rarely_checked(outcome, screen)
    screen.command(outcome.line)


def _show_rarely_checked(outcome: Outcome, screen: Screen) -> None:
    """Name the invariants whose verdict rests on few of the run's requests."""
    for name, counts in outcome.coverage.items():
        if counts.unit == "requests" and 0 < counts.checked < FEW_REQUESTS:
            screen.say(f"  {with_names(name)} applied to only {plural(counts.checked, 'request')}")
