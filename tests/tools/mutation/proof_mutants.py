"""Checks the proof against the explorer, on every mutant of the sender's and receiver's tables.

The explorer runs whole ranks, and has monitors of its own. If it finds that a mutant which the
proof accepts is unsafe, hangs or leaks, then a claim is too weak or an assumption is false.
``make proof-mutants`` runs this.
"""

from __future__ import annotations

import functools
import sys
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from unittest import mock

from tools.mutation.table_switches import IGNORE

from kvpoll.proof import counterexamples
from kvpoll.proof.claims import claims_of
from kvpoll.proof.results import TableRow
from kvpoll.proof.verdicts import prove_claim
from kvpoll.sim import Scenario, find, load_scenario
from kvpoll.sim.explorer.explore import Limits, explore
from kvpoll.sim.simulator.collector import collecting_rarely
from kvpoll.spec.protocol import REFERENCE, Profile, load
from kvpoll.spec.rows import IGNORED, Row
from kvpoll.spec.source import BadInput
from kvpoll.spec.tables import Role
from kvpoll.statemachine.machine import IllegalFact, Machine, RoomMachine

BUNDLED = ("one-room-small", "chunks", "write-unsettled", "shared-room-small", "peer-restart-small")
OWN = ("two-writers.toml", "two-destinations.toml")
PROVED = ("S1", "S3", "S5", "S8", "S10", "S12", "L1", "R1")
LIMITS = Limits(states=30_000, first=True, only=PROVED)


def _changes(row: Row) -> Iterator[tuple[str, Row | None]]:
    """Yield each mutant of a row, with its name. None removes the row."""
    if row.end != IGNORED:
        yield "removed", None
    if row.to:
        yield "without its target", row._replace(to="")
    for guard in row.guards:
        others = tuple(other for other in row.guards if other != guard)
        opposite = guard.removeprefix("not ") if guard.startswith("not ") else f"not {guard}"
        yield f"without {guard}", row._replace(guards=others)
        yield f"with {opposite}", row._replace(guards=(*others, opposite))
    for update in row.updates:
        others = tuple(other for other in row.updates if other != update)
        yield f"without {update}", row._replace(updates=others)
    yield "also frees", row._replace(end="", actions=(*row.actions, ("ReleasePages", ())))


def _replaced(role: Role, old: Row, new: Row | None) -> Role:
    cells = dict(role.cells)
    for (state, trigger), rows in role.cells.items():
        if old in rows:
            changed = [new if row == old else row for row in rows]
            if trigger in role.facts:
                changed.append(IGNORE)
            cells[state, trigger] = tuple(row for row in changed if row is not None)
    return replace(role, cells=cells)


@functools.cache
def mutants() -> dict[tuple[str, str, str], Profile]:
    """Return every mutant by (role, row, change)."""
    reference = load().profile(REFERENCE)
    found = {}
    for name in ("sender", "receiver"):
        role = reference.roles[name]
        for row in dict.fromkeys(row for rows in role.cells.values() for row in rows):
            text = TableRow.of(role, row).text
            for change, new in _changes(row):
                roles = {**reference.roles, name: _replaced(role, row, new)}
                found[name, text, change] = replace(reference, roles=roles)
    return found


def proof_verdict(role: str, profile: Profile) -> tuple[str, str]:
    """Return "violated", "refused", "undecided" or "accepted", and the evidence."""
    undecided: list[str] = []
    for claim in claims_of(profile):
        if claim.role != role:
            continue
        try:
            results = prove_claim(claim).properties
        except BadInput as error:
            return "refused", str(error)
        violated = [result.name for result in results if result.verdict == "violated"]
        if violated:
            return "violated", ", ".join(violated)
        undecided += [result.name for result in results if result.verdict != "proved"]
    return ("undecided", ", ".join(undecided)) if undecided else ("accepted", "")


def overlooked(role: str, profile: Profile) -> list[str]:
    """Return the properties that the concrete search refutes, whatever the induction says."""
    claims = [claim for claim in claims_of(profile) if claim.role == role]
    for claim in claims:
        claim.sizes = claim.sizes[:1]
    found = [counterexamples.find(claim, claim.properties) for claim in claims]
    return [violated.name for properties in found for violated in properties]


@functools.cache
def _scenarios() -> list[Scenario]:
    paths = [*map(find, BUNDLED), *map(Path(__file__).with_name, OWN)]
    return [load_scenario(path, load()) for path in paths]


def _result(machine: Machine, *arguments: object) -> object:
    try:
        return machine.step(*arguments)
    except (IllegalFact, BadInput) as error:
        return type(error)


@functools.cache
def _reference_steps(index: int) -> dict[tuple, object]:
    """Return the result of each (role, state, fact, detail) in the exploration of a scenario."""
    with mock.patch.object(RoomMachine, "_step", autospec=True, side_effect=Machine._step) as spy:
        explored = explore(_scenarios()[index], load(), load().profile(REFERENCE), LIMITS)
    assert not explored.broken
    assert not explored.stopped
    calls = [call.args for call in spy.call_args_list]
    return {(machine.role.name, *step): _result(machine, *step) for machine, *step in calls}


def _affected_scenarios(profile: Profile) -> Iterator[Scenario]:
    """Yield each scenario in which a mutant changes a step that no earlier scenario has."""
    machines = {role: Machine(role, profile) for role in ("sender", "receiver")}
    covered = set()
    for index, scenario in enumerate(_scenarios()):
        changed = {
            (role, *step)
            for (role, *step), result in _reference_steps(index).items()
            if _result(machines[role], *step) != result
        }
        if not changed <= covered:
            covered |= changed
            yield scenario


def explorer_verdict(profile: Profile) -> tuple[str, str]:
    """Return "broken", "crashed", "incomplete", "holds" or "unaffected", and the evidence."""
    scenarios = list(_affected_scenarios(profile))
    verdict = ("holds" if scenarios else "unaffected", "")
    for scenario in scenarios:
        try:
            explored = explore(scenario, load(), profile, LIMITS)
        except Exception as error:  # The ranks' code relies on the table too.
            verdict = ("crashed", f"{scenario.name}: {error!r}")
            continue
        for broken in explored.broken.values():
            return "broken", f"{scenario.name}: {broken.invariant}: {broken.text}"
        if explored.stopped:
            verdict = ("incomplete", scenario.name)
    return verdict


@collecting_rarely()
def main() -> int:
    counts: Counter[str] = Counter()
    for (role, row, change), profile in mutants().items():
        proved, _ = proof_verdict(role, profile)
        if proved != "accepted":
            counts[f"proof: {proved}"] += 1
            continue
        verdict, evidence = explorer_verdict(profile)
        if names := overlooked(role, profile):
            verdict, evidence = "broken", f"the concrete search refutes {names}"
        counts[verdict] += 1
        print(f"{counts.total()} {verdict}: {role} {row} ({change}) {evidence}", flush=True)
    print(f"{counts.total()} mutants: {dict(counts)}")
    return 1 if counts["broken"] else 0


if __name__ == "__main__":
    sys.exit(main())
