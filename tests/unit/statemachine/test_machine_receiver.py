"""The receiver's table, as the reference and as SGLang have it."""

from __future__ import annotations

from collections.abc import Callable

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
    story.assert_step("StatusReceived", (0, "Success", None))  # a duplicate does not count
    done = {"poll": "Success", "lease": "Settled", "arrived": 0b11}
    story.assert_step("StatusReceived", (1, "Success", None), "CancelDeadline(waiting)", **done)
    story.assert_step("StatusReceived", (0, "Failed", "transfer_error"))
    story.assert_step("Cleared", None, "ArmDeadline(tombstone)", poll="Retired")
    story.assert_step("StatusReceived", (0, "Success", None))
    story.assert_step("DeadlineReached", "tombstone", **ABSENT._asdict())


def test_an_abort_after_a_success_releases_the_pages_and_keeps_the_success() -> None:
    """Every write has ended, so nothing has to drain; S3 forbids a change to Failed."""
    story = exposed(ranks=0b01)
    done = {"poll": "Success", "lease": "Settled", "arrived": 1}
    story.assert_step("StatusReceived", (0, "Success", None), "CancelDeadline(waiting)", **done)
    story.assert_step("AbortRequested", "client_left", "ReleasePages", lease="Released")
    story.assert_step("AbortRequested", "client_left")
    story.assert_step("Cleared", None, "ArmDeadline(tombstone)", poll="Retired")


def test_destination_pages_wait_for_every_acknowledgement() -> None:
    """Otherwise the next request could get the pages while the old write is still arriving."""
    story = aborted()
    story.assert_step("Cleared", cleared=True)
    story.assert_step("AbortAcknowledged", 0, drained=0b01)
    story.assert_step("AbortAcknowledged", 0)
    actions = "CancelDeadline(drain) ReleasePages ArmDeadline(tombstone)"
    story.assert_step(
        "AbortAcknowledged", 1, actions, poll="Retired", lease="Released", drained=0b11
    )


def test_unacknowledged_pages_are_quarantined_and_the_abort_is_repeated() -> None:
    story = aborted(ranks=0b01)
    again = "NotifyPrefill(Abort) ArmDeadline(drain)"
    story.assert_step("DeadlineReached", "drain", f"QuarantinePages {again}", lease="Quarantined")
    story.assert_step("DeadlineReached", "drain", again)
    story.assert_step("Cleared", cleared=True)
    actions = "CancelDeadline(drain) ReleasePages ArmDeadline(tombstone)"
    story.assert_step(
        "AbortAcknowledged", 0, actions, poll="Retired", lease="Released", drained=0b01
    )


@pytest.mark.parametrize("is_quarantined", [False, True])
def test_a_writer_whose_bytes_are_refused_need_not_acknowledge(is_quarantined: bool) -> None:
    """The fence: decode's own process places what arrives, and refuses it (tcp)."""
    story = aborted()
    story.assert_step("AbortAcknowledged", 1, drained=0b10)
    if is_quarantined:
        actions = "QuarantinePages NotifyPrefill(Abort) ArmDeadline(drain)"
        story.assert_step("DeadlineReached", "drain", actions, lease="Quarantined")
    actions = "CancelDeadline(drain) ReleasePages"
    story.assert_step("WritesRefused", None, actions, lease="Released", drained=0b11)
    story.assert_step("AbortAcknowledged", 0)
    story.assert_step("Cleared", None, "ArmDeadline(tombstone)", poll="Retired")
    story.assert_step("WritesRefused")


def test_the_writes_of_a_live_request_cannot_be_refused() -> None:
    story = exposed()
    story.assert_refuses("WritesRefused")


def test_unpublished_pages_are_released_at_once() -> None:
    story = waiting_receiver()
    story.assert_step("PagesReserved", lease="Reserved")
    actions = f"{STOP_RECEIVING} NotifyPrefill(Abort) ReleasePages"
    story.assert_step(
        "AbortRequested",
        "client_left",
        actions,
        poll="Failed",
        lease="Released",
        cause="client_left",
    )


def opened_receiver() -> Story:
    story = Story(REFERENCE.receiver)
    story.assert_step(
        "RequestOpened", None, "ArmDeadline(bootstrap)", poll="Bootstrapping", owned=True
    )
    return story


@pytest.mark.parametrize(
    ("start", "timer", "actions", "lease"),
    [
        (opened_receiver, "bootstrap", "NotifyPrefill(Abort)", "Unreserved"),
        (waiting_receiver, "admission", "NotifyPrefill(Abort)", "Unreserved"),
        (exposed, "waiting", "NotifyPrefill(Abort) ArmDeadline(drain)", "Draining"),
    ],
)
def test_a_receiver_has_a_timeout_in_every_phase(
    start: Callable[[], Story], timer: str, actions: str, lease: str
) -> None:
    """SGLang's first timer starts only with the metadata."""
    story = start()
    story.assert_step(
        "DeadlineReached", timer, actions, poll="Failed", cause=f"{timer}_timeout", lease=lease
    )


def test_the_siblings_of_a_dead_prefill_rank_are_notified_at_once() -> None:
    """Otherwise they would wait for decode's drain timer or for their own timeout (L2)."""
    story = exposed(ranks=0b11)
    actions = f"{STOP_RECEIVING} NotifyPrefill(Abort) ArmDeadline(drain)"
    story.assert_step(
        "PeerDied",
        0b01,
        actions,
        poll="Failed",
        lease="Draining",
        cause="prefill_lost",
        drained=0b01,
    )
    actions = "CancelDeadline(drain) ReleasePages"
    story.assert_step("PeerDied", 0b10, actions, lease="Released", drained=0b11)
    early = waiting_receiver(ranks=0b11)
    actions = f"{STOP_RECEIVING} NotifyPrefill(Abort)"
    early.assert_step("PeerDied", 0b10, actions, poll="Failed", cause="prefill_lost", drained=0b10)


def test_a_prefill_rank_that_has_finished_writing_may_exit() -> None:
    """The request fails only when a rank that still has to write exits."""
    story = exposed(ranks=0b11)
    story.assert_step("StatusReceived", (0, "Success", None), arrived=0b01)
    story.assert_step("PeerDied", 0b01, drained=0b01)
    actions = f"{STOP_RECEIVING} CancelDeadline(drain) ReleasePages"
    story.assert_step(
        "PeerDied",
        0b10,
        actions,
        poll="Failed",
        lease="Released",
        cause="prefill_lost",
        drained=0b11,
    )


def test_no_abort_is_sent_if_every_prefill_rank_is_dead() -> None:
    story = exposed(ranks=0b11)
    actions = f"{STOP_RECEIVING} CancelDeadline(drain) ReleasePages"
    story.assert_step(
        "PeerDied",
        0b11,
        actions,
        poll="Failed",
        lease="Released",
        cause="prefill_lost",
        drained=0b11,
    )


def test_a_failed_set_up_stays_failed() -> None:
    """The last test of this file shows sglang#24772, where it does not."""
    story = opened_receiver()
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


def test_sglang_releases_unacknowledged_pages_after_a_timeout() -> None:
    """A write can still be in flight after thirty seconds."""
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
    """sglang#24772: a request without routes becomes WaitingForInput, and crashes the loop."""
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
