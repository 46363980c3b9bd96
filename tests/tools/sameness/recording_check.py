"""The recorder sees threads, forks and killed processes. ``make sameness-simulations`` runs this;
it needs coverage.py.
"""

from __future__ import annotations

import sys

from tools.sameness.branches import CALLED, Branch
from tools.sameness.sameness import measure

PROGRAM = """
import os, signal, threading, time
from kvpoll.statemachine.scheduling.room_choice import RoomChoice

if os.fork() == 0:
    threading.Thread(target=RoomChoice().claim, args=(1, "a")).start()
    time.sleep(2)
    os.kill(os.getpid(), signal.SIGKILL)
os.wait()
RoomChoice().finish(1, "a")
"""


def test_a_thread_of_a_forked_process_that_is_killed_is_recorded() -> None:
    measured = measure([sys.executable, "-P", "-c", PROGRAM])
    claim, finish = (
        "scheduling/room_choice.py RoomChoice.claim",
        "scheduling/room_choice.py RoomChoice.finish",
    )
    assert {each for each in measured.ran if each.function in (claim, finish)} == {
        Branch(claim, CALLED),
        Branch(claim, "if is_first: true"),
        Branch(finish, CALLED),
        Branch(finish, "if self.has_claimed(room, rid): false"),
    }
    assert (
        measured.status == 0
        and Branch("scheduling/room_choice.py RoomChoice.offer", CALLED) not in measured.ran
    )
