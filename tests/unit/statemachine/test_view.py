"""The view through the library ``transitions`` is the same machine as the table."""

from __future__ import annotations

import random
import sys
from collections.abc import Iterator
from functools import partial
from typing import Any

import pytest

from kvpoll.spec.protocol import Profile, load
from kvpoll.spec.source import BadInput
from kvpoll.statemachine import ABSENT, STARTS, IllegalFact, Machine
from kvpoll.statemachine.view import View, as_transitions
from kvpoll.statemachine.words import OBSERVED

PROTOCOL = load()
REFERENCE = PROTOCOL.profile("reference")
SGLANG = PROTOCOL.profile("sglang-0.5.23")
SENDER = "sender"

# fact -> example details; a fact that is not here carries none.
DETAILS: dict[str, dict[str, list[Any]]] = {
    "sender": {
        "RequestOpened": [0, 1, 2],
        "DestinationRegistered": [(0, 1), (0, 2), (1, 2)],
        "WritePosted": [False, True],
        "AbortRequested": ["client_left"],
        "PeerAborted": [(0, "gone"), (1, "gone")],
        "DpConflictFound": ["dp_conflict"],
        "DeadlineReached": ["bootstrap", "transfer", "announced", "tombstone"],
    },
    "receiver": {
        "RoutesResolved": [(0b01, 1), (0b11, 2)],
        "RouteUnavailable": ["no_topology"],
        "StatusReceived": [(0, "Success", None), (1, "Success", None), (0, "Failed", "gone")],
        "AbortRequested": ["client_left"],
        "AbortAcknowledged": [0, 1],
        "DeadlineReached": ["bootstrap", "admission", "waiting", "drain", "tombstone"],
        "PeerDied": [0, 1],
    },
    "registry": {
        "RankRegistered": [("tp0", 0, 2), ("tp0", 1, 2), ("tp1", 0, 2)],
        "RouteRequested": [None, "tp0", "tp1"],
        "RankUnregistered": [("tp0", 0), ("tp1", 0)],
    },
    "dp_entry": {"DpRankRegistered": [0, 1]},
    "resolution": {
        "TopologyLearned": [(1, False, 0), (2, True, 1), (2, False, 1)],
        "DpRankAnswered": [None, 1],
    },
    "peer": {"ProbeAnswered": [0, 1]},
    "collective": {"RankEntered": [(0, 2, "min"), (1, 2, "min"), (1, 2, "max")]},
    "router": {"LegFailed": [("prefill", "boom"), ("decode", "boom")]},
}

# A new guard changes every draw. If a state is then not reached, add a seed.
DRAWS = [random.Random(seed) for seed in (0, 3)]
OBSERVATIONS = [
    type("Seen", (), {name: draw.random() < n / 7 for name in sorted(OBSERVED)})()
    for draw in DRAWS
    for n in range(8)
]
DETAILS |= {
    role: dict.fromkeys(REFERENCE.roles[role].facts, OBSERVATIONS) for role in ("attempt", "ending")
}

LIMITS = {"outstanding": 2, "attempt": 6, "puts": 3, "rivals": 1, "guesses": 1}
"""Counters that grow without end are walked up to here."""


def examples(role: str) -> list[tuple[str, Any]]:
    details = DETAILS.get(role, {})
    return [
        (fact, detail)
        for fact in REFERENCE.roles[role].facts
        for detail in details.get(fact, [None])
    ]


def outcome(machine: Machine, state: Any, fact: str, detail: Any) -> tuple[Any, Any]:
    try:
        return machine.step(state, fact, detail)
    except IllegalFact as error:
        return state, str(error)


def outcome_in_view(view: View, state: Any, fact: str, detail: Any) -> tuple[Any, Any]:
    view.restore(state)
    try:
        actions = view.offer(fact, detail)
    except IllegalFact as error:
        return view.local, str(error)
    return view.local, actions


def reachable(machine: Machine) -> list[Any]:
    """Every state that the examples lead to, breadth first."""
    found = [STARTS.get(machine.role.name, ABSENT)]
    known = set(found)
    for state in found:
        for fact, detail in examples(machine.role.name):
            after, _ = outcome(machine, state, fact, detail)
            is_in_limits = all(getattr(after, name, 0) <= most for name, most in LIMITS.items())
            if after not in known and is_in_limits:
                known.add(after)
                found.append(after)
    return found


@pytest.mark.parametrize("role", ["attempt", "ending"])
def test_the_memoized_choice_of_a_row_is_the_tables(role: str) -> None:
    machine = Machine(role, REFERENCE)
    states = reachable(machine)
    assert {state[0] for state in states} == set(machine.role.states)
    for state in states:
        for fact, seen in examples(role):
            memoized = machine.decide(state, fact, seen)
            assert memoized == machine.step(state, fact, seen), (state, fact)


def walks() -> Iterator[Any]:
    """Each role under each profile; profiles with the same rows and numbers are walked once."""
    for role in REFERENCE.roles:
        seen: list[Any] = []
        for profile in PROTOCOL.profiles.values():
            what = (profile.roles[role].cells, profile["register_attempts"])
            if what not in seen:
                seen.append(what)
                yield pytest.param(role, profile, id=f"{role}-{profile.name}")


@pytest.mark.parametrize(("role", "profile"), list(walks()))
@pytest.mark.slow
def test_view_and_table_agree_on_every_state_and_fact(role: str, profile: Profile) -> None:
    machine = Machine(role, profile)
    view = as_transitions(role, profile)
    states = reachable(machine)
    for state in states:
        for fact, detail in examples(role):
            expected = outcome(machine, state, fact, detail)
            assert outcome_in_view(view, state, fact, detail) == expected, (state, fact, detail)
            assert view.state == expected[0][0], (state, fact, detail)
    seen = {state[0] for state in states}
    assert seen > {machine.role.states[0]}
    assert seen <= set(machine.role.states)


def test_a_view_shows_poll_lease_and_actions() -> None:
    view = as_transitions(SENDER, REFERENCE)
    assert view.state == "Absent"
    assert view.lease == "Unreserved"
    assert view.actions == ()
    assert view.offer("RequestOpened", 1) == (("ArmDeadline", "bootstrap"),)
    view.model.PagesReserved()
    assert view.state == "Bootstrapping"
    assert view.lease == "Reserved"
    assert view.actions == ()
    view.model.AbortRequested(detail="client_left")
    assert view.state == "Failed"
    assert view.lease == "Released"
    assert view.local.cause == "client_left"
    assert view.actions[-1] == ("ReleasePages", None)


def test_an_illegal_fact_raises_the_same_error_and_moves_nothing() -> None:
    seen: list[str] = []
    view = as_transitions(SENDER, REFERENCE)
    view.machine.after_state_change = lambda event: seen.append(event.event.name)
    view.offer("RequestOpened", 1)
    before = view.local
    for illegal in (lambda: view.offer("WritePosted", True), lambda: view.model.WritePosted(True)):
        with pytest.raises(
            IllegalFact, match=r"^WritePosted is illegal for a sender in Bootstrapping$"
        ):
            illegal()
        assert view.state == "Bootstrapping"
        assert view.local == before
        assert view.actions == ()
    view.offer("DestinationRegistered", (0, 1))
    with pytest.raises(IllegalFact, match=r"^WritePosted is illegal for a sender in Transferring$"):
        view.offer("WritePosted", True)  # the poll would allow it, the lease does not
    assert view.state == "WaitingForInput"
    assert view.local.poll == "WaitingForInput"
    assert seen == ["RequestOpened", "DestinationRegistered"]


def test_callbacks_see_what_was_decided() -> None:
    seen: list[Any] = []
    view = as_transitions(SENDER, REFERENCE)
    view.machine.on_enter_Failed(
        lambda event: seen.append((event.model.state, view.lease, view.actions))
    )
    view.machine.on_exit_Absent(lambda event: seen.append(event.event.name))
    view.offer("RequestOpened", 1)
    view.offer("AbortRequested", "client_left")
    actions = (
        ("CancelDeadline", "bootstrap"),
        ("CancelDeadline", "transfer"),
        ("NotifyDecode", "Failed"),
    )
    assert seen == ["RequestOpened", ("Failed", "Released", actions)]


def test_the_users_object_becomes_the_model() -> None:
    class Request:
        def __init__(self) -> None:
            self.entered: list[str] = []

        def on_enter_Retired(self, event: Any) -> None:  # noqa: N802
            self.entered.append(event.event.name)

    request: Any = Request()
    view = as_transitions(SENDER, REFERENCE, request)
    assert view.model is request
    assert request.view is view
    for fact, detail in [
        ("RequestOpened", 1),
        ("PagesReserved", None),
        ("DestinationRegistered", (0, 1)),
        ("WritePosted", True),
        ("AbortRequested", "client_left"),
        ("Cleared", None),
    ]:
        view.offer(fact, detail)
    assert request.state == "Failed"
    assert view.lease == "Draining"
    assert request.entered == []
    request.WriteSettled()  # the lease is quiet, so a joint row retires the cleared room
    assert request.state == "Retired"
    assert view.lease == "Released"
    assert request.entered == ["WriteSettled"]
    assert view.actions == (("ReleasePages", None), ("ArmDeadline", "tombstone"))


def test_a_fact_offered_by_a_callback_waits_its_turn() -> None:
    view = as_transitions(SENDER, REFERENCE)
    view.machine.on_enter_WaitingForInput(
        lambda event: event.model.AbortRequested("changed_its_mind")
    )
    view.offer("RequestOpened", 1)
    view.offer("DestinationRegistered", (0, 1))
    assert view.state == "Failed"
    assert view.local.arrived == 1
    assert view.local.cause == "changed_its_mind"


def test_a_callback_that_raises_undoes_its_step() -> None:
    def refuse(event: Any) -> None:
        raise RuntimeError(f"not {event.transition.dest}")

    view = as_transitions(SENDER, REFERENCE)
    view.machine.on_enter_WaitingForInput(refuse)
    view.offer("RequestOpened", 1)
    before = view.local
    with pytest.raises(RuntimeError, match=r"^not WaitingForInput$"):
        view.offer("DestinationRegistered", (0, 1))
    assert view.state == "Bootstrapping"
    assert view.local == before
    view.offer("AbortRequested", "client_left")
    assert view.state == "Failed"


def test_an_ignored_fact_has_no_actions() -> None:
    view = as_transitions(SENDER, REFERENCE)
    view.offer("RequestOpened", 1)
    before = view.local
    # This state has rows for the fact, but no guard holds.
    assert view.offer("DeadlineReached", "transfer") == ()
    assert view.offer("WriteCompleted") == ()  # no row in this state
    assert view.state == "Bootstrapping"
    assert view.local == before


def test_a_fact_without_rows_under_this_profile_is_known_all_the_same() -> None:
    view = as_transitions(SENDER, SGLANG)
    view.offer("RequestOpened", 1)
    assert view.offer("PeerSuspected") == ()
    assert view.state == "Bootstrapping"


def test_a_wrong_fact_is_named() -> None:
    with pytest.raises(BadInput) as wrong:
        as_transitions(SENDER, REFERENCE).offer("WritePost")
    assert str(wrong.value) == "role 'sender' has no fact 'WritePost' (did you mean 'WritePosted'?)"


def test_without_the_library_the_error_names_the_fix(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "transitions", None)
    with pytest.raises(ImportError, match=r"pip install '/path/to/kvpoll\[transitions\]'"):
        as_transitions(SENDER, REFERENCE)


def test_the_librarys_own_diagrams_work() -> None:
    from transitions.extensions import GraphMachine

    mermaid = partial(GraphMachine, graph_engine="mermaid", show_conditions=True)
    view = as_transitions(SENDER, REFERENCE, machine_class=mermaid)
    drawn = view.machine.get_graph().draw(None)
    assert "Bootstrapping --> WaitingForInput: DestinationRegistered [arrival_completes]" in drawn
    assert "Announced --> Failed: RequestOpened [abort_was_asked]" in drawn


def test_callbacks_are_registered_by_name_and_a_wrong_name_is_refused() -> None:
    profile = load().profile("reference")
    seen = []
    names = ("before_state_change", "on_enter_Bootstrapping", "after_state_change")
    view = as_transitions(
        "sender", profile, **{name: lambda event, name=name: seen.append(name) for name in names}
    )
    view.offer("RequestOpened", 1)
    assert tuple(seen) == names
    with pytest.raises(BadInput, match="unknown callback"):
        as_transitions("sender", profile, on_enter_Nothing=print)
