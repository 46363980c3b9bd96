"""The receiver's table, as the reference and as SGLang have it."""

from __future__ import annotations

import pytest
from unit.statemachine.room_stories import (
    PROTOCOL,
    REFERENCE,
    SGLANG,
    STOP_RECEIVING,
    Story,
    aborted,
    exposed,
    waiting_receiver,
)

from kvpoll.statemachine import ABSENT, Machines


def test_a_receiver_that_succeeds() -> None:
    story = exposed()
    story.assert_step("StatusReceived", (0, "Success", None), arrived=0b01)
    story.assert_step("StatusReceived", (0, "Success", None))  # a duplicate does not count (D6)
    done = {"poll": "Success", "lease": "Settled", "arrived": 0b11}
    story.assert_step("StatusReceived", (1, "Success", None), "CancelDeadline(waiting)", **done)
    story.assert_step("StatusReceived", (0, "Failed", "transfer_error"))
    story.assert_step("Cleared", None, "ArmDeadline(tombstone)", poll="Retired")
    story.assert_step("StatusReceived", (0, "Success", None))
    story.assert_step("DeadlineReached", "tombstone", **ABSENT._asdict())


def test_given_up_after_success_the_pages_come_back_and_the_success_stays() -> None:
    """Every write is known to be over, so nothing has to drain; S3 forbids to call it Failed."""
    story = exposed(ranks=0b01)
    done = {"poll": "Success", "lease": "Settled", "arrived": 1}
    story.assert_step("StatusReceived", (0, "Success", None), "CancelDeadline(waiting)", **done)
    story.assert_step("AbortRequested", "client_left", "ReleasePages", lease="Released")
    story.assert_step("AbortRequested", "client_left")
    story.assert_step("Cleared", None, "ArmDeadline(tombstone)", poll="Retired")


def test_destination_pages_wait_for_every_acknowledgement() -> None:
    """An aborted request's pages were handed to the next one while the old write was still
    arriving.
    """
    story = aborted()
    story.assert_step("Cleared", cleared=True)
    story.assert_step("AbortAcknowledged", 0, drained=0b01)
    story.assert_step("AbortAcknowledged", 0)
    orders = "CancelDeadline(drain) ReleasePages ArmDeadline(tombstone)"
    story.assert_step(
        "AbortAcknowledged", 1, orders, poll="Retired", lease="Released", drained=0b11
    )


def test_pages_without_proof_are_quarantined_and_asked_for_again() -> None:
    story = aborted(ranks=0b01)
    again = "NotifyPrefill(Abort) ArmDeadline(drain)"
    story.assert_step("DeadlineReached", "drain", f"QuarantinePages {again}", lease="Quarantined")
    story.assert_step("DeadlineReached", "drain", again)
    story.assert_step("Cleared", cleared=True)
    orders = "CancelDeadline(drain) ReleasePages ArmDeadline(tombstone)"
    story.assert_step(
        "AbortAcknowledged", 0, orders, poll="Retired", lease="Released", drained=0b01
    )


@pytest.mark.parametrize("is_quarantined", [False, True])
def test_whose_bytes_are_refused_needs_no_acknowledgement(is_quarantined: bool) -> None:
    """The fence: decode's own process places what arrives, and refuses it (tcp)."""
    story = aborted()
    story.assert_step("AbortAcknowledged", 1, drained=0b10)
    if is_quarantined:
        orders = "QuarantinePages NotifyPrefill(Abort) ArmDeadline(drain)"
        story.assert_step("DeadlineReached", "drain", orders, lease="Quarantined")
    orders = "CancelDeadline(drain) ReleasePages"
    story.assert_step("WritesRefused", None, orders, lease="Released", drained=0b11)
    story.assert_step("AbortAcknowledged", 0)
    story.assert_step("Cleared", None, "ArmDeadline(tombstone)", poll="Retired")
    story.assert_step("WritesRefused")


def test_nobody_refuses_the_writes_of_a_request_that_lives() -> None:
    story = exposed()
    story.assert_refuses("WritesRefused")


def test_pages_that_nobody_was_told_of_come_back_at_once() -> None:
    story = waiting_receiver()
    story.assert_step("PagesReserved", lease="Reserved")
    orders = f"{STOP_RECEIVING} NotifyPrefill(Abort) ReleasePages"
    story.assert_step(
        "AbortRequested",
        "client_left",
        orders,
        poll="Failed",
        lease="Released",
        cause="client_left",
    )


@pytest.mark.parametrize("timer", ["bootstrap", "admission", "waiting"])
def test_a_receiver_has_a_bound_in_every_phase(timer: str) -> None:
    """C8: SGLang's first timer starts with the metadata."""
    if timer == "bootstrap":
        story = Story(REFERENCE.receiver)
        story.assert_step(
            "RequestOpened", None, "ArmDeadline(bootstrap)", poll="Bootstrapping", owned=True
        )
    else:
        story = waiting_receiver() if timer == "admission" else exposed()
    lease = {"lease": "Draining"} if timer == "waiting" else {}
    orders = "NotifyPrefill(Abort)" + (" ArmDeadline(drain)" if lease else "")
    story.assert_step(
        "DeadlineReached", timer, orders, poll="Failed", cause=f"{timer}_timeout", **lease
    )


def test_the_siblings_of_a_dead_prefill_rank_hear_of_it_at_once() -> None:
    """They used to hear of it when the drain timer asked them for their pages, or by their own
    timer (L2).
    """
    story = exposed(ranks=0b11)
    orders = f"{STOP_RECEIVING} NotifyPrefill(Abort) ArmDeadline(drain)"
    story.assert_step(
        "PeerDied",
        0b01,
        orders,
        poll="Failed",
        lease="Draining",
        cause="prefill_lost",
        drained=0b01,
    )
    orders = "CancelDeadline(drain) ReleasePages"
    story.assert_step("PeerDied", 0b10, orders, lease="Released", drained=0b11)
    early = waiting_receiver(ranks=0b11)
    orders = f"{STOP_RECEIVING} NotifyPrefill(Abort)"
    early.assert_step("PeerDied", 0b10, orders, poll="Failed", cause="prefill_lost", drained=0b10)


def test_a_prefill_rank_that_has_done_its_part_may_go() -> None:
    """Its siblings have theirs to write yet; where they are gone too, nobody will."""
    story = exposed(ranks=0b11)
    story.assert_step("StatusReceived", (0, "Success", None), arrived=0b01)
    story.assert_step("PeerDied", 0b01, drained=0b01)
    orders = f"{STOP_RECEIVING} CancelDeadline(drain) ReleasePages"
    story.assert_step(
        "PeerDied",
        0b10,
        orders,
        poll="Failed",
        lease="Released",
        cause="prefill_lost",
        drained=0b11,
    )


def test_where_all_are_dead_nobody_is_told() -> None:
    story = exposed(ranks=0b11)
    orders = f"{STOP_RECEIVING} CancelDeadline(drain) ReleasePages"
    story.assert_step(
        "PeerDied",
        0b11,
        orders,
        poll="Failed",
        lease="Released",
        cause="prefill_lost",
        drained=0b11,
    )


def test_a_failed_set_up_stays_failed() -> None:
    """sglang#24772 is the story below; here the end of set-up finds the failure and leaves it
    alone.
    """
    story = Story(REFERENCE.receiver)
    story.assert_step(
        "RequestOpened", None, "ArmDeadline(bootstrap)", poll="Bootstrapping", owned=True
    )
    story.assert_step("SetupFinished")  # no routes yet: nothing happens
    story.assert_step(
        "RouteUnavailable",
        "no_endpoint",
        "CancelDeadline(bootstrap)",
        poll="Failed",
        cause="no_endpoint",
    )
    story.assert_step("SetupFinished")
    story.assert_step("Cleared", None, "ArmDeadline(tombstone)", poll="Retired")


def test_a_prefill_failure_ends_the_receiver() -> None:
    story = exposed()
    stop = (
        "CancelDeadline(waiting) CancelDeadline(admission) NotifyPrefill(Abort) ArmDeadline(drain)"
    )
    failed = {"poll": "Failed", "lease": "Draining", "cause": "transfer_error"}
    story.assert_step("StatusReceived", (1, "Failed", "transfer_error"), stop, **failed)


def test_metadata_is_sent_again_when_the_link_is_back() -> None:
    story = exposed()
    story.assert_step("LinkRestored", None, "SendMetadata")


def test_success_before_publication_is_not_believed() -> None:
    story = waiting_receiver(ranks=0b01)
    story.assert_step("StatusReceived", (0, "Success", None), arrived=0b01)
    assert story.room.local.poll == "WaitingForInput"


def test_a_receiver_refuses_metadata_out_of_turn() -> None:
    story = waiting_receiver()
    story.assert_refuses("MetadataSent")  # nothing is reserved yet
    story.assert_refuses("Cleared")
    story.assert_refuses("RequestOpened")


# --- decode receivers as SGLang has them ----------------------------------------------------------


def test_sglang_pages_come_back_after_a_timeout_without_proof() -> None:
    """C9: thirty seconds prove nothing about a write that is on its way."""
    story = aborted(SGLANG)
    assert SGLANG.profile.number("drain_timeout_s") == 30
    story.assert_step("DeadlineReached", "drain", "ReleasePages", lease="Released")
    assert story.room.local.drained == 0


def test_sglang_success_turns_into_failed_on_decode() -> None:
    story = exposed(SGLANG, ranks=0b01)
    done = {"poll": "Success", "lease": "Settled", "arrived": 1}
    story.assert_step("StatusReceived", (0, "Success", None), "CancelDeadline(waiting)", **done)
    story.assert_step(
        "AbortRequested", "late", "ReleasePages", poll="Failed", lease="Released", cause="late"
    )


def test_sglang_success_before_publication_is_believed() -> None:
    story = waiting_receiver(SGLANG, ranks=0b01)
    done = {"poll": "Success", "lease": "Settled", "arrived": 1}
    story.assert_step("StatusReceived", (0, "Success", None), **done)


def test_sglang_cleared_waits_for_the_pages_and_leaves_nothing() -> None:
    story = aborted(SGLANG, ranks=0b01)
    story.assert_step("Cleared", cleared=True)
    forgotten = ABSENT._asdict()
    story.assert_step("AbortAcknowledged", 0, "CancelDeadline(drain) ReleasePages", **forgotten)


def test_before_24772_the_end_of_set_up_overwrites_a_failure() -> None:
    """sglang#24772: no routes, WaitingForInput all the same, then an attribute error in
    the loop.
    """
    machines = Machines(PROTOCOL, PROTOCOL.profile("sglang-0.5.23+set-up-overwrites-failed"))
    story = Story(machines.receiver)
    story.assert_step("RequestOpened", poll="Bootstrapping", owned=True)
    story.assert_step(
        "RouteUnavailable",
        "no_endpoint",
        "CancelDeadline(bootstrap)",
        poll="Failed",
        cause="no_endpoint",
    )
    story.assert_step("SetupFinished", poll="WaitingForInput")
    story.assert_step("PagesReserved", lease="Reserved")
    story.assert_refuses("MetadataSent")
