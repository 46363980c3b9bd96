"""Implements the protocol's logic. Start with ``machine.py``, which explains the whole protocol.

The modules here are pure functions over the tables of ``spec/``. The packages ``prefill``,
``decode`` and ``ranks`` keep the state of one rank around them. They have no clock, randomness or
I/O either, and ask their host for those. ``scheduling`` and ``hosting`` hold the rules that an
engine's scheduler and a rank's host follow.
"""

from kvpoll.statemachine.machine import ABSENT, IllegalFact, Machine, Room, RoomMachine
from kvpoll.statemachine.roles import STARTS, Machines
from kvpoll.statemachine.states import Local

__all__ = ["ABSENT", "STARTS", "IllegalFact", "Local", "Machine", "Machines", "Room", "RoomMachine"]
