"""Decides how the steps of an ``order`` announce their faults to the invariants."""

from __future__ import annotations

from kvpoll.sim.inputs import order
from kvpoll.sim.inputs.order import OrderStep
from kvpoll.spec.invariants.monitor import HELD_BACK, REPAIRED


def fault_of(step: OrderStep, is_exact: bool) -> tuple[str, str] | None:
    """Return the node and the kind of a step's ``FaultBegan``, or None if it needs none.

    is_exact: it excuses only what it does in a search with a clock, and not every later failure.
    """
    kind = _fault_kind(step)
    if kind is None:
        return None
    match step if is_exact else None:
        case order.ReceiveMessage() | order.LoseMessage() | order.BreakLink():
            return "R", REPAIRED
        case order.FailWrite(process=process):
            return process, "write_fail"
        case order.RunWithoutMemory(process=process):
            return process, "allocation_failure"
        case order.Misroute():
            return "R", "dp_override"
        case order.ReuseRoom():
            return "R", "room_reuse"
    return "R", kind


def _fault_kind(step: OrderStep) -> str | None:
    """Return the kind of the ``FaultBegan`` that announces a step, or None if it needs none.

    Invariants excuse some failures after a fault. The other faults need no announcement, because
    they leave events of their own, such as the end of a process.
    """
    match step:
        case order.FireDeadline(is_early=True) | order.PassTime(is_early=True):
            return HELD_BACK
        case order.ReceiveMessage() | order.ReceiveCommands():
            return "order" if step.is_duplicated else None
        case order.AnswerHttp():
            return "order" if step.http_fault else None
        case (
            order.BreakLink()
            | order.FailWrite()
            | order.LoseMessage()
            | order.Misroute()
            | order.ReuseRoom()
            | order.RunWithoutMemory()
            | order.SetClockBack()
            | order.StallWrite()
            | order.SuspectFalsely()
        ):
            return "order"
    return None
