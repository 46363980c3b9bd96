"""The faulty functions that the mutants (``mutants.py``) put in place of shipped ones.

A function whose first parameter is ``self`` replaces a method of that class.
"""

from __future__ import annotations

from collections.abc import Sequence, Sized
from typing import Any

from kvpoll.sim.schedulers.prefill import PrefillScheduler
from kvpoll.sim.schedulers.router import Router
from kvpoll.sim.schedulers.scheduler import Scheduler
from kvpoll.sim.schedulers.worker import Worker
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.agreement import FAILED
from kvpoll.statemachine.decode.finder import Finder
from kvpoll.statemachine.decode.receiver import Receiver
from kvpoll.statemachine.machine import Room, RoomMachine
from kvpoll.statemachine.prefill.aux_rows import AuxRows
from kvpoll.statemachine.prefill.chunks import Chunks
from kvpoll.statemachine.prefill.drain import Drain
from kvpoll.statemachine.prefill.sender import Sender
from kvpoll.statemachine.ranks.client import Entry
from kvpoll.statemachine.ranks.host import contacts
from kvpoll.statemachine.ranks.messages import Destination
from kvpoll.statemachine.ranks.pool import Pool
from kvpoll.statemachine.ranks.rank import Rank
from kvpoll.statemachine.ranks.timers import Timers
from kvpoll.statemachine.scheduling.verdicts import Verdicts

# The shipped functions that a replacement calls. While a mutant is applied, their usual names lead
# to the replacement itself.
_answer_client = Router._answer
_arm_decode_deadline = Receiver.arm_deadline
_arm_prefill_deadline = Sender.arm_deadline
_merge = Verdicts.merge
_move = Scheduler.move
_parts = Chunks.parts
_pick = PrefillScheduler._pick
_post = Chunks.post
_read_late = Worker.read_late
_release = Pool.release
_release_pages = Receiver.release_pages
_renew = Rank._renew
_reserve = Pool.reserve
_row_write_ended = AuxRows.ended
_take_verdicts = Scheduler.take_verdicts


def always(*arguments: object) -> bool:
    """Replace a predicate with one that always holds."""
    return True


def never(*arguments: object) -> bool:
    """Replace a predicate with one that never holds."""
    return False


def do_nothing(*arguments: object) -> None:
    """Replace a function with a no-op."""


# -- the state machines; a guard or an update gets the state of any role, and a fact's detail


def revive_room(state: Any, detail: object) -> Any:
    """Move a failed room back to Transferring when its write ends."""
    poll = "Transferring" if state.poll == "Failed" else state.poll
    return state._replace(outstanding=max(0, state.outstanding - 1), poll=poll)


def complete_on_any_success(state: object, detail: Sequence[object], profile: object) -> bool:
    """Complete a room with the first Success, without waiting for the other prefill ranks."""
    outcome = detail[1]
    return outcome == "Success"


def resolve_to_next_rank(state: Any, detail: Sequence[int]) -> Any:
    """Look for a room on the DP rank after room mod dp."""
    dp_size = detail[0]
    room = detail[2]
    return state._replace(rank=(room + 1) % dp_size)


def take_the_room(
    self: RoomMachine, room: Room, kind: str, incarnation: Incarnation, detail: object
) -> object:
    """Give a live room to another attempt that addresses it."""
    after, actions, _ = self.take(self.absent(incarnation), kind, incarnation, detail)
    return after, incarnation, actions


def take_the_fact(
    self: RoomMachine, room: Room, kind: str, incarnation: Incarnation, detail: object
) -> object:
    """Apply a fact that was meant for another attempt."""
    after, actions, _ = self.take(room, kind, room.incarnation, detail)
    return after, room.incarnation, actions


# -- pages and aux rows


def release_and_lose_one(self: Pool, incarnation: Incarnation) -> None:
    """Drop one free page with every release."""
    _release(self, incarnation)
    self.free.pop()


def release_twice(self: Receiver, own: Incarnation) -> None:
    """Release a request's pages twice."""
    _release_pages(self, own)
    _release_pages(self, own)


def refuse_eight_pages(self: Pool, incarnation: Incarnation, count: int) -> object:
    """Refuse every reservation of exactly eight pages."""
    return None if count == 8 else _reserve(self, incarnation, count)


def publish_unreserved(self: Receiver, entry: Entry, pages: object) -> None:
    """Report metadata as sent before any pages are reserved."""
    self.deliver("MetadataSent", entry.incarnation)


def accept_any_digest(publication: object, receipt: object) -> tuple[object, None]:
    """Find no problem in a writer's receipt."""
    return publication, None


def number_alike(self: object, node: str, own: Incarnation) -> int:
    """Give every publication the number 1."""
    return 1


def ignore_failed_pins(self: object, loads: object, failed: object) -> object:
    """Report every failed load as over, even if pinning its blocks has failed."""
    return loads


def keep_failed_rows(self: AuxRows, write: Any, outcome: Any) -> None:
    """Keep the aux row of a failed write after it has settled."""
    if outcome != "settled":
        _row_write_ended(self, write, outcome)


# -- transfers


def post_the_whole_prompt(
    self: Chunks, entry: Entry, targets: Any, first: int, pages: object, last: bool, aux: Any
) -> None:
    """Write all pages of the prompt with every chunk, including those not computed yet."""
    scheduler: Any = self.rank.client
    all_pages = scheduler.by_pair[entry.incarnation.pair].pages
    _post(self, entry, targets, 0, all_pages, last, aux)


def drop_last_group(*arguments: Any) -> object:
    """Leave the pages of the last cache group out of each write."""
    return _parts(*arguments)[:-1]


def match_by_position(prefill_groups: Sized, decode_groups: Sized) -> list[int]:
    """Pair the cache groups of both sides by their position, and not by their name."""
    return list(range(len(prefill_groups)))


def commit_unconfirmed(
    self: Worker, destination: Destination, source: str, pages: Any, is_last: bool
) -> None:
    """Take the end of the last read for Success, without prefill's confirmation."""
    _read_late(self, destination, source, pages, is_last)
    if is_last:
        self.rank.deliver("StatusReceived", destination.incarnation, (0, "Success", None))


def contact_backwards(*arguments: Any) -> dict[str, int]:
    """Reverse the order of the prefill ranks, so that the wrong one fills the aux row."""
    return dict(reversed(contacts(*arguments).items()))


# -- schedulers and the router


def see_own_failures(self: Scheduler, changes: Any) -> object:
    """Act on a stage's own failures without waiting for the pipeline's verdict."""
    verdicts: dict[str, object] = dict(_take_verdicts(self, changes))
    for rid, job in self.jobs.items():
        own_report = self.report(job)
        if own_report.poll == FAILED:
            verdicts[rid] = own_report
    return verdicts


def final_when_failed(*arguments: Any) -> object:
    """Treat a Failed verdict as proof that no stage is still writing."""
    verdict = _merge(*arguments)
    return verdict._replace(is_quiet=verdict.poll == FAILED)


def pick_in_order(self: PrefillScheduler, free_pages: int) -> object:
    """Let a request that waits for its decode hold back all others."""
    return () if self.queue("Bootstrap") else _pick(self, free_pages)


def leave_queue_silently(self: Scheduler, machine: Any, job: Any, fact: str) -> bool:
    """Emit no event when a request leaves the scheduler's queues."""
    after, _ = machine.step(job.state, fact)
    if after.state in self.GAUGES:
        return _move(self, machine, job, fact)
    job.state = after
    return True


def answer_ok(self: Router, request: Any, state: Any, ok: bool) -> None:
    """Report success to the client whatever has happened."""
    _answer_client(self, request, state, True)


# -- timers


def ring_the_first_only(self: Timers, name: str, due_s: float) -> None:
    """Fire the timers that are due, but do not schedule the next one."""
    self._wakeups_s.pop(name, None)
    due = self._due[name]
    while due:
        first = next(iter(due))
        if due[first] > self.host.now + 1e-9:
            break
        del due[first]
        self._fire(first, name)


def never_ring(self: Timers, incarnation: Incarnation, name: str) -> None:
    """Arm no timer, and never schedule the periodic check that enforces the overall limit."""
    vars(self)["repeat"] = do_nothing


def renew_for_ever(self: Rank) -> bool:
    """Keep moving the admission time forward, so that the overall limit is never reached."""
    for entry in self.entries.values():
        entry.admitted_s = max(entry.admitted_s, self.timers.clock_s() - 60.0)
    return _renew(self)


def blame_prefill(self: Receiver, own: Incarnation, timer: str) -> None:
    """Apply the timeout for a silent prefill while decode waits for its own memory."""
    _arm_decode_deadline(self, own, "waiting" if timer == "admission" else timer)


def announce_for_ever(self: Sender, own: Incarnation, timer: str) -> None:
    """Arm no timeout for a room that only decode has announced."""
    if timer != "announced":
        _arm_prefill_deadline(self, own, timer)


# -- messages and the bootstrap server


def accept_any_first_serial(serial: int) -> int:
    """Take whichever message arrives first for the first one sent, and so miss an earlier loss."""
    return serial - 1


def ask_at_once(self: Finder, engine: str, is_first: bool) -> None:
    """Repeat unanswered lookups every 10 ms, without backoff."""
    self.host.after(0.01, self._ask_again, engine)


def skip_nobody(*arguments: object) -> int:
    """Send a repair to all prefill ranks of a room."""
    return 0


def unregister_at_once(self: Drain) -> None:
    """Unregister as soon as a drain begins."""
    self.registrar.register("LeaveRequested")
