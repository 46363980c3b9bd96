"""The protocol logic. Start with ``machine.py``, which explains the whole protocol.

The modules here are pure functions over the tables of ``spec/protocol.toml``. The package ``ranks`` keeps the state of
one rank around them. It has no clock, randomness or I/O either, and asks its host for those.
"""

from kvpoll.statemachine.machine import ABSENT, IllegalFact, Local, Machine, Room, RoomMachine
from kvpoll.statemachine.roles import STARTS, Machines

__all__ = ["ABSENT", "STARTS", "IllegalFact", "Local", "Machine", "Machines", "Room", "RoomMachine"]
