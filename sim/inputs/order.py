"""The syntax of the lines of a scenario's ``order``. ``sim.simulator.ordered`` executes them."""

from __future__ import annotations

import re
from enum import StrEnum

_NODE, _SERVER, _RANKS, _WRITE = (
    r"([BDPR]\d*\S*)",
    r"(B\d+)",
    r"([DP]\d+\S*)",
    r"(chunk \d+ of room \S+ to \S+)",
)


class Form(StrEnum):
    """The valid forms of a line, as regular expressions whose groups are the arguments of
    the step.
    """

    DISPATCH = r"R dispatches: (\S+)"
    DISPATCH_ASTRAY = r"R dispatches astray: (\S+) by (\d+)"
    REUSE_ROOM = r"R reuses a room: (\S+) in (\d+)"
    RECEIVE = rf"{_NODE} hears {_NODE}( twice)?: (.+)"
    CONTINUE = rf"{_NODE} (?:goes on|goes on later|tries again): (.+)"
    FORGET = rf"{_NODE} forgets: (.+)"
    ANSWER = rf"{_SERVER} answers {_RANKS}( with an error| too late)?: (.+)"
    DEADLINE = rf"a deadline of {_RANKS} passes(?: early)?: (\S+) of room (\d+)/(\d+)"
    EXPIRY = rf"a memory of {_RANKS} ends: (\S+) of room (\d+)/(\d+)"
    WAKE = rf"{_NODE} wakes: (.+)"
    PASS_TIME = r"time passes(?: early)?: (\d+(?:\.\d+)?) s"
    END_WRITE = rf"a (?:write of|late write of|read from) {_RANKS} ends: {_WRITE}"
    FAIL_WRITE = rf"a (?:write of|read from) {_RANKS} fails( unconfirmed)?: {_WRITE}"
    LAND_WRITE = rf"a failed write of {_RANKS} lands: {_WRITE}"
    SETTLE_WRITE = (
        rf"an? (?:failed|unconfirmed|fenced) (?:write of|read from) {_RANKS} is over: {_WRITE}"
    )
    DROP_WRITE = rf"a write of {_RANKS} is dropped: {_WRITE}"
    LOSE_WRITE = rf"a dropped write of {_RANKS} is lost: {_WRITE}"
    STALL_WRITE = rf"a write of {_RANKS} stands still: {_WRITE}"
    CLIENT_LEAVES = r"a client leaves: (\S+)"
    CANCEL = r"(prefill|decode|everybody) gives up: (\S+)"
    STAGE_ABORT = rf"a stage of {_RANKS} gives up: (\S+) (\S+)"
    NO_MEMORY = rf"{_RANKS} has no memory: (.+)"
    SET_CLOCK_BACK = rf"the clock of {_RANKS} is set back"
    PARTITION = rf"{_NODE} and {_NODE} are cut off"
    BEGIN_PARTITION = r"a partition begins"
    END_PARTITION = r"the partition ends: its messages (arrive|are lost)"
    LOSE_MESSAGE = rf"the link from {_RANKS} to {_RANKS} loses: .+"
    CRASH = rf"{_RANKS} dies"
    START = rf"{_RANKS} starts again"
    RESTART = rf"{_RANKS} restarts(?:: and is back)?"
    SUSPECT_FALSELY = rf"{_RANKS} falsely suspects {_RANKS}"
    REPLACE = r"(P\d+) is paused and replaced"
    RESUME_WRITE = rf"a write of the former {_RANKS} ends: {_WRITE}"
    PREDECESSOR_EXITS = r"the former (P\d+) exits"
    DRAIN = r"R drains ([DP]\d+)"
    DRAINED = r"([DP]\d+) has drained"
    ENGINE_CALL = rf"the engine of {_RANKS} calls: (.+)"
    STOP_SERVER = rf"{_SERVER} stops (and forgets|and remembers)"
    HEAL = r"the faults are over"
    SURVEY = r"idle nodes are looked at"


def is_known(line: str) -> bool:
    """Whether a line of an order has one of the valid forms."""
    return any(re.fullmatch(form, line.split(" + ")[0]) for form in Form)
