"""Stories of rooms: build, feed facts, and assert the whole state and all actions after each.

The smaller machines are in test_machine_roles.py, and random sequences of facts in
test_machine_any_facts.py.
"""

from __future__ import annotations

import pytest
from unit.statemachine.room_stories import (
    ABORT,
    FIRST,
    PROTOCOL,
    REFERENCE,
    SECOND,
    SGLANG,
    STOP_RECEIVING,
    TEXT,
    Story,
    exposed,
    opened_sender,
    sending,
    waiting_receiver,
    with_defect,
)

from kvpoll.spec.protocol import parse
from kvpoll.spec.source import BadInput, Source
from kvpoll.spec.vocabulary import Action, Fact, Incarnation
from kvpoll.statemachine import ABSENT, Local, RoomMachine

STOP_TIMERS = "CancelDeadline(bootstrap) CancelDeadline(transfer)"


def test_a_sender_that_succeeds() -> None:
    story = sending()
    story.assert_step("WritePosted", True, outstanding=2, last=True)
    story.assert_step("WriteCompleted", outstanding=1)
    story.assert_step(
        "WriteCompleted",
        None,
        "CancelDeadline(transfer) NotifyDecode(Success) ReleasePages",
        poll="Success",
        lease="Released",
        outstanding=0,
    )
    story.assert_step("Cleared", None, "ArmDeadline(tombstone)", poll="Retired")
    story.assert_step("DeadlineReached", "tombstone", **ABSENT._asdict())
    assert story.room == REFERENCE.sender.absent(FIRST)


def test_a_sender_waits_for_every_destination() -> None:
    story = Story(REFERENCE.sender)
    story.assert_step(
        "RequestOpened", 2, "ArmDeadline(bootstrap)", poll="Bootstrapping", owned=True, expected=2
    )
    story.assert_step("DestinationRegistered", (1, 2), arrived=0b10)
    story.assert_step("DestinationRegistered", (1, 2))  # the same one again
    actions = "CancelDeadline(bootstrap) ArmDeadline(transfer)"
    story.assert_step(
        "DestinationRegistered", (0, 2), actions, poll="WaitingForInput", arrived=0b11
    )


def test_destinations_may_come_before_the_request() -> None:
    story = Story(REFERENCE.sender)
    story.assert_step(
        "DestinationRegistered", (0, 1), "ArmDeadline(announced)", poll="Announced", arrived=1
    )
    actions = "CancelDeadline(announced) ArmDeadline(transfer)"
    story.assert_step("RequestOpened", 1, actions, poll="WaitingForInput", owned=True, expected=1)


def test_a_room_that_is_never_opened_becomes_a_tombstone() -> None:
    """Held destinations must not stay for ever, and decode must not wait for its own timeout."""
    story = Story(REFERENCE.sender)
    story.assert_step(
        "DestinationRegistered", (0, 1), "ArmDeadline(announced)", poll="Announced", arrived=1
    )
    actions = "NotifyDecode(Failed) ArmDeadline(tombstone)"
    story.assert_step("DeadlineReached", "announced", actions, poll="Retired", cause="never_opened")


def test_abort_drains_before_release_and_before_the_acknowledgement() -> None:
    """An acknowledgement means that no write runs and none will start (sglang#24527)."""
    story = sending(writes=2)
    story.assert_step(
        "PeerAborted",
        ABORT,
        STOP_TIMERS,
        poll="Failed",
        lease="Draining",
        asked=1,
        cause="client_left",
    )
    story.assert_step("WriteCompleted", outstanding=1)
    story.assert_step(
        "WriteCompleted", None, "ReleasePages AcknowledgeAbort", outstanding=0, lease="Released"
    )
    story.assert_step("PeerAborted", ABORT, "AcknowledgeAbort(0)")  # asked again, answered at once


def test_a_failed_write_may_still_be_running() -> None:
    story = sending(writes=2)
    actions = "CancelDeadline(transfer) NotifyDecode(Failed)"
    story.assert_step(
        "WriteFailed", None, actions, poll="Failed", lease="Draining", cause="transfer_error"
    )
    story.assert_step("PeerAborted", ABORT, asked=1)
    story.assert_step("WriteCompleted", outstanding=1)
    story.assert_step("Cleared", cleared=True)
    retired = "ReleasePages AcknowledgeAbort ArmDeadline(tombstone)"
    story.assert_step(
        "WriteSettled", None, retired, poll="Retired", outstanding=0, lease="Released"
    )


def test_an_abort_on_prefill_reaches_decode() -> None:
    story = opened_sender()
    actions = f"{STOP_TIMERS} NotifyDecode(Failed) ReleasePages"
    story.assert_step(
        "AbortRequested",
        "client_left",
        actions,
        poll="Failed",
        lease="Released",
        cause="client_left",
    )
    story.assert_step("AbortRequested", "once_more")  # the first cause is the one that is reported
    # a late joiner
    story.assert_step("DestinationRegistered", (0, 1), "AnswerDecode(('Failed', 0))", arrived=1)


def test_a_sender_times_out_while_it_waits_for_decode() -> None:
    story = opened_sender()
    story.assert_step("DeadlineReached", "transfer")  # the timer of another phase
    actions = "NotifyDecode(Failed) ReleasePages"
    story.assert_step(
        "DeadlineReached",
        "bootstrap",
        actions,
        poll="Failed",
        cause="bootstrap_timeout",
        lease="Released",
    )


def test_a_sender_times_out_while_it_writes() -> None:
    story = sending()
    story.assert_step("DeadlineReached", "bootstrap")  # the timer of another phase
    actions = "NotifyDecode(Failed)"
    story.assert_step(
        "DeadlineReached",
        "transfer",
        actions,
        poll="Failed",
        cause="transfer_timeout",
        lease="Draining",
    )


def test_late_metadata_meets_a_tombstone() -> None:
    """In SGLang the same message makes the room WaitingForInput again, see below."""
    story = opened_sender()
    story.assert_step(
        "AbortRequested",
        "client_left",
        f"{STOP_TIMERS} NotifyDecode(Failed) ReleasePages",
        poll="Failed",
        lease="Released",
        cause="client_left",
    )
    story.assert_step("Cleared", None, "ArmDeadline(tombstone)", poll="Retired")
    story.assert_step("DestinationRegistered", (0, 1), "AnswerDecode(('Failed', 0))")


def test_an_early_abort_is_remembered() -> None:
    """Decode gives up before prefill has received the request."""
    story = Story(REFERENCE.sender)
    story.assert_step(
        "PeerAborted",
        ABORT,
        "ArmDeadline(announced) AcknowledgeAbort(0)",
        poll="Announced",
        asked=1,
        cause="client_left",
    )
    actions = "CancelDeadline(announced) AcknowledgeAbort"
    story.assert_step(
        "RequestOpened", 1, actions, poll="Failed", lease="Released", owned=True, expected=1
    )


def test_a_second_live_use_of_a_room_is_refused() -> None:
    """Routers and parallel sampling hand out one room twice; the first request must not notice."""
    story = sending()
    before = story.room
    room, actions = REFERENCE.sender.step_room(before, Fact("RequestOpened", SECOND, 1))
    assert room is before
    assert actions == (Action("RejectRequest", SECOND),)


def test_a_tombstone_gives_way_to_a_newer_attempt() -> None:
    story = Story(REFERENCE.sender)
    story.assert_step(
        "DestinationRegistered", (0, 1), "ArmDeadline(announced)", poll="Announced", arrived=1
    )
    actions = "NotifyDecode(Failed) ArmDeadline(tombstone)"
    story.assert_step("DeadlineReached", "announced", actions, poll="Retired", cause="never_opened")
    room, actions = REFERENCE.sender.step_room(story.room, Fact("RequestOpened", SECOND, 1))
    assert room == (SECOND, Local(poll="Bootstrapping", owned=True, expected=1))
    assert actions == (Action("ArmDeadline", SECOND, "bootstrap"),)


def test_facts_for_an_older_attempt_are_answered_and_change_nothing() -> None:
    story = Story(REFERENCE.sender, SECOND)
    story.assert_step(
        "RequestOpened", 1, "ArmDeadline(bootstrap)", poll="Bootstrapping", owned=True, expected=1
    )
    story.assert_step("PeerAborted", ABORT, "AcknowledgeAbort(0)", whom=FIRST)
    story.assert_step("DestinationRegistered", (0, 1), "AnswerDecode(('Failed', 0))", whom=FIRST)
    for kind, detail in (
        ("WriteCompleted", None),
        ("DeadlineReached", "bootstrap"),
        ("AbortRequested", "late"),
    ):
        story.assert_step(kind, detail, whom=FIRST)


def test_facts_for_an_earlier_epoch_change_nothing() -> None:
    restarted = FIRST._replace(epoch=1)
    story = Story(REFERENCE.sender, restarted)
    story.assert_step("DestinationRegistered", (0, 1), "AnswerDecode(('Failed', 0))", whom=FIRST)
    assert story.room == REFERENCE.sender.absent(restarted)
    story.assert_step(
        "RequestOpened", 1, "ArmDeadline(bootstrap)", poll="Bootstrapping", owned=True, expected=1
    )
    story.assert_step("PeerAborted", ABORT, "AcknowledgeAbort(0)", whom=FIRST)
    room, actions = story.machine.step_room(story.room, Fact("PeerAborted", FIRST, ABORT))
    assert room is story.room
    assert actions == (Action("AcknowledgeAbort", FIRST, 0),)


def test_a_dp_conflict_fails_the_request_at_once() -> None:
    story = opened_sender()
    before = story.room
    room, actions = story.machine.step_room(
        before, Fact("DpConflictFound", FIRST, "dp rank 1, decode asks 0")
    )
    assert room.local.poll == "Failed"
    assert room.local.lease == "Released"
    assert room.local.cause == "dp rank 1, decode asks 0"
    assert Action("ReleasePages", FIRST) in actions
    assert Action("CancelDeadline", FIRST, "bootstrap") in actions


def test_the_outcome_is_sent_again_when_the_link_is_back() -> None:
    """Otherwise one dropped completion notice would hang the receiver."""
    story = sending(writes=0)
    story.assert_step(
        "WritePosted", True, poll="Transferring", lease="Exposed", outstanding=1, last=True
    )
    actions = "CancelDeadline(transfer) NotifyDecode(Success) ReleasePages"
    story.assert_step(
        "WriteCompleted", None, actions, poll="Success", lease="Released", outstanding=0
    )
    story.assert_step("LinkRestored", None, "NotifyDecode(Success)")
    story.assert_step("Cleared", None, "ArmDeadline(tombstone)", poll="Retired")
    story.assert_step("LinkRestored", None, "NotifyDecode(Success)")


@pytest.mark.parametrize(
    ("fact", "actions"),
    [("PeerSuspected", f"{STOP_TIMERS} NotifyDecode(Failed)"), ("PeerDied", STOP_TIMERS)],
    ids=["suspected", "dead"],
)
def test_a_sender_notices_that_decode_is_gone(fact: str, actions: str) -> None:
    """SGLang's prefill never checks whether decode is alive."""
    story = sending()
    story.assert_step(fact, None, actions, poll="Failed", lease="Draining", cause="decode_lost")
    story.assert_step("WriteSettled", None, "ReleasePages", lease="Released", outstanding=0)


def test_illegal_facts_move_nothing() -> None:
    story = Story(REFERENCE.sender)
    story.assert_refuses("WritePosted", True)
    story.assert_refuses("PagesReserved")
    story.assert_step(
        "RequestOpened", 1, "ArmDeadline(bootstrap)", poll="Bootstrapping", owned=True, expected=1
    )
    for kind, detail in (("WritePosted", True), ("Cleared", None), ("RequestOpened", 1)):
        story.assert_refuses(kind, detail)
    complete = "CancelDeadline(bootstrap) ArmDeadline(transfer)"
    story.assert_step("DestinationRegistered", (0, 1), complete, poll="WaitingForInput", arrived=1)
    # The poll allows a write, but no source pages are reserved.
    story.assert_refuses("WritePosted", True)
    story.assert_step("PagesReserved", lease="Reserved")
    story.assert_step(
        "WritePosted", True, poll="Transferring", lease="Exposed", outstanding=1, last=True
    )


# --- prefill senders as SGLang has them -----------------------------------------------------------


def cleared_sglang_sender() -> Story:
    story = opened_sender(SGLANG)
    actions = f"{STOP_TIMERS} ReleasePages"  # decode is not notified
    story.assert_step(
        "AbortRequested",
        "client_left",
        actions,
        poll="Failed",
        lease="Released",
        cause="client_left",
    )
    story.assert_step("Cleared", **ABSENT._asdict())
    return story


def test_sglang_late_metadata_resurrects_a_room() -> None:
    story = cleared_sglang_sender()
    story.assert_step("DestinationRegistered", (0, 1), poll="WaitingForInput", arrived=1)
    assert not story.room.local.owned


def test_sglang_success_turns_into_failed() -> None:
    story = sending(SGLANG, writes=0)
    story.assert_step(
        "WritePosted", True, poll="Transferring", lease="Exposed", outstanding=1, last=True
    )
    actions = "CancelDeadline(transfer) NotifyDecode(Success) ReleasePages"
    story.assert_step(
        "WriteCompleted", None, actions, poll="Success", lease="Released", outstanding=0
    )
    story.assert_step("AbortRequested", "client_left", poll="Failed", cause="client_left")


def test_sglang_source_pages_go_at_once_while_writes_read_them() -> None:
    story = sending(SGLANG)
    actions = f"{STOP_TIMERS} ReleasePages"
    story.assert_step(
        "AbortRequested", "client_left", actions, poll="Failed", lease="Reused", cause="client_left"
    )
    assert story.room.local.outstanding == 1
    story.assert_step("PeerAborted", ABORT, asked=1)
    story.assert_step("WriteCompleted", None, "AcknowledgeAbort", lease="Released", outstanding=0)


def test_sglang_an_early_abort_is_forgotten() -> None:
    story = Story(SGLANG.sender)
    story.assert_step("PeerAborted", ABORT, "AcknowledgeAbort(0)")
    story.assert_step(
        "RequestOpened", 1, "ArmDeadline(bootstrap)", poll="Bootstrapping", owned=True, expected=1
    )


def test_sglang_facts_hit_whatever_holds_the_room_number() -> None:
    """S2: an abort of the first use of a room number kills the second."""
    story = Story(SGLANG.sender, SECOND)
    story.assert_step(
        "RequestOpened", 1, "ArmDeadline(bootstrap)", poll="Bootstrapping", owned=True, expected=1
    )
    actions = f"{STOP_TIMERS} AcknowledgeAbort"
    gone = {"poll": "Failed", "lease": "Released", "asked": 1, "cause": "client_left"}
    story.assert_step("PeerAborted", ABORT, actions, whom=FIRST, **gone)


def test_sglang_two_requests_share_one_room() -> None:
    story = sending(SGLANG)
    room, actions = SGLANG.sender.step_room(story.room, Fact("RequestOpened", SECOND, 1))
    assert room.incarnation == SECOND
    assert room.local == story.room.local
    assert actions == ()


def test_sglang_a_request_adopts_a_resurrected_room() -> None:
    story = cleared_sglang_sender()
    story.assert_step("DestinationRegistered", (0, 1), poll="WaitingForInput", arrived=1)
    story.assert_step("RequestOpened", 1, owned=True, whom=SECOND)


# --- one rule at a time ---------------------------------------------------------------------------


def test_with_a_defect_pages_are_released_as_soon_as_a_request_fails() -> None:
    story = exposed(with_defect("pages-reused-at-once"))
    actions = f"{STOP_RECEIVING} NotifyPrefill(Abort) ReleasePages"
    story.assert_step(
        "AbortRequested",
        "client_left",
        actions,
        poll="Failed",
        lease="Released",
        cause="client_left",
    )


def test_with_a_defect_prefill_does_not_report_its_aborts() -> None:
    story = opened_sender(with_defect("prefill-failures-stay-on-prefill"))
    actions = f"{STOP_TIMERS} ReleasePages"
    story.assert_step(
        "AbortRequested",
        "client_left",
        actions,
        poll="Failed",
        lease="Released",
        cause="client_left",
    )


def test_with_a_defect_a_receiver_repeats_no_message() -> None:
    """That holds for a running request, a failed one and a tombstone."""
    machines = with_defect("lost-messages-stay-lost")
    story = exposed(machines)
    story.assert_step("LinkRestored")
    actions = f"{STOP_RECEIVING} NotifyPrefill(Abort) ArmDeadline(drain)"
    story.assert_step(
        "AbortRequested",
        "client_left",
        actions,
        poll="Failed",
        lease="Draining",
        cause="client_left",
    )
    story.assert_step("LinkRestored")
    early = waiting_receiver(machines)
    actions = f"{STOP_RECEIVING} NotifyPrefill(Abort)"
    early.assert_step("AbortRequested", "client_left", actions, poll="Failed", cause="client_left")
    early.assert_step("Cleared", None, "ArmDeadline(tombstone)", poll="Retired")
    early.assert_step("LinkRestored")


@pytest.mark.parametrize("succeeds", [True, False])
def test_with_a_defect_a_sender_reports_its_outcome_only_once(succeeds: bool) -> None:
    story = sending(with_defect("lost-messages-stay-lost"), writes=0)
    if succeeds:
        story.assert_step(
            "WritePosted", True, poll="Transferring", lease="Exposed", outstanding=1, last=True
        )
        actions = "CancelDeadline(transfer) NotifyDecode(Success) ReleasePages"
        story.assert_step(
            "WriteCompleted", None, actions, poll="Success", lease="Released", outstanding=0
        )
    else:
        actions = f"{STOP_TIMERS} NotifyDecode(Failed) ReleasePages"
        story.assert_step(
            "AbortRequested", "x", actions, poll="Failed", lease="Released", cause="x"
        )
    story.assert_step("LinkRestored")
    story.assert_step("Cleared", None, "ArmDeadline(tombstone)", poll="Retired")
    story.assert_step("LinkRestored")


# --- how a room is stepped ------------------------------------------------------------------------


def test_a_step_that_changes_nothing_returns_the_very_same_room() -> None:
    story = sending()
    for kind, detail in (
        ("DestinationRegistered", (0, 1)),
        ("DeadlineReached", "bootstrap"),
        ("LinkRestored", None),
    ):
        for _ in range(2):
            room, actions = story.machine.step_room(
                story.room, Fact(kind, Incarnation(7, 0, 0), detail)
            )
            assert room is story.room
            assert actions == ()


def test_actions_alone_do_not_make_a_new_room() -> None:
    story = exposed()
    room, actions = story.machine.step_room(story.room, Fact("LinkRestored", FIRST))
    assert room is story.room
    assert actions == (Action("SendMetadata", FIRST),)


def test_an_absent_room_takes_the_identity_of_its_first_fact() -> None:
    room, actions = REFERENCE.sender.step_room(
        REFERENCE.sender.absent(FIRST), Fact("RequestOpened", SECOND, 1)
    )
    assert room.incarnation == SECOND
    assert room.local.poll == "Bootstrapping"
    assert actions == (Action("ArmDeadline", SECOND, "bootstrap"),)


def test_rooms_in_the_same_phase_share_one_local_state() -> None:
    machine = REFERENCE.sender
    rooms = []
    for number in range(100):
        own = Incarnation(number, 0, 0)
        room, _ = machine.step_room(machine.absent(own), Fact("RequestOpened", own, 1))
        rooms.append(room)
    assert len({id(room.local) for room in rooms}) == 1
    assert len({room.incarnation for room in rooms}) == 100


def test_the_cache_of_steps_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvpoll.statemachine.machine.MEMO_LIMIT", 3)
    machine = RoomMachine("sender", PROTOCOL.profile("reference"))
    for number in range(50):
        whom = Incarnation(number, 0, 0)
        room, _ = machine.step_room(machine.absent(whom), Fact("RequestOpened", whom, 1))
        room, _ = machine.step_room(room, Fact("AbortRequested", whom, f"cause {number}"))
        assert room.local.poll == "Failed"
        assert room.local.cause == f"cause {number}"
        assert len(machine._memo) <= 4


def test_a_cycle_in_the_rows_of_pairs_is_reported() -> None:
    first = '"Success with Exposed -> Released'
    text = TEXT.replace(
        first, f'"Failed with Released if not was_cleared -> Reserved",\n  {first}', 1
    )
    machine = RoomMachine("sender", parse(Source("protocol.toml", text)).profile("reference"))
    room, _ = machine.step_room(machine.absent(FIRST), Fact("RequestOpened", FIRST, 1))
    with pytest.raises(BadInput) as refused:
        machine.step_room(room, Fact("AbortRequested", FIRST, "client_left"))
    assert str(refused.value).startswith("protocol.toml:")
    assert ": rows of pairs never come to rest from Failed with " in str(refused.value)
