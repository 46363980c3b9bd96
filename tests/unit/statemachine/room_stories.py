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
"""Decode rank 0 gives up, and says why."""


def with_defect(name: str) -> Machines:
    """The reference with one defect in it."""
    return Machines(PROTOCOL, PROTOCOL.profile(f"reference+{name}"))


def spelled(orders: Any) -> str:
    """Orders as one line: ``ArmDeadline(bootstrap) ReleasePages``; details in Python's words."""
    return " ".join(name if detail is None else f"{name}({detail})" for name, detail in orders)


class Story:
    """A room that hears facts. ``hears`` names what changes; everything else must stay as
    it was.
    """

    def __init__(self, machine: RoomMachine, incarnation: Incarnation = FIRST) -> None:
        self.machine = machine
        self.room = machine.absent(incarnation)
        self.expected = ABSENT

    def assert_step(
        self,
        kind: str,
        detail: Any = None,
        orders: str = "",
        whom: Incarnation | None = None,
        **changes: Any,
    ) -> None:
        """Take one step. whom: the incarnation that the fact was meant for, if not the
        room's own.
        """
        before = self.room
        self.room, actions = self.machine.step_room(
            before, Fact(kind, whom or before.incarnation, detail)
        )
        self.expected = self.expected._replace(**changes)
        assert self.room.local == self.expected
        assert spelled((action.kind, action.detail) for action in actions) == orders
        if not changes and self.room.incarnation == before.incarnation:
            assert self.room is before

    def assert_refuses(self, kind: str, detail: Any = None) -> None:
        before = self.room
        with pytest.raises(IllegalFact) as refused:
            self.machine.step_room(before, Fact(kind, before.incarnation, detail))
        assert (refused.value.role, refused.value.fact) == (self.machine.role.name, kind)
        assert self.room is before and self.room.local == self.expected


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
    timer = "" if machines is SGLANG else " ArmDeadline(transfer)"
    complete = {"poll": "WaitingForInput", "arrived": 1}
    story.assert_step(
        "DestinationRegistered", (0, 1), "CancelDeadline(bootstrap)" + timer, **complete
    )
    for number in range(writes):
        story.assert_step(
            "WritePosted", False, poll="Transferring", lease="Exposed", outstanding=number + 1
        )
    return story


# --- decode receivers -----------------------------------------------------------------------------


def waiting_receiver(machines: Machines = REFERENCE, ranks: int = 0b11) -> Story:
    """A receiver that knows its prefill ranks and has not reserved anything."""
    story = Story(machines.receiver)
    armed = machines is not SGLANG
    count = ranks.bit_count()
    story.assert_step(
        "RequestOpened",
        None,
        "ArmDeadline(bootstrap)" if armed else "",
        poll="Bootstrapping",
        owned=True,
    )
    story.assert_step("RoutesResolved", (ranks, count), contacted=ranks, expected=count)
    orders = "CancelDeadline(bootstrap) ArmDeadline(admission)" if armed else ""
    story.assert_step("SetupFinished", None, orders, poll="WaitingForInput")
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
    orders = f"{STOP_RECEIVING} NotifyPrefill(Abort) ArmDeadline(drain)"
    story.assert_step(
        "AbortRequested",
        "client_left",
        orders,
        poll="Failed",
        lease="Draining",
        cause="client_left",
    )
    return story
