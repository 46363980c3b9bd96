"""Exhaustive checks of the parts that the cluster's simulator covers only partly, or not at all.

Each function of ``MODELS`` tries every order of a few events on the part's own code, and yields a
sentence for each promise that the part has broken.
"""

from collections import Counter
from contextlib import suppress
from itertools import permutations, product
from types import SimpleNamespace
from typing import Any, NamedTuple

from kvpoll.spec.protocol import load
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.agreement import FAILED, SUCCESS, WAITING
from kvpoll.statemachine.decode.reads import FENCED, REVOKED, Reads
from kvpoll.statemachine.hosting.dp_table import DpTable
from kvpoll.statemachine.hosting.probes import QuickRetries
from kvpoll.statemachine.hosting.serials import FORMER_S, Serials
from kvpoll.statemachine.machine import Machine
from kvpoll.statemachine.ranks.host import Listing, PeerInstance
from kvpoll.statemachine.ranks.timers import SLICE, Timers
from kvpoll.statemachine.scheduling.pins import FailedLoads, Pins
from kvpoll.statemachine.scheduling.room_choice import Arrival, RoomChoice, RoomOwners
from kvpoll.statemachine.scheduling.verdicts import Verdicts, own_verdict
from kvpoll.statemachine.states import Peer, Registry

PROFILE = load().changed(load().profile("reference"), (), {"heartbeat_retry_s": 1})


class DelayedCall(NamedTuple):
    """A function and its arguments, and when they are due."""

    due_s: float
    call: tuple[Any, ...]


class Clock:
    """A host with nothing but time."""

    profile = PROFILE

    def __init__(self):
        self.now = 0.0
        self.calls = []

    def after(self, delay_s, *call):
        self.calls.append(DelayedCall(self.now + delay_s, call))

    def advance(self, by_s):
        """Let time pass, and make the calls that become due, each at its own time."""
        end_s = self.now + by_s
        while self.calls:
            first = min(self.calls, key=lambda delayed: delayed.due_s)
            if first.due_s > end_s:
                break
            self.calls.remove(first)
            self.now = first.due_s
            function, *arguments = first.call
            function(*arguments)
        self.now = end_s


def front_end():
    """A front end spreads three requests over two DP ranks. The second rank may be removed."""
    arrivals = map(Arrival._make, product((0, 7), (1.0, 2.0), (1, 2)))
    requests = list(product(arrivals, (None, 1)))  # The router may name a rank.
    for sequence, last_rank_count in product(product(requests, repeat=3), (1, 2)):
        yield from _placements_in(sequence, rank_counts=(2, 2, last_rank_count))


def _placements_in(sequence, rank_counts):
    owners = RoomOwners()
    firsts = {}
    least_busy_ranks = (1, 0, 0)
    steps = zip(sequence, least_busy_ranks, rank_counts, strict=True)
    for (arrival, named_rank), least_busy, rank_count in steps:
        rank, may_transfer = owners.place(arrival, named_rank, rank_count)
        if named_rank not in (None, rank):
            yield "the router's choice is overruled"
        if rank is None:
            rank = least_busy
        owners.placed(arrival, rank)
        first, owner = firsts.setdefault(arrival.room or arrival.call, (arrival, rank))
        is_other_prompt = first.call == arrival.call and first.prompt != arrival.prompt
        if may_transfer and (rank != owner or is_other_prompt):
            yield "two ranks or two prompts share a transfer"
        if named_rank is None and rank >= rank_count:
            yield "a request goes to a rank that is gone"
        can_reach_owner = owner < rank_count and named_rank in (None, owner)
        if can_reach_owner and not is_other_prompt and not may_transfer:
            yield "a request loses its transfer without a reason"


def room_claims():
    """Two requests claim one room and a third another; each may finish, or abandon its claim."""
    rooms = {"a": 7, "b": 7, "c": 8}
    for sequence in product(product(("claim", "finish", "abandon"), rooms), repeat=4):
        yield from _claims_in(sequence, rooms)
    for wanted in product((0, 7, 8), repeat=3):
        choice = RoomChoice()
        draw = iter(range(100, 103)).__next__
        offered = {choice.offer(room, draw) for room in wanted}
        are_distinct = len(offered - {0}) == 3
        replaced = set(wanted) - {0} - offered
        if not are_distinct or replaced:
            yield "a room is offered twice, or a fresh one is replaced"


def _claims_in(sequence, rooms):
    choice = RoomChoice()
    loading_rids = set()
    served_rooms = set()
    for call, rid in sequence:
        room = rooms[rid]
        if call == "claim":
            is_free = room not in served_rooms and room not in map(rooms.get, loading_rids)
            if choice.claim(room, rid) != is_free:
                yield "a room is loaded twice, or refused while free"
            if is_free:
                loading_rids.add(rid)
            continue
        if call == "finish":
            choice.finish(room, rid)
            if rid in loading_rids:
                served_rooms.add(room)
        else:
            own_room = room if rid in loading_rids else 0
            if choice.abandon(rid) != own_room:
                yield "a request abandons another's room"
        loading_rids.discard(rid)


def channel():
    """The messages of a process and of its successor are lost, repeated and reordered."""
    for sequence in product(product((1, 2), (1, 2, 3)), repeat=4):
        serials = Serials(1)
        first_epoch, _ = sequence[0]
        if first_epoch == 1:
            yield from _messages_in(sequence, serials)
        if not isinstance(serials.accept("P0", 1, 9, 1, FORMER_S + 1), int):
            yield "a lower epoch is dropped for good"


def _messages_in(sequence, serials):
    taken = [(0, 0)]
    for epoch, serial in sequence:
        missing = serials.accept("P0", epoch, serial, 1, 0.0)
        is_taken = isinstance(missing, int)
        is_new = (epoch, serial) > taken[-1]
        if is_taken != is_new:
            yield "an old message is taken, or a new one dropped"
        elif is_taken:
            follows_gap = serial > 1 and (epoch, serial - 1) not in taken
            if bool(missing) != follows_gap:
                yield "a loss is missed or invented"
            taken.append((epoch, serial))


def pinned_blocks():
    """A load fails while its block may be written. The pool may refuse changes in any step."""
    for free_from, refusals in product(range(4), product((False, True), repeat=4)):
        loads = FailedLoads()
        pins = Pins()
        references = Counter()
        finished = []
        loads.add("load", ["block"], pages_free=not free_from)
        for step, refuses in enumerate((*refusals, False)):
            is_free = step >= free_from
            loads.unpin_free({"load": is_free}.get)
            pins.add(*loads.report())
            with suppress(KeyError):
                pool = {} if refuses else {"block": references}
                pins.change(
                    lambda block, pool=pool: pool[block].update([block]),
                    lambda block, pool=pool: pool[block].subtract([block]),
                )
            finished += pins.finished(set() if step else {"load"}, {"load"})
            can_be_reused = finished and not references["block"]
            if not is_free and (can_be_reused or not pins.has_work):
                yield "a block that may be written is reused, or the engine stops stepping"
        is_still_pinned = references["block"] or pins.has_work
        was_pinned_needlessly = references and not free_from
        if finished != ["load"] or is_still_pinned or was_pinned_needlessly:
            yield "a load does not finish once, or its pin is needless"


def stopped_reads():
    """Two offers meet a failing read, repeated metadata, two stops and a closed generation."""
    steps = ("offer a", "offer b", "fail a", "drain a", "stop", "stop again", "close")
    for order in permutations(steps):
        if order.index("stop") < order.index("stop again"):
            yield from _reads_in(order)


def _reads_in(order):
    answered = []
    cancelled = []
    running = set()
    running_counts_at_free = []
    expected_refusal = None
    expected_cancelled = []
    reads = Reads(lambda read, why: answered.append(read), lambda read, why: cancelled.append(read))
    for step in (*order, "drain a", "drain b"):
        call, _, read = step.partition(" ")
        if expected_refusal != REVOKED:
            reads.invite(7, 0)  # The metadata is repeated.
        if call == "offer" and reads.take(7, read):
            running.add(read)
        elif call in ("fail", "drain") and read in running:
            has_drained = call == "drain"
            if has_drained:
                running.remove(read)
            reads.ended(7, read, "failed", has_drained)
        elif step == "close":
            reads.close(0)
            expected_refusal = expected_refusal or FENCED
        elif step == "stop":
            reads.stop(7, lambda: running_counts_at_free.append(len(running)))
            expected_refusal = REVOKED
            expected_cancelled = sorted(running)
        elif step == "stop again":
            reads.stop(7, None)
        if reads.refusal(7) != expected_refusal:
            yield "an offer would be taken after a stop or a fence"
    if sorted(answered) != ["a", "b"]:
        yield "an offer is not answered once"
    if sorted(cancelled) != expected_cancelled:
        yield "a running read is not cancelled once"
    if running_counts_at_free != [0] or reads.rooms:
        yield "the pages are not freed once, after the last read"


def deadlines():
    """The timers of two rooms are armed, renewed, cancelled and rung early, a second apart."""
    rooms = Incarnation(7, 0, 0), Incarnation(8, 0, 0)
    for sequence in product(product(("arm", "renew", "cancel", "ring"), rooms), repeat=3):
        yield from _deadlines_in(sequence)


def _deadlines_in(sequence):
    clock = Clock()
    fired = []
    rung_early = []
    due_s = {}
    timers = Timers(clock, {"waiting": 5.0}, lambda own, name: fired.append((clock.now, own)))
    for call, own in sequence:
        was_armed = due_s.pop(own, None) is not None
        if call != "ring":
            is_renewal = call == "renew" and was_armed
            if bool(getattr(timers, call)(own, "waiting")) != is_renewal:
                yield "a renewal is misreported"
            if is_renewal or call == "arm":
                due_s[own] = clock.now + 5
        elif was_armed:
            timers.fire_now(own.pair, "waiting")
            rung_early.append((clock.now, own))
        clock.advance(1)
    clock.now += 9  # as on a host that is blocked
    if timers.overdue() != len(due_s):
        yield "overdue timers are not reported"
    clock.advance(0)
    on_time = [(time_s, own) for own, time_s in due_s.items()]
    if fired != rung_early + on_time:
        yield "a timer does not fire once, on time"


def slices():
    """Batches of work follow each other at once, or after the host was blocked or idle."""
    batches = product((SLICE // 2 + 1, SLICE), ("at once", "blocked", "idle"))
    for sequence in product(batches, repeat=3):
        yield from _slices_in(sequence)


def _slices_in(sequence):
    clock = Clock()
    timers = Timers(clock, {}, None)
    done = []
    total = 0
    done_in_slice = 0
    for count, pause in sequence:
        if pause == "idle":
            clock.advance(1)
        elif pause == "blocked":
            clock.now += 1
        if pause != "at once" and not clock.calls:
            done_in_slice = 0
        done_before = len(done)
        timers.spread(done.append, range(total, total + count))
        total += count
        done_at_once = len(done) - done_before
        if done_at_once != min(count, SLICE - done_in_slice):
            yield "a slice is too long, or ends early"
        done_in_slice += done_at_once
    clock.advance(1)
    if done != list(range(total)):
        yield "work is lost or reordered"


def closed_connection():
    """Between quick retries, a peer refuses or accepts connections, or the retries become moot."""
    for sequence in product(("refuses", "accepts", "lost", "replaced", "stopped"), repeat=3):
        yield from _retries_in(sequence)


def _retries_in(sequence):
    clock = Clock()
    peer = PeerInstance("P0", Listing(0))
    misses = []
    refusing = {}
    peers = SimpleNamespace(disconnected=lambda peer: None)
    rank = SimpleNamespace(host=clock, stopped=False, peers=peers)
    retries = QuickRetries(rank, refusing.get, misses.append)
    if [retries.closed(peer), retries.closed(peer)] != [True, False]:
        yield "the retries do not start once"
    for number, event in enumerate(sequence):
        refusing[peer] = event != "accepts"
        peer.is_replaced = event == "replaced"
        rank.stopped = event == "stopped"
        peer.state = Peer("Lost" if event == "lost" else "Alive")
        clock.advance(1)
        goes_on = event == "refuses" or (event == "accepts" and number == 0)
        expected_misses = sequence[: number + 1].count("refuses")
        expected_retries = 1 if goes_on else 0
        if len(misses) != expected_misses or len(clock.calls) != expected_retries:
            yield "a refusal is miscounted, or the retries end at the wrong time"
        if not goes_on:
            if retries.closed(peer) != (event == "accepts"):
                yield "only an open question is retried"
            return


def registry():
    """Two instances of each of two ranks register and unregister."""
    machine = Machine("registry", PROFILE)
    for sequence in product(product((True, False), "ab", (0, 1)), repeat=4):
        yield from _registrations_in(sequence, machine)


def _registrations_in(sequence, machine):
    state = Registry()
    listed = {}
    is_served = False
    for registers, name, epoch in sequence:
        if registers:
            state, _ = machine.step(state, "RankRegistered", (name, epoch, 2))
        else:
            state, _ = machine.step(state, "RankUnregistered", (name, epoch))
        if epoch < listed.get(name, 0):
            continue
        if registers:
            listed[name] = epoch
            is_served = len(listed) == 2
        else:
            listed.pop(name, None)
            is_served = is_served and bool(listed)
    if state.puts and not listed:
        yield "an empty server still counts registrations"
    answered = {name for name in (None, "a", "b", "c") if _answers_route(machine, state, name)}
    expected_state = ("Empty", "Partial", "Ready")[len(listed)]
    if dict(state.ranks) != listed or state.state != expected_state:
        yield "not exactly the newest instances are listed"
    expected_answered = {None, *listed} if is_served else set()
    if answered != expected_answered:
        yield "an incomplete engine is served, or a draining one is not"


def _answers_route(machine, state, name):
    """Return whether the registry answers a lookup of a rank, or with None of the topology."""
    _, actions = machine.step(state, "RouteRequested", name)
    action_name, *_ = actions[0]
    return action_name == "AnswerRoute"


def dp_entries():
    """Two DP ranks each register one room twice, while two TP ranks of two decodes ask for it."""
    machine = Machine("dp_entry", PROFILE)
    for order in set(permutations((0, 1, "a", "a", "b", "b"))):
        table = DpTable(machine, PROFILE)
        unclaimed = []
        claimed = {}
        for event in order:
            if event in (0, 1):
                for _ in range(2):
                    table.register((7, None), event, 0.0)
                unclaimed.append(event)
                table.rank((7, 0), None, 0.0)  # without an asker nothing is claimed
                continue
            if event not in claimed and unclaimed:
                claimed[event] = unclaimed.pop()
            if table.rank((7, 0), event, 0.0) != claimed.get(event):
                yield "siblings disagree, or two decodes share an entry"


SUCCEEDING_STAGE = [(WAITING, False, False), (SUCCESS, False, False)]
FAILING_STAGE = [(FAILED, False, False, "why"), (FAILED, True, True, "why")]
"""The two reports of a pipeline stage, as arguments of ``own_verdict``."""


def stage_verdicts():
    """Two stages report in any order. Only changes go down the pipeline; a failure has a cause."""
    pipelines = product((SUCCEEDING_STAGE, FAILING_STAGE), repeat=2)
    for stages, order in product(pipelines, set(permutations((0, 0, 1, 1)))):
        yield from _verdicts_in(stages, order)


def _verdicts_in(stages, order):
    verdicts = Verdicts()
    reports = [None, None]
    causes = []
    unreported = [iter(stage) for stage in stages]
    part = SimpleNamespace(failed_in_pipeline=causes.append)
    verdicts.watch(7, part)
    for stage in order:
        reports[stage] = own_verdict(*next(unreported[stage]))
        before = part.verdict
        for key, verdict in verdicts.changes({7: verdicts.merge(PROFILE, reports)}):
            verdicts.apply(key, verdict)
            after = part.verdict
            is_repeated = after.poll == before.poll and after.is_quiet == before.is_quiet
            if is_repeated or after.cause:
                yield "a verdict is repeated, or kept with its cause"
    has_failed = FAILING_STAGE in stages
    have_all_failed = SUCCEEDING_STAGE not in stages
    expected_poll = FAILED if has_failed else SUCCESS
    expected_causes = {"why"} if has_failed else set()
    is_right = part.verdict.poll == expected_poll and part.verdict.is_quiet == have_all_failed
    if not is_right or set(causes) != expected_causes:
        yield "the last verdict or its cause is wrong"


MODELS = (
    front_end,
    room_claims,
    channel,
    pinned_blocks,
    stopped_reads,
    deadlines,
    slices,
    closed_connection,
    registry,
    dp_entries,
    stage_verdicts,
)
