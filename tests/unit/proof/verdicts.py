"""Proves single claims, and replays their counterexamples without the proof's code."""

import json

from kvpoll.proof.verdicts import prove_claim
from kvpoll.spec.protocol import load
from kvpoll.statemachine.machine import ABSENT, Machine
from kvpoll.statemachine.roles import STARTS

REFERENCE = load().profile("reference")


def results_of(kind, profile=REFERENCE):
    return {result.name: result for result in prove_claim(kind(profile)).properties}


def violated_by(kind, profile):
    results = results_of(kind, profile).values()
    return {result.name for result in results if result.verdict == "violated"}


def defect_file(folder, role, **rows):
    lines = [f"{fact} = {json.dumps(texts)}" for fact, texts in rows.items()]
    path = folder / "change.toml"
    path.write_text("\n".join(['title = "a change"', f"[{role}]", *lines]), encoding="utf-8")
    return path


def assert_replays(result, profile):
    """Step a table's own machine through a counterexample, and twice through its cycle."""
    machine = Machine(result.role, profile)
    steps = result.counterexample
    cycle = () if result.cycle_from is None else steps[result.cycle_from :]
    state = STARTS.get(result.role, ABSENT)
    for step in (*steps, *cycle):
        if step.is_legal:
            state, actions = machine.step(state, step.fact, step.detail)
            assert state[0] == step.state
            assert tuple(action for action, _ in actions) == step.actions
