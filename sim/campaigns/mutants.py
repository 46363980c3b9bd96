"""Mutation tests: every invariant must catch a deliberate bug, which proves that its monitor can
fail.

A mutant replaces one function, guard or update of the shipped code. One simulated run catches it,
and the same run passes on the unchanged code. `kvpoll mutants` prints the table.
"""

from __future__ import annotations

import contextlib
import functools
import importlib.util
from collections.abc import Callable
from typing import Any, NamedTuple
from unittest import mock

from kvpoll.sim.campaigns.mutant_scenarios import SMALL
from kvpoll.sim.inputs.scenario import (
    Scenario,
    find,
    load_scenario,
    names_available,
    parse_scenario,
)
from kvpoll.sim.schedulers.router import Router
from kvpoll.sim.simulator.run import Enough, Outcome, Run
from kvpoll.spec.protocol import load
from kvpoll.spec.source import Source
from kvpoll.spec.trace import Stream, Violated
from kvpoll.statemachine.agreement import FAILED
from kvpoll.statemachine.decode.receiver import Receiver
from kvpoll.statemachine.prefill.sender import Sender
from kvpoll.statemachine.ranks.pool import Pool
from kvpoll.statemachine.words import GUARDS, UPDATES


@functools.cache
def scenario(name: str) -> Scenario:
    """A bundled scenario, or one of ``SMALL``."""
    if name in names_available() + names_available("field"):
        return load_scenario(find(name), load())
    timing = "" if "[timing]" in SMALL[name] else "[timing]\nhostile_s = 20\n"
    return parse_scenario(
        Source(f"{name}.toml", f'title = "{name}"\n{timing}{SMALL[name]}'), load(), name
    )


# ----------------------------------------------------------------------------------------- the bugs


def yes(*_: Any) -> bool:
    """Replace a predicate with one that always holds."""
    return True


def no(*_: Any) -> bool:
    """Replace a predicate with one that never holds."""
    return False


def nothing(*_: Any) -> None:
    """Replace a function with a no-op."""


def revive(state: Any, detail: Any) -> Any:
    """Move a failed room back to Transferring when its write ends."""
    poll = "Transferring" if state.poll == "Failed" else state.poll
    return state._replace(outstanding=max(0, state.outstanding - 1), poll=poll)


def take_the_room(self: Any, room: Any, kind: str, incarnation: Any, detail: Any) -> Any:
    """Give a live room to another attempt that addresses it."""
    after, actions, _ = self.take(self.absent(incarnation), kind, incarnation, detail)
    return after, incarnation, actions


def take_the_fact(self: Any, room: Any, kind: str, incarnation: Any, detail: Any) -> Any:
    """Apply a fact that was meant for another attempt."""
    after, actions, _ = self.take(room, kind, room.incarnation, detail)
    return after, room.incarnation, actions


def release_and_lose_one(self: Pool, incarnation: Any) -> None:
    """Drop one free page with every release."""
    REAL["release"](self, incarnation)
    self.free.pop()


def release_twice(self: Receiver, own: Any) -> None:
    """Release a request's pages twice."""
    REAL["release_pages"](self, own)
    REAL["release_pages"](self, own)


def reserve_seldom(self: Pool, incarnation: Any, count: int) -> Any:
    """Refuse every reservation of exactly eight pages."""
    return None if count == 8 else REAL["reserve"](self, incarnation, count)


def publish_unreserved(self: Receiver, entry: Any, pages: Any) -> None:
    """Report metadata as sent before any pages are reserved."""
    self.deliver("MetadataSent", entry.incarnation)


def see_own_failures(self: Any, changes: Any) -> Any:
    """Act on a stage's own failures without waiting for the pipeline's verdict."""
    seen = REAL["take_verdicts"](self, changes)
    return seen | {
        rid: own for rid, job in self.jobs.items() if (own := self.report(job)).poll == FAILED
    }


def final_when_failed(*given: Any) -> Any:
    """Treat a Failed verdict as proof that no stage is still writing."""
    verdict = REAL["merge"](*given)
    return verdict._replace(is_quiet=verdict.poll == FAILED)


def post_the_whole_prompt(
    self: Any, entry: Any, targets: Any, first: int, pages: Any, last: bool, aux: Any
) -> None:
    """Write all pages of the prompt with every chunk, including those not computed yet."""
    client = self.rank.client
    REAL["post"](self, entry, targets, 0, client.by_pair[entry.incarnation.pair].pages, last, aux)


def commit_unconfirmed(self: Any, destination: Any, source: str, pages: Any, is_last: bool) -> None:
    """Take the end of the last read for Success, without prefill's confirmation."""
    REAL["read_late"](self, destination, source, pages, is_last)
    if is_last:
        self.rank.deliver("StatusReceived", destination.incarnation, (0, "Success", None))


def contact_backwards(*given: Any) -> dict[str, int]:
    """Reverse the order of the prefill ranks, so that the wrong one fills the aux row."""
    return dict(reversed(REAL["contacts"](*given).items()))


def answer_ok(self: Router, request: Any, state: Any, ok: bool) -> None:
    """Report success to the client whatever happened."""
    REAL["answer"](self, request, state, True)


def pick_in_order(self: Any, free_pages: int) -> Any:
    """Let a request that waits for its decode hold back all others."""
    return () if self.queue("Bootstrap") else REAL["pick"](self, free_pages)


def ring_the_first_only(self: Any, name: str, at: float) -> None:
    """Fire the timers that are due, but do not schedule the next one."""
    self._wakeups_s.pop(name, None)
    due = self._due[name]
    while due and due[first := next(iter(due))] <= self.host.now + 1e-9:
        del due[first]
        self._fire(first, name)


def never_ring(self: Any, incarnation: Any, name: str) -> None:
    """Arm no timer."""
    # the periodic check, which enforces the overall limit, is never scheduled either
    self.repeat = nothing


def renew_for_ever(self: Any) -> bool:
    """Keep moving the admission time forward, so that the overall limit is never reached."""
    for entry in self.entries.values():
        entry.admitted_s = max(entry.admitted_s, self.timers.clock_s() - 60.0)
    return bool(REAL["renew"](self))


def accuse_the_peer(self: Receiver, own: Any, timer: str) -> None:
    """Apply the timeout for a silent prefill while decode waits for its own memory."""
    REAL["arm_deadline"](self, own, "waiting" if timer == "admission" else timer)


def announce_for_ever(self: Sender, own: Any, timer: str) -> None:
    """Arm no timeout for a room that only decode has announced."""
    if timer != "announced":
        REAL["arm_deadline"](self, own, timer)


def leave_untold(self: Any, machine: Any, entry: Any, fact: str) -> bool:
    """Emit no event when a request leaves the scheduler's queues."""
    after, _ = machine.step(entry.state, fact)
    if after.state in self.GAUGES:
        return bool(REAL["move"](self, machine, entry, fact))
    entry.state = after
    return True


def ask_at_once(self: Any, engine: str, is_first: bool) -> None:
    """Repeat unanswered lookups every 10 ms, without backoff."""
    self.host.after(0.01, self._ask_again, engine)


def unregister_at_once(self: Any) -> None:
    """Unregister as soon as a drain begins."""
    self.registrar.register("LeaveRequested")


def keep_failed_rows(self: Any, write: Any, outcome: str) -> None:
    """Keep the aux row of a failed write after it has settled."""
    if outcome != "settled":
        REAL["ended"](self, write, outcome)


class Mutant(NamedTuple):
    """One deliberate bug.

    invariant: the id of the invariant that must catch it.
    says: its description.
    scenario: the scenario that exposes it.
    where: "guard NAME", "update NAME", or a dotted path below ``kvpoll``.
    instead: the replacement.
    """

    invariant: str
    says: str
    scenario: str
    where: str
    instead: Callable[..., Any]


RANKS, LATE = "statemachine.ranks.", "a late write, and its request is given up"
LATE_STAGE = "a late write of one of two stages"
REUSED = "rooms are used again while they are alive"

_ROWS: tuple[tuple[str, str, str, str, Callable[..., Any]], ...] = (
    ("S1", "destination pages go back before any writer is quiet", LATE,
     "guard all_have_drained", yes),
    ("S1", "source pages go back under running writes", LATE,
     "guard no_write_outstanding", yes),
    ("S1", "a verdict of Failed frees the pages of every stage", LATE_STAGE,
     "statemachine.scheduling.verdicts.Verdicts.merge", final_when_failed),
    ("S1", "a group reuses the pages of a dropped request at once", LATE_STAGE,
     "sim.schedulers.scheduler.needs_quarantine", no),
    ("S1", "the blocks of a failed load are not pinned", "pinned-blocks",
     "statemachine.scheduling.pins.FailedLoads.add", nothing),
    ("S1", "a failed load is reported as over although its pin has failed", "pinned-blocks",
     "statemachine.scheduling.pins.Pins.finished", lambda self, loads, failed: loads),
    ("S1", (
        "prefill's acknowledgement frees pages under decode's own read"
), "a late read, and its request is given up",
     "statemachine.decode.receiver.Receiver._may_be_reading", no),
    ("S2", "what was meant for another attempt is taken", REUSED,
     "statemachine.machine.RoomMachine._take_foreign", take_the_fact),
    ("S3", "the end of a failed write brings its room back", "writes fail",
     "update uncount_write", revive),
    ("S4", "a room is forgotten with its tombstone", (
        "decode is paused for longer than prefill's tombstone"
),
     RANKS + "attempt_numbers.AttemptNumbers.remember", nothing),
    ("S5", "one prefill rank's Success completes the room",
     "one of two prefill ranks has a slow link",
     "guard response_completes", lambda state, detail, profile: detail[1] == "Success"),
    ("S5", (
        "decode commits a read that prefill has not confirmed"
), "a read ends before prefill's failure is known",
     "sim.schedulers.worker.Worker.read_late", commit_unconfirmed),
    ("S5", "a stage without the first token fills the aux row", "two pipeline stages",
     "statemachine.decode.finder.contacts", contact_backwards),
    ("S5", "the prompt in the aux row is not compared", "two decode engines wait in one room",
     "statemachine.decode.receiver.Receiver._is_of_another_prompt", nothing),
    ("S5", "the pages of one cache group are not written", "cache-groups",
     "statemachine.prefill.chunks.Chunks.parts", lambda *arguments: REAL["parts"](*arguments)[:-1]),
    ("S5", "cache groups are matched by position", "two windows",
     "statemachine.groups.partners", lambda prefill, decode: [*range(len(prefill))]),
    ("S6", "decode looks on the next DP rank", "two data-parallel replicas",
     "update resolve_by_room",
     lambda state, detail: state._replace(rank=(detail[2] + 1) % detail[0])),
    ("S7", "a stage drops what has failed with itself", "sglang-34572",
     "sim.schedulers.scheduler.Scheduler.take_verdicts", see_own_failures),
    ("S8", "a page is lost with every release", "one request",
     RANKS + "pool.Pool.release", release_and_lose_one),
    ("S8", "pages are released twice", "writes fail",
     "statemachine.decode.receiver.Receiver.release_pages", release_twice),
    ("S9", "a failed leg is answered with success", "writes fail",
     "sim.schedulers.router.Router._answer", answer_ok),
    ("S9", "messages do not say why", "decode has no memory for an hour",
     RANKS + "rank.Rank.cause_of", nothing),
    ("S10", "metadata is sent before there is memory", "one request",
     "statemachine.decode.receiver.Receiver._publish", publish_unreserved),
    ("S11", "the first chunk's write takes the whole prompt", "a prompt of two chunks",
     "statemachine.prefill.chunks.Chunks.post", post_the_whole_prompt),
    ("S12", "a newcomer takes a room that is alive", REUSED,
     "statemachine.machine.RoomMachine._take_foreign", take_the_room),
    ("L1", "no timer ever rings", "a write takes longer than any deadline",
     RANKS + "timers.Timers.arm", never_ring),
    ("L1", "timeouts are renewed without an overall limit", "decode has no memory for an hour",
     RANKS + "rank.Rank._renew", renew_for_ever),
    ("L1", (
        "a rank renews its requests although its scheduler hangs"
), "a scheduler hangs for ten minutes",
     RANKS + "rank.Rank.progressed", nothing),
    ("L2", "decode does not say that it waits for memory", (
        "prefill fails a request for which decode has no memory"
),
     "statemachine.decode.backoff.Backoff.schedule", nothing),
    ("L2", "an abort that nobody has received is forgotten",
     "a partition outlasts decode's tombstone",
     "statemachine.decode.endings.DecodeEndings.expire_tombstone", no),
    ("L3", "a request that was computed ahead of decode never gives way", "sglang-31473",
     "sim.simulator.mechanisms.prefill.DetailedPrefill._yield", nothing),
    ("L4", (
        "nobody registers again with a server that lost its memory"
), "the bootstrap server loses its memory",
     "sim.simulator.engines.watches_server", no),
    ("L5", "the reaper needs new work", "one request",
     RANKS + "timers.Timers._ring", ring_the_first_only),
    ("L6", "the scheduler waits for HTTP", "the bootstrap server is slow",
     "statemachine.decode.finder.waits_for_http", yes),
    ("L7", (
        "decode's wait for its own memory counts as prefill's silence"
), "decode has no memory for two minutes",
     "statemachine.decode.receiver.Receiver.arm_deadline", accuse_the_peer),
    ("L8", "eight pages are never granted", "one request",
     RANKS + "pool.Pool.reserve", reserve_seldom),
    ("L8", "a draining sender unregisters at once", "prefill drains before decode has looked it up",
     "statemachine.prefill.drain.Drain.withdraw", unregister_at_once),
    ("L9", "any serial may be the first", "the first message is lost",
     "statemachine.hosting.serials.before_first", lambda serial: serial - 1),
    ("L9", "nothing is sent again after a gap", "the last message is lost",
     RANKS + "peers.PeerTable.restored", nothing),
    ("L9", "a grant is asked for only once", "a grant is lost",
     "statemachine.prefill.sender.Sender.restored", nothing),
    ("L9", "a restarted server is not told the DP ranks", "the bootstrap server forgets a DP rank",
     "statemachine.decisions.registers_until_heard", no),
    ("L9", "a DP rank is not registered again", (
        "decode gets a request after its DP rank has expired"
),
     "statemachine.prefill.registration.Registrar._refresh", no),
    ("L10", "aborted rooms keep their quota", (
        "decode aborts thousands of requests that prefill never gets"
),
     "statemachine.prefill.backlog.Backlog.mark_over", nothing),
    ("L10", (
        "prefill computes nothing while a request waits for decode"
), "one of two decode engines is paused",
     "sim.schedulers.prefill.PrefillScheduler._pick", pick_in_order),
    ("R1", "a finished transfer keeps its source pages", "one request",
     "statemachine.prefill.sender.Sender.release_pages", nothing),
    ("R1", "nothing is sent again after Success", (
        "the metadata for a rank that writes nothing is lost"
),
     "statemachine.decode.receiver.Receiver._remind_dummies", nothing),
    ("R1", "a failed write keeps its aux row for ever", "writes fail",
     "statemachine.prefill.aux_rows.AuxRows.ended", keep_failed_rows),
    ("L4", "writes that wait for an aux row are never posted", "prefill-rows",
     "statemachine.prefill.aux_rows.AuxRows._start_waiting", nothing),
    ("L11", (
        "a request does not take the attempt that decode has announced"
), "retry-reaches-decode-first",
     "statemachine.prefill.attempts.Attempts.takes_announced", no),
    ("L12", "the router cancels no leg", "dynamo-13691",
     "sim.schedulers.router.Router._cancel", nothing),
    ("R2", "an announced room waits for its owner for ever", "prefill never hears of a request",
     "statemachine.prefill.sender.Sender.arm_deadline", announce_for_ever),
    ("R3", "a server is asked again a hundred times a second", (
        "a server is asked for a rank that it does not know"
),
     "statemachine.decode.finder.Finder._arm_retry", ask_at_once),
    ("O1", "a request that leaves a queue is still counted", "one request",
     "sim.schedulers.scheduler.Scheduler.move", leave_untold),
    ("O2", "health says that a thread answers", "the bootstrap server is late",
     "sim.simulator.engines.reports_healthy", yes),
)  # fmt: skip
MUTANTS = [Mutant(*row) for row in _ROWS]

REAL: dict[str, Any] = {}
"""The original of each replaced function, by name, for replacements that call it."""


def made(mutant: Mutant) -> contextlib.AbstractContextManager[Any]:
    """A context in which the mutant is applied."""
    kind, _, name = mutant.where.partition(" ")
    if name:
        return mock.patch.dict(GUARDS if kind == "guard" else UPDATES, {name: mutant.instead})
    *path, name = mutant.where.split(".")
    length = next(n for n in range(len(path), 0, -1) if _is_module(".".join(("kvpoll", *path[:n]))))
    owner: Any = importlib.import_module(".".join(("kvpoll", *path[:length])))
    for step in path[length:]:
        owner = getattr(owner, step)
    REAL[name.strip("_")] = getattr(owner, name)
    return mock.patch.object(owner, name, mutant.instead)


def _is_module(name: str) -> bool:
    try:
        return importlib.util.find_spec(name) is not None
    except ModuleNotFoundError:
        return False


@functools.cache
def run(name: str) -> Outcome:
    """Run a scenario on the unchanged code. The result is cached."""
    return Run(load(), scenario(name), load().profile("reference"))()


def caught_by(mutant: Mutant) -> Violated | None:
    """The first violation of the mutant's invariant, at which the run ends, or None if the mutant
    survives.
    """

    def stop_at_violation(violated: Violated) -> None:
        if violated.invariant == mutant.invariant:
            found.append(violated)
            raise Enough

    def listen(stream: Stream) -> None:
        stream.subscribe(Violated, stop_at_violation)

    found: list[Violated] = []
    with made(mutant), contextlib.suppress(Enough):
        Run(load(), scenario(mutant.scenario), load().profile("reference"), listen=listen)()
    return found[0] if found else None
