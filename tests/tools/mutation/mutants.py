"""Mutation tests: every invariant must catch a deliberate bug, which proves that it can fail.

A mutant replaces one function, guard or update of the shipped code by one of ``mutant_code.py``.
One simulated run catches it, and the same run passes on the unchanged code. `make mutants` prints
the table.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable
from typing import Any, Final, NamedTuple
from unittest import mock

from tools.mutation import mutant_code as bugs
from tools.mutation.mutant_scenarios import SMALL

from kvpoll.sim.inputs.scenario import Scenario, find, load_scenario, parse_scenario
from kvpoll.sim.schedulers import scheduler
from kvpoll.sim.schedulers.prefill import PrefillScheduler
from kvpoll.sim.schedulers.router import Router
from kvpoll.sim.schedulers.scheduler import Scheduler
from kvpoll.sim.schedulers.worker import Worker
from kvpoll.sim.simulator import engines
from kvpoll.sim.simulator.mechanisms.prefill import DetailedPrefill
from kvpoll.sim.simulator.run import Outcome, Run
from kvpoll.sim.simulator.world import Enough, World
from kvpoll.spec.protocol import REFERENCE, load
from kvpoll.spec.source import Source
from kvpoll.spec.trace import Stream, Violated
from kvpoll.statemachine import decisions, groups
from kvpoll.statemachine.decode import finder, receipts, repeats
from kvpoll.statemachine.decode.backoff import Backoff
from kvpoll.statemachine.decode.endings import DecodeEndings
from kvpoll.statemachine.decode.failing_peers import FailingPeers
from kvpoll.statemachine.decode.finder import Finder
from kvpoll.statemachine.decode.receiver import Receiver
from kvpoll.statemachine.hosting import serials
from kvpoll.statemachine.machine import RoomMachine
from kvpoll.statemachine.prefill.attempts import Attempts
from kvpoll.statemachine.prefill.aux_rows import AuxRows
from kvpoll.statemachine.prefill.backlog import Backlog
from kvpoll.statemachine.prefill.chunks import Chunks
from kvpoll.statemachine.prefill.drain import Drain
from kvpoll.statemachine.prefill.registration import Registrar
from kvpoll.statemachine.prefill.sender import Sender
from kvpoll.statemachine.ranks.attempt_numbers import AttemptNumbers
from kvpoll.statemachine.ranks.fence import Generations
from kvpoll.statemachine.ranks.peers import PeerTable
from kvpoll.statemachine.ranks.pool import Pool
from kvpoll.statemachine.ranks.rank import Rank
from kvpoll.statemachine.ranks.timers import Timers
from kvpoll.statemachine.scheduling.pins import FailedLoads, Pins
from kvpoll.statemachine.scheduling.verdicts import Verdicts
from kvpoll.statemachine.words import GUARDS, UPDATES


class Target(NamedTuple):
    """What a mutant replaces: an attribute of a class or module, or an entry of a dictionary."""

    owner: object
    name: str


class Mutant(NamedTuple):
    """One deliberate bug.

    * invariant: the id of the invariant that must catch it.
    * scenario: the scenario that exposes it: a key of ``SMALL``, or a bundled one.
    """

    invariant: str
    description: str
    scenario: str
    target: Target
    replacement: Callable[..., object]


def made(mutant: Mutant) -> contextlib.AbstractContextManager[Any]:
    """Return a context in which the mutant is applied."""
    owner, name = mutant.target
    if isinstance(owner, dict):
        return mock.patch.dict(owner, {name: mutant.replacement})
    return mock.patch.object(owner, name, mutant.replacement)


def caught_by(mutant: Mutant) -> Violated | None:
    """Run a mutant up to the first violation of its invariant. Returns None if it survives."""
    violations: list[Violated] = []

    def stop_at_violation(violated: Violated) -> None:
        if violated.invariant == mutant.invariant:
            violations.append(violated)
            raise Enough

    def listen(stream: Stream) -> None:
        stream.subscribe(Violated, stop_at_violation)

    with made(mutant), contextlib.suppress(Enough):
        Run(load(), scenario(mutant.scenario), load().profile(REFERENCE), listen=listen)()
    return violations[0] if violations else None


@functools.cache
def run(name: str) -> Outcome:
    """Run a scenario on the unchanged code. The result is cached."""
    return Run(load(), scenario(name), load().profile(REFERENCE))()


@functools.cache
def scenario(name: str) -> Scenario:
    """Return one of ``SMALL``, or else a bundled scenario."""
    if name not in SMALL:
        return load_scenario(find(name), load())
    text = SMALL[name]
    if "[timing]" not in text:
        text = "[timing]\nhostile_s = 20\n" + text
    return parse_scenario(Source(f"{name}.toml", f'title = "{name}"\n{text}'), load(), name)


MUTANTS: Final = [
    Mutant(
        invariant="S1",
        description="destination pages go back before any writer is quiet",
        scenario="a late write, and its request is given up",
        target=Target(GUARDS, "all_have_drained"),
        replacement=bugs.always,
    ),
    Mutant(
        invariant="S1",
        description="source pages go back under running writes",
        scenario="a late write, and its request is given up",
        target=Target(GUARDS, "no_write_outstanding"),
        replacement=bugs.always,
    ),
    Mutant(
        invariant="S1",
        description="a verdict of Failed frees the pages of every stage",
        scenario="a late write of one of two stages",
        target=Target(Verdicts, "merge"),
        replacement=bugs.final_when_failed,
    ),
    Mutant(
        invariant="S1",
        description="a group reuses the pages of a dropped request at once",
        scenario="a late write of one of two stages",
        target=Target(scheduler, "needs_quarantine"),
        replacement=bugs.never,
    ),
    Mutant(
        invariant="S1",
        description="the blocks of a failed load are not pinned",
        scenario="pinned-blocks",
        target=Target(FailedLoads, "add"),
        replacement=bugs.do_nothing,
    ),
    Mutant(
        invariant="S1",
        description="a failed load is reported as over although its pin has failed",
        scenario="pinned-blocks",
        target=Target(Pins, "finished"),
        replacement=bugs.ignore_failed_pins,
    ),
    Mutant(
        invariant="S1",
        description="prefill's acknowledgement frees pages under decode's own read",
        scenario="a late read, and its request is given up",
        target=Target(Receiver, "_may_be_reading"),
        replacement=bugs.never,
    ),
    Mutant(
        invariant="S2",
        description="what was meant for another attempt is taken",
        scenario="rooms are used again while they are alive",
        target=Target(RoomMachine, "_take_foreign"),
        replacement=bugs.take_the_fact,
    ),
    Mutant(
        invariant="S3",
        description="the end of a failed write brings its room back",
        scenario="writes fail",
        target=Target(UPDATES, "uncount_write"),
        replacement=bugs.revive_room,
    ),
    Mutant(
        invariant="S4",
        description="a room is forgotten with its tombstone",
        scenario="decode is paused for longer than prefill's tombstone",
        target=Target(AttemptNumbers, "remember"),
        replacement=bugs.do_nothing,
    ),
    Mutant(
        invariant="S5",
        description="one prefill rank's Success completes the room",
        scenario="one of two prefill ranks has a slow link",
        target=Target(GUARDS, "response_completes"),
        replacement=bugs.complete_on_any_success,
    ),
    Mutant(
        invariant="S5",
        description="decode commits a read that prefill has not confirmed",
        scenario="a read ends before prefill's failure is known",
        target=Target(Worker, "read_late"),
        replacement=bugs.commit_unconfirmed,
    ),
    Mutant(
        invariant="S5",
        description="a stage without the first token fills the aux row",
        scenario="two pipeline stages",
        target=Target(finder, "contacts"),
        replacement=bugs.contact_backwards,
    ),
    Mutant(
        invariant="S5",
        description="the prompt is not compared",
        scenario="two decode engines wait in one room",
        target=Target(receipts, "check"),
        replacement=bugs.do_nothing,
    ),
    Mutant(
        invariant="S5",
        description="only the first writer's prompt is compared",
        scenario="two writers pair one room's decodes in opposite orders",
        target=Target(receipts, "compare"),
        replacement=bugs.accept_any_digest,
    ),
    Mutant(
        invariant="S5",
        description="all publications have the same number",
        scenario="an attempt comes again after decode's tombstone",
        target=Target(World, "publication_number"),
        replacement=bugs.number_alike,
    ),
    Mutant(
        invariant="S5",
        description="the pages of one cache group are not written",
        scenario="cache-groups",
        target=Target(Chunks, "parts"),
        replacement=bugs.drop_last_group,
    ),
    Mutant(
        invariant="S5",
        description="cache groups are matched by position",
        scenario="two windows",
        target=Target(groups, "partners"),
        replacement=bugs.match_by_position,
    ),
    Mutant(
        invariant="S6",
        description="decode looks on the next DP rank",
        scenario="two data-parallel replicas",
        target=Target(UPDATES, "resolve_by_room"),
        replacement=bugs.resolve_to_next_rank,
    ),
    Mutant(
        invariant="S7",
        description="a stage drops what has failed with itself",
        scenario="sglang-34572",
        target=Target(Scheduler, "take_verdicts"),
        replacement=bugs.see_own_failures,
    ),
    Mutant(
        invariant="S8",
        description="a page is lost with every release",
        scenario="one request",
        target=Target(Pool, "release"),
        replacement=bugs.release_and_lose_one,
    ),
    Mutant(
        invariant="S8",
        description="pages are released twice",
        scenario="writes fail",
        target=Target(Receiver, "release_pages"),
        replacement=bugs.release_twice,
    ),
    Mutant(
        invariant="S9",
        description="a failed leg is answered with success",
        scenario="writes fail",
        target=Target(Router, "_answer"),
        replacement=bugs.answer_ok,
    ),
    Mutant(
        invariant="S9",
        description="messages do not say why",
        scenario="decode has no memory for an hour",
        target=Target(Rank, "cause_of"),
        replacement=bugs.do_nothing,
    ),
    Mutant(
        invariant="S10",
        description="metadata is sent before there is memory",
        scenario="one request",
        target=Target(Receiver, "_publish"),
        replacement=bugs.publish_unreserved,
    ),
    Mutant(
        invariant="S11",
        description="the first chunk's write takes the whole prompt",
        scenario="a prompt of two chunks",
        target=Target(Chunks, "post"),
        replacement=bugs.post_the_whole_prompt,
    ),
    Mutant(
        invariant="S12",
        description="a newcomer takes a room that is alive",
        scenario="rooms are used again while they are alive",
        target=Target(RoomMachine, "_take_foreign"),
        replacement=bugs.take_the_room,
    ),
    Mutant(
        invariant="L1",
        description="no timer ever rings",
        scenario="a write takes longer than any deadline",
        target=Target(Timers, "arm"),
        replacement=bugs.never_ring,
    ),
    Mutant(
        invariant="L1",
        description="timeouts are renewed without an overall limit",
        scenario="decode has no memory for an hour",
        target=Target(Rank, "_renew"),
        replacement=bugs.renew_for_ever,
    ),
    Mutant(
        invariant="L1",
        description="a rank renews its requests although its scheduler hangs",
        scenario="a scheduler hangs for ten minutes",
        target=Target(Rank, "progressed"),
        replacement=bugs.do_nothing,
    ),
    Mutant(
        invariant="L2",
        description="decode does not say that it waits for memory",
        scenario="prefill fails a request for which decode has no memory",
        target=Target(Backoff, "schedule"),
        replacement=bugs.do_nothing,
    ),
    Mutant(
        invariant="L2",
        description="an abort that nobody has received is forgotten",
        scenario="a partition outlasts decode's tombstone",
        target=Target(DecodeEndings, "expire_tombstone"),
        replacement=bugs.never,
    ),
    Mutant(
        invariant="L3",
        description="a request that was computed ahead of decode never gives way",
        scenario="sglang-31473",
        target=Target(DetailedPrefill, "_yield"),
        replacement=bugs.do_nothing,
    ),
    Mutant(
        invariant="L4",
        description="nobody registers again with a server that lost its memory",
        scenario="the bootstrap server loses its memory",
        target=Target(engines, "watches_server"),
        replacement=bugs.never,
    ),
    Mutant(
        invariant="L5",
        description="the reaper needs new work",
        scenario="one request",
        target=Target(Timers, "_ring"),
        replacement=bugs.ring_the_first_only,
    ),
    Mutant(
        invariant="L6",
        description="the scheduler waits for HTTP",
        scenario="the bootstrap server is slow",
        target=Target(finder, "waits_for_http"),
        replacement=bugs.always,
    ),
    Mutant(
        invariant="L7",
        description="decode's wait for its own memory counts as prefill's silence",
        scenario="decode has no memory for two minutes",
        target=Target(Receiver, "arm_deadline"),
        replacement=bugs.blame_prefill,
    ),
    Mutant(
        invariant="L8",
        description="eight pages are never granted",
        scenario="one request",
        target=Target(Pool, "reserve"),
        replacement=bugs.refuse_eight_pages,
    ),
    Mutant(
        invariant="L8",
        description="a draining sender unregisters at once",
        scenario="prefill drains before decode has looked it up",
        target=Target(Drain, "withdraw"),
        replacement=bugs.unregister_at_once,
    ),
    Mutant(
        invariant="L9",
        description="any serial may be the first",
        scenario="the first message is lost",
        target=Target(serials, "before_first"),
        replacement=bugs.accept_any_first_serial,
    ),
    Mutant(
        invariant="L9",
        description="nothing is sent again after a gap",
        scenario="the last message is lost",
        target=Target(PeerTable, "restored"),
        replacement=bugs.do_nothing,
    ),
    Mutant(
        invariant="L9",
        description="a grant is asked for only once",
        scenario="a grant is lost",
        target=Target(Sender, "restored"),
        replacement=bugs.do_nothing,
    ),
    Mutant(
        invariant="L9",
        description="a restarted server is not told the DP ranks",
        scenario="the bootstrap server forgets a DP rank",
        target=Target(decisions, "registers_until_heard"),
        replacement=bugs.never,
    ),
    Mutant(
        invariant="L9",
        description="a DP rank is not registered again",
        scenario="decode gets a request after its DP rank has expired",
        target=Target(Registrar, "_refresh"),
        replacement=bugs.never,
    ),
    Mutant(
        invariant="L10",
        description="aborted rooms keep their quota",
        scenario="decode aborts thousands of requests that prefill never gets",
        target=Target(Backlog, "mark_over"),
        replacement=bugs.do_nothing,
    ),
    Mutant(
        invariant="L10",
        description="prefill computes nothing while a request waits for decode",
        scenario="one of two decode engines is paused",
        target=Target(PrefillScheduler, "_pick"),
        replacement=bugs.pick_in_order,
    ),
    Mutant(
        invariant="R1",
        description="a finished transfer keeps its source pages",
        scenario="one request",
        target=Target(Sender, "release_pages"),
        replacement=bugs.do_nothing,
    ),
    Mutant(
        invariant="R1",
        description="nothing is sent again after Success",
        scenario="the metadata for a rank that writes nothing is lost",
        target=Target(repeats, "remind_dummies"),
        replacement=bugs.do_nothing,
    ),
    Mutant(
        invariant="R1",
        description="a failed write keeps its aux row for ever",
        scenario="writes fail",
        target=Target(AuxRows, "ended"),
        replacement=bugs.keep_failed_rows,
    ),
    Mutant(
        invariant="R1",
        description="a fence waits for a request that waits for the fence",
        scenario="a stuck write holds the pages that another request needs",
        target=Target(Generations, "_ask"),
        replacement=bugs.do_nothing,
    ),
    Mutant(
        invariant="L4",
        description="writes that wait for an aux row are never posted",
        scenario="prefill-rows",
        target=Target(AuxRows, "_start_waiting"),
        replacement=bugs.do_nothing,
    ),
    Mutant(
        invariant="L11",
        description="a request does not take the attempt that decode has announced",
        scenario="retry-reaches-decode-first",
        target=Target(Attempts, "takes_announced"),
        replacement=bugs.never,
    ),
    Mutant(
        invariant="L12",
        description="the router cancels no leg",
        scenario="dynamo-13691",
        target=Target(Router, "_cancel"),
        replacement=bugs.do_nothing,
    ),
    Mutant(
        invariant="R2",
        description="an announced room waits for its owner for ever",
        scenario="prefill never hears of a request",
        target=Target(Sender, "arm_deadline"),
        replacement=bugs.announce_for_ever,
    ),
    Mutant(
        invariant="R3",
        description="a server is asked again a hundred times a second",
        scenario="a server is asked for a rank that it does not know",
        target=Target(Finder, "_arm_retry"),
        replacement=bugs.ask_at_once,
    ),
    Mutant(
        invariant="R3",
        description="the repair of one link goes to every rank of the group",
        scenario="a wide prefill is briefly cut off",
        target=Target(repeats, "skipped"),
        replacement=bugs.skip_nobody,
    ),
    Mutant(
        invariant="O1",
        description="a request that leaves a queue is still counted",
        scenario="one request",
        target=Target(Scheduler, "move"),
        replacement=bugs.leave_queue_silently,
    ),
    Mutant(
        invariant="O2",
        description="health says that a thread answers",
        scenario="the bootstrap server is late",
        target=Target(engines, "reports_healthy"),
        replacement=bugs.always,
    ),
    Mutant(
        invariant="O2",
        description="health does not name a prefill whose requests all fail",
        scenario="decode can allocate nothing",
        target=Target(FailingPeers, "failed"),
        replacement=bugs.do_nothing,
    ),
]
