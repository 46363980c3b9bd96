"""Stories of the smaller machines: registration, registry, peers, queues, collectives, router."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest
from unit.statemachine.room_stories import PROTOCOL, REFERENCE, SGLANG, spelled

from kvpoll.statemachine import STARTS, IllegalFact, Machines
from kvpoll.statemachine.states import Collective, Peer, Registration, Registry, Resolution, Routed

Step = tuple[str, Any, Any, str]
"""A fact, its detail, the whole state after it, and the actions."""


def assert_story(machines: Machines, role: str, *steps: Step) -> None:
    """Step a machine from its start, and assert the state and the actions after each fact."""
    machine = getattr(machines, role)
    state = STARTS[role]
    for fact, detail, expected, actions in steps:
        state, taken = machine.step(state, fact, detail)
        assert state == expected, fact
        assert spelled(taken) == actions, fact


def assert_illegal(
    machines: Machines, role: str, state: Any, fact: str, detail: Any = None
) -> None:
    with pytest.raises(IllegalFact) as refused:
        getattr(machines, role).step(state, fact, detail)
    assert str(refused.value) == f"{fact} is illegal for a {role} in {state[0]}"


def failing_registration(last: str, actions: str) -> list[Step]:
    steps: list[Step] = [("Started", None, Registration("Registering", 1), "SendRegistration")]
    for attempt in range(1, 5):
        steps.append(("RegistrationFailed", None, Registration("Registering", attempt), "ArmRetry"))
        steps.append(
            ("RetryDue", None, Registration("Registering", attempt + 1), "SendRegistration")
        )
    return [*steps, ("RegistrationFailed", None, Registration(last, 5), actions)]


def test_registration_is_tried_five_times_and_then_slowly_for_ever() -> None:
    """sglang#25125: a single attempt before the server listens leaves a rank unknown for ever."""
    assert_story(
        REFERENCE,
        "registration",
        *failing_registration("Exhausted", "ArmRetry"),
        ("RetryDue", None, Registration("Exhausted", 5), "SendRegistration"),
        ("RegistrationFailed", None, Registration("Exhausted", 5), "ArmRetry"),
        ("RegistrationAccepted", None, Registration("Registered", 5), ""),
        ("ServerRestarted", None, Registration("Registering", 1), "SendRegistration"),
        ("RegistrationAccepted", None, Registration("Registered", 1), ""),
    )
    assert_illegal(REFERENCE, "registration", Registration("Registered", 1), "Started")
    assert_illegal(REFERENCE, "registration", Registration(), "RegistrationAccepted")


def test_sglang_serves_unregistered() -> None:
    assert_story(
        SGLANG,
        "registration",
        *failing_registration("Exhausted", ""),
        ("RetryDue", None, Registration("Exhausted", 5), ""),
    )
    assert_story(
        Machines(PROTOCOL, PROTOCOL.profile("before-sglang-25125")),
        "registration",
        ("Started", None, Registration("Registering", 1), "SendRegistration"),
        ("RegistrationFailed", None, Registration("Exhausted", 1), ""),
    )


REGISTERED: list[Step] = [
    ("Started", None, Registration("Registering", 1), "SendRegistration"),
    ("RegistrationAccepted", None, Registration("Registered", 1), ""),
]
GOODBYE = "SendUnregistration"


@pytest.mark.parametrize("machines", [REFERENCE, SGLANG])
def test_a_rank_that_leaves_unregisters_and_is_never_registered_again(machines: Machines) -> None:
    leaving = Registration("Leaving", 1)
    left = Registration("Left", 1)
    ignored: list[Step] = [
        (fact, None, left, "")
        for fact in ("RetryDue", "ServerRestarted", "LeaveRequested", "Started")
    ]
    assert_story(
        machines,
        "registration",
        *REGISTERED,
        ("LeaveRequested", None, leaving, GOODBYE),
        ("ServerRestarted", None, leaving, ""),
        ("LeaveRequested", None, leaving, ""),
        ("UnregistrationAnswered", None, left, ""),
        ("UnregistrationAnswered", None, left, ""),
        *ignored,
    )
    assert_illegal(
        machines, "registration", Registration("Registered", 1), "UnregistrationAnswered"
    )
    assert_illegal(machines, "registration", leaving, "Started")


@pytest.mark.parametrize("answer", ["RegistrationAccepted", "RegistrationFailed"])
def test_a_put_that_was_under_way_may_list_a_leaving_rank_again(answer: str) -> None:
    """A PUT that timed out may have been applied, so either answer is followed by a DELETE."""
    leaving = Registration("Leaving", 1)
    left = Registration("Left", 1)
    again: list[Step] = [
        (answer, None, leaving, "SendUnregistration"),
        ("UnregistrationAnswered", None, left, ""),
    ]
    begun = [REGISTERED[0], ("LeaveRequested", None, leaving, GOODBYE)]
    assert_story(REFERENCE, "registration", *begun, *again, ("RetryDue", None, left, ""))
    assert_story(
        REFERENCE, "registration", *begun, ("UnregistrationAnswered", None, left, ""), *again
    )


def test_a_rank_that_never_registered_leaves_without_a_call() -> None:
    assert_story(
        REFERENCE,
        "registration",
        ("LeaveRequested", None, Registration("Left"), ""),
        ("Started", None, Registration("Left"), ""),
    )


def test_an_exhausted_rank_leaves_too() -> None:
    assert_story(
        REFERENCE,
        "registration",
        *failing_registration("Exhausted", "ArmRetry"),
        ("LeaveRequested", None, Registration("Leaving", 5), GOODBYE),
        ("RetryDue", None, Registration("Leaving", 5), ""),
    )


def test_the_registry_is_ready_when_every_rank_is_there() -> None:
    once = (("tp0", 0),)
    both = (("tp0", 0), ("tp1", 0))
    assert_story(
        REFERENCE,
        "registry",
        ("RouteRequested", None, Registry(), "AnswerNotReady"),
        ("RankRegistered", ("tp0", 0, 2), Registry("Partial", once, 1), "AnswerRoute"),
        # a repeated PUT
        ("RankRegistered", ("tp0", 0, 2), Registry("Partial", once, 2), "AnswerRoute"),
        ("RouteRequested", None, Registry("Partial", once, 2), "AnswerNotReady"),
        ("RankRegistered", ("tp1", 0, 2), Registry("Ready", both, 3), "AnswerRoute"),
        ("RouteRequested", None, Registry("Ready", both, 3), "AnswerRoute"),
        ("RouteRequested", "tp1", Registry("Ready", both, 3), "AnswerRoute"),
        ("RouteRequested", "tp2", Registry("Ready", both, 3), "AnswerUnknownRank"),
        (
            "RankRegistered",
            ("tp1", 1, 2),
            Registry("Ready", (("tp0", 0), ("tp1", 1)), 4),
            "AnswerRoute",
        ),
    )


def test_a_rank_that_leaves_on_purpose_is_no_longer_listed() -> None:
    one = (("tp0", 0),)
    both = (("tp0", 0), ("tp1", 0))
    later = (("tp0", 0), ("tp1", 1))
    assert_story(
        REFERENCE,
        "registry",
        ("RankUnregistered", ("tp0", 0), Registry(), "AnswerUnknownRank"),
        ("RankRegistered", ("tp0", 0, 2), Registry("Partial", one, 1), "AnswerRoute"),
        ("RankRegistered", ("tp1", 0, 2), Registry("Ready", both, 2), "AnswerRoute"),
        ("RankUnregistered", ("tp2", 0), Registry("Ready", both, 2), "AnswerUnknownRank"),
        ("RankRegistered", ("tp1", 1, 2), Registry("Ready", later, 3), "AnswerRoute"),
        # its predecessor's goodbye
        ("RankUnregistered", ("tp1", 0), Registry("Ready", later, 3), "AnswerStale"),
        ("RankUnregistered", ("tp1", 1), Registry("Partial", one, 2, draining=True), "AnswerRoute"),
        ("RankUnregistered", ("tp0", 0), Registry(), "AnswerRoute"),
    )


def test_sglang_counts_puts_so_a_repeated_one_makes_the_registry_ready_too_early() -> None:
    """One rank registers twice, and a lookup of the other gets a 404."""
    once = (("tp0", 0),)
    assert_story(
        SGLANG,
        "registry",
        ("RankRegistered", ("tp0", 0, 2), Registry("Partial", once, 1), "AnswerRoute"),
        ("RankRegistered", ("tp0", 0, 2), Registry("Ready", once, 2), "AnswerRoute"),
        ("RouteRequested", "tp1", Registry("Ready", once, 2), "AnswerUnknownRank"),
    )


def test_an_entry_of_a_dp_rank_expires() -> None:
    known = STARTS["dp_entry"]._replace(state="Known", rank=1)
    unknown = STARTS["dp_entry"]._replace(rank=1)
    assert_story(
        REFERENCE,
        "dp_entry",
        ("DpRankRegistered", 1, known, "ArmDeadline(entry)"),
        ("DpRankQueried", None, known, "AnswerRoute"),
    )
    state, actions = REFERENCE.dp_entry.step(known, "EntryExpired")
    assert state.state == unknown.state
    assert actions == ()


def test_a_dp_rank_is_derived_from_the_room_where_prefill_follows_it() -> None:
    assert_story(
        REFERENCE, "resolution", ("TopologyLearned", (1, False, 0), Resolution("Resolved", 0), "")
    )
    assert_story(
        REFERENCE, "resolution", ("TopologyLearned", (4, True, 3), Resolution("Resolved", 3), "")
    )


def test_a_dp_rank_is_asked_for_where_prefill_does_not_follow_the_room() -> None:
    querying = Resolution("Querying")
    asked: list[Step] = [
        ("TopologyLearned", (4, False, 3), querying, "QueryDpRank"),
        ("DpRankAnswered", None, querying, "ArmRetry"),
        ("DpRankAnswered", 2, Resolution("Resolved", 2), ""),
        ("DpRankAnswered", 1, Resolution("Resolved", 2), ""),
    ]
    assert_story(REFERENCE, "resolution", *asked)
    always = Machines(PROTOCOL, PROTOCOL.profile("reference+dp_lookup=query"))
    assert_story(
        always, "resolution", ("TopologyLearned", (4, True, 3), querying, "QueryDpRank"), *asked[1:]
    )


def test_a_peer_is_suspected_after_misses_and_dead_when_its_epoch_changes() -> None:
    assert_story(
        REFERENCE,
        "peer",
        ("ProbeAnswered", 0, Peer("Alive", 0), ""),
        ("ProbeMissed", None, Peer("Suspect", 0, 1), ""),
        ("ProbeMissed", None, Peer("Lost", 0, 2), "DeclareSuspected"),
        ("ProbeMissed", None, Peer("Lost", 0, 2), ""),
        ("ProbeAnswered", 0, Peer("Alive", 0), ""),
        ("ProbeAnswered", 1, Peer("Alive", 1), "DeclareReplaced"),
    )


def test_sglang_does_not_notice_that_a_peer_was_restarted() -> None:
    assert_story(
        SGLANG,
        "peer",
        ("ProbeAnswered", 0, Peer("Alive", 0), ""),
        ("ProbeAnswered", 1, Peer("Alive", 1), ""),
    )


def test_a_request_walks_through_the_queues_of_prefill() -> None:
    queued = STARTS["prefill_request"]._replace
    assert_story(
        REFERENCE,
        "prefill_request",
        ("RequestArrived", None, queued(state="Bootstrap"), ""),
        ("AdmissionAgreed", None, queued(state="Waiting"), ""),
        ("ForwardFinished", None, queued(state="Inflight"), ""),
        ("TransferAgreed", None, queued(state="Done"), ""),
        ("DropAgreed", None, queued(state="Done"), ""),
    )
    assert_illegal(REFERENCE, "prefill_request", queued(state="Bootstrap"), "TransferAgreed")
    assert_illegal(REFERENCE, "prefill_request", queued(state="Done"), "RequestArrived")


def test_a_request_walks_through_the_queues_of_decode() -> None:
    queued = STARTS["decode_request"]._replace
    assert_story(
        REFERENCE,
        "decode_request",
        ("RequestArrived", None, queued(state="Preallocation"), ""),
        ("MemoryGranted", None, queued(state="Transfer"), ""),
        ("TransferAgreed", None, queued(state="Running"), ""),
        ("GenerationFinished", None, queued(state="Done"), ""),
    )
    for state in ("Preallocation", "Transfer", "Running"):
        after, actions = REFERENCE.decode_request.step(queued(state=state), "DropAgreed")
        assert after == queued(state="Done")
        assert actions == ()
    assert_illegal(REFERENCE, "decode_request", queued(state="Unqueued"), "MemoryGranted")


def test_a_collective_completes_when_everyone_has_entered() -> None:
    shape = ("min", 3)
    assert_story(
        REFERENCE,
        "collective",
        ("RankEntered", (1, 2, shape), Collective("Open", 0b10, shape), ""),
        ("RankEntered", (1, 2, shape), Collective("Open", 0b10, shape), ""),
        ("RankEntered", (0, 2, shape), Collective("Complete", 0b11, shape), "DeliverDecision"),
    )
    assert_illegal(
        REFERENCE, "collective", Collective("Complete", 0b11, shape), "RankEntered", (0, 2, shape)
    )


def test_a_collective_of_different_shapes_blocks_its_ranks() -> None:
    """If queues diverge, one rank reduces three polls and the other two, and gloo hangs."""
    state, _ = REFERENCE.collective.step(Collective(), "RankEntered", (0, 2, ("min", 3)))
    state, actions = REFERENCE.collective.step(state, "RankEntered", (1, 2, ("min", 2)))
    assert state.state == "Mismatched"
    assert spelled(actions) == "BlockRanks"


def test_the_router_answers_at_the_first_failure() -> None:
    failed = Routed("Answered", "prefill aborted")
    assert_story(
        REFERENCE,
        "router",
        (
            "LegFailed",
            ("prefill", "prefill aborted"),
            failed,
            "AnswerClient(failed) CancelLeg(decode)",
        ),
        ("DecodeAnswered", None, failed, ""),
    )
    assert_story(
        REFERENCE, "router", ("DecodeAnswered", None, Routed("Answered"), "AnswerClient(ok)")
    )
    left = Routed("Answered", "client_left")
    assert_story(REFERENCE, "router", ("ClientLeft", None, left, "AnswerClient(failed) CancelLeg"))


def test_sglang_routers_wait_for_both_legs() -> None:
    """The client of a failed prefill waits until decode times out."""
    half = Routed("HalfFailed", "prefill aborted")
    assert_story(
        SGLANG,
        "router",
        ("LegFailed", ("prefill", "prefill aborted"), half, ""),
        (
            "LegFailed",
            ("decode", "waiting_timeout"),
            half._replace(state="Answered"),
            "AnswerClient(failed)",
        ),
    )


ROOT = Path(__file__).resolve().parents[3]
EXECUTORS = {
    "attempt": ["statemachine/prefill/attempts.py"],
    "ending": [
        f"statemachine/{name}.py"
        for name in (
            "decode/endings",
            "decode/successors",
            "prefill/sender",
            "prefill/registration",
        )
    ],
    "sender": ["statemachine/prefill/sender.py", "statemachine/ranks/rank.py"],
    "receiver": ["statemachine/decode/receiver.py", "statemachine/ranks/rank.py"],
    "registration": ["statemachine/prefill/registration.py"],
    "registry": ["sim/simulator/bootstrap.py"],
    "peer": ["statemachine/ranks/peers.py"],
    "collective": ["sim/schedulers/lockstep.py"],
    "router": ["sim/schedulers/router.py"],
}
"""Role -> the files that step its machines and execute their actions by name."""


@pytest.mark.parametrize("role", EXECUTORS)
def test_every_action_of_a_table_is_executed_by_some_code(role: str) -> None:
    source = "\n".join((ROOT / file).read_text() for file in EXECUTORS[role])
    executed = set(re.findall(r'"([A-Z]\w+)"', source))
    for profile in PROTOCOL.profiles.values():
        rows = [row for cell in profile.roles[role].cells.values() for row in cell]
        declared = {name for row in rows for name, _ in row.actions}
        assert declared
        assert declared <= executed, profile.name
