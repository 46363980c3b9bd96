"""Builds all machines of one profile.

Senders and receivers are rooms (``machine.py``). Every other state is a small tuple in
``states.py``, whose first field names a state in its table in ``spec/``.
"""

from __future__ import annotations

from typing import Any, get_args

from kvpoll.spec.protocol import Profile, Protocol
from kvpoll.spec.rows import Row
from kvpoll.spec.source import BadInput
from kvpoll.spec.vocabulary import Poll
from kvpoll.statemachine.decisions import check
from kvpoll.statemachine.machine import Machine, RoomMachine, StepFilter
from kvpoll.statemachine.states import (
    Attempt,
    Collective,
    DpEntry,
    Ending,
    Peer,
    Queued,
    Registration,
    Registry,
    Resolution,
    Routed,
)

STARTS: dict[str, Any] = {
    "attempt": Attempt(),
    "ending": Ending(),
    "registration": Registration(),
    "registry": Registry(),
    "dp_entry": DpEntry(),
    "resolution": Resolution(),
    "peer": Peer(),
    "prefill_request": Queued(),
    "decode_request": Queued(),
    "collective": Collective(),
    "router": Routed(),
}


class Machines:
    """Holds every machine of one profile, as attributes named after their roles.

    heeds: see ``RoomMachine``. Raises BadInput if the protocol has a decision that no code
        implements, or a room can reach a state that no engine can poll.
    """

    def __init__(
        self, protocol: Protocol, profile: Profile, heeds: StepFilter | None = None
    ) -> None:
        check(protocol)
        _check_polls(profile)
        self.profile = profile
        self.sender = RoomMachine("sender", profile, heeds)
        self.receiver = RoomMachine("receiver", profile, heeds)
        small = {name: Machine(name, profile) for name in STARTS}
        self.attempt = small["attempt"]
        self.ending = small["ending"]
        self.registration = small["registration"]
        self.registry = small["registry"]
        self.dp_entry = small["dp_entry"]
        self.resolution = small["resolution"]
        self.peer = small["peer"]
        self.prefill_request = small["prefill_request"]
        self.decode_request = small["decode_request"]
        self.collective = small["collective"]
        self.router = small["router"]
        self._all = (self.sender, self.receiver, *small.values())

    @property
    def fired(self) -> set[Row]:
        """Return the rows of defects that any of the machines has taken."""
        return {row for machine in self._all for row in machine.fired}


def _check_polls(profile: Profile) -> None:
    for defect in profile.defects:
        for role in ("sender", "receiver") & defect.lines.keys():
            states, _ = defect.more[role]
            for _, line in defect.lines[role]:
                if line.row.to in states and line.row.to not in get_args(Poll):
                    raise BadInput(
                        f"{line.row.place}: an engine cannot poll {line.row.to}; declare it as a "
                        f'substate instead, as in substates.{line.row.to} = "WaitingForInput"'
                    )
