"""Rooms that a test steps fact by fact, and the states from which such tests start."""

from __future__ import annotations

from typing import Any

import pytest

from kvpoll.spec.protocol import SPEC, load
from kvpoll.spec.vocabulary import Fact, Incarnation
from kvpoll.statemachine import ABSENT, IllegalFact, Machines, RoomMachine

PROTOCOL = load()
REFERENCE = Machines(PROTOCOL, PROTOCOL.profile("reference"))
SGLANG = Machines(PROTOCOL, PROTOCOL.profile("sglang-0.5.23"))
FIRST = Incarnation(room=7, attempt=0, epoch=0)
SECOND = FIRST._replace(attempt=1)
TEXT = (SPEC / "protocol.toml").read_text(encoding="utf-8")
ABORT = (0, "client_left")
"""Decode rank 0 gives up, with its cause."""


def with_defect(name: str) -> Machines:
    """The reference with one defect in it."""
    return Machines(PROTOCOL, PROTOCOL.profile(f"reference+{name}"))


def spelled(actions: Any) -> str:
    """Spell actions as one line, such as ``ArmDeadline(bootstrap) ReleasePages``."""
    return " ".join(name if detail is None else f"{name}({detail})" for name, detail in actions)


class Story:
    """A room that receives facts. Each step names what changes; everything else must stay."""

    def __init__(self, machine: RoomMachine, incarnation: Incarnation = FIRST) -> None:
        self.machine = machine
        self.room = machine.absent(incarnation)
        self.expected = ABSENT

    def assert_step(
        self,
        kind: str,
        detail: Any = None,
        actions: str = "",
        whom: Incarnation | None = None,
        **changes: Any,
    ) -> None:
        """Deliver one fact, and assert the room's whole state and all actions.

        whom: the incarnation that the fact is addressed to, if not the room's own.
        """
        before = self.room
        self.room, taken = self.machine.step_room(
            before, Fact(kind, whom or before.incarnation, detail)
        )
        self.expected = self.expected._replace(**changes)
        assert self.room.local == self.expected
        assert spelled((action.kind, action.detail) for action in taken) == actions
        if not changes and self.room.incarnation == before.incarnation:
            assert self.room is before

    def assert_refuses(self, kind: str, detail: Any = None) -> None:
        before = self.room
        with pytest.raises(IllegalFact) as refused:
            self.machine.step_room(before, Fact(kind, before.incarnation, detail))
        assert refused.value.role == self.machine.role.name
        assert refused.value.fact == kind
        assert self.room is before
        assert self.room.local == self.expected


# --- prefill senders ------------------------------------------------------------------------------


def opened_sender(machines: Machines = REFERENCE) -> Story:
    """A sender whose scheduler has opened the room and reserved source pages."""
    story = Story(machines.sender)
    story.assert_step(
        "RequestOpened", 1, "ArmDeadline(bootstrap)", poll="Bootstrapping", owned=True, expected=1
    )
    story.assert_step("PagesReserved", lease="Reserved")
    return story


def sending(machines: Machines = REFERENCE, writes: int = 1) -> Story:
    """A sender with that many writes in flight, none of them the last."""
    story = opened_sender(machines)
    actions = "CancelDeadline(bootstrap)"
    if machines is not SGLANG:
        actions += " ArmDeadline(transfer)"
    story.assert_step("DestinationRegistered", (0, 1), actions, poll="WaitingForInput", arrived=1)
    for number in range(writes):
        story.assert_step(
            "WritePosted", False, poll="Transferring", lease="Exposed", outstanding=number + 1
        )
    return story


# --- decode receivers -----------------------------------------------------------------------------


def waiting_receiver(machines: Machines = REFERENCE, ranks: int = 0b11) -> Story:
    """A receiver that knows its prefill ranks and has not reserved anything."""
    story = Story(machines.receiver)
    has_setup_timers = machines is not SGLANG
    count = ranks.bit_count()
    story.assert_step(
        "RequestOpened",
        None,
        "ArmDeadline(bootstrap)" if has_setup_timers else "",
        poll="Bootstrapping",
        owned=True,
    )
    story.assert_step("RoutesResolved", (ranks, count), contacted=ranks, expected=count)
    actions = "CancelDeadline(bootstrap) ArmDeadline(admission)" if has_setup_timers else ""
    story.assert_step("SetupFinished", None, actions, poll="WaitingForInput")
    return story


def exposed(machines: Machines = REFERENCE, ranks: int = 0b11) -> Story:
    """A receiver whose page addresses are known to its prefill ranks."""
    story = waiting_receiver(machines, ranks)
    story.assert_step("PagesReserved", lease="Reserved")
    story.assert_step(
        "MetadataSent", None, "CancelDeadline(admission) ArmDeadline(waiting)", lease="Exposed"
    )
    return story


STOP_RECEIVING = "CancelDeadline(bootstrap) CancelDeadline(admission) CancelDeadline(waiting)"


def aborted(machines: Machines = REFERENCE, ranks: int = 0b11) -> Story:
    story = exposed(machines, ranks)
    actions = f"{STOP_RECEIVING} NotifyPrefill(Abort) ArmDeadline(drain)"
    story.assert_step(
        "AbortRequested",
        "client_left",
        actions,
        poll="Failed",
        lease="Draining",
        cause="client_left",
    )
    return story
