"""Explorations of parts that the cluster's simulator runs with only some of their inputs, or not at
all.

Each function tries every order of a few events on the part's own code, and yields the promises that
it has broken.
"""

from collections import Counter
from contextlib import suppress
from itertools import permutations, product
from types import SimpleNamespace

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
from kvpoll.statemachine.roles import Peer, Registry
from kvpoll.statemachine.scheduling.pins import FailedLoads, Pins
from kvpoll.statemachine.scheduling.room_choice import Arrival, RoomChoice, RoomOwners
from kvpoll.statemachine.scheduling.verdicts import Verdicts, own_verdict

PROFILE = load().changed(load().profile("reference"), (), {"heartbeat_retry_s": 1})


class Clock:
    """A host with nothing but time."""

    profile = PROFILE

    def __init__(self):
        self.now, self.calls = 0.0, []

    def after(self, delay_s, *call):
        self.calls.append((self.now + delay_s, call))

    def advance(self, by_s):
        until = self.now + by_s
        while self.calls and (first := min(self.calls, key=lambda each: each[0]))[0] <= until:
            self.calls.remove(first)
            self.now, (function, *arguments) = first
            function(*arguments)
        self.now = until


def front_end():
    """Three requests pass a front end that spreads them over two DP ranks. The second rank may be
    removed.
    """
    requests = list(product(map(Arrival._make, product((0, 7), (1.0, 2.0), (1, 2))), (None, 1)))
    for sequence, last_ranks in product(product(requests, repeat=3), (1, 2)):
        owners, firsts = RoomOwners(), {}
        for (arrival, named), least_busy, ranks in zip(
            sequence, (1, 0, 0), (2, 2, last_ranks), strict=True
        ):
            rank, may_transfer = owners.place(arrival, named, ranks)
            if named not in (None, rank):
                yield "the router's choice is overruled"
            rank = least_busy if rank is None else rank
            owners.placed(arrival, rank)
            first, owner = firsts.setdefault(arrival.room or arrival.call, (arrival, rank))
            is_other_prompt = first.call == arrival.call and first.prompt != arrival.prompt
            if may_transfer and (rank != owner or is_other_prompt):
                yield "two ranks or two prompts share a transfer"
            if named is None and rank >= ranks:
                yield "a request goes to a rank that is gone"
            if (
                not may_transfer
                and not is_other_prompt
                and owner < ranks
                and named in (None, owner)
            ):
                yield "a request loses its transfer without a reason"


def room_claims():
    """Two requests claim one room and a third another; each may finish, or abandon its claim."""
    rooms = {"a": 7, "b": 7, "c": 8}
    for sequence in product(product(("claim", "finish", "abandon"), rooms), repeat=4):
        choice, loading, served = RoomChoice(), set(), set()
        for call, rid in sequence:
            room = rooms[rid]
            if call == "claim":
                is_free = room not in served and room not in map(rooms.get, loading)
                yield from ["a room is loaded twice, or refused while free"] * (
                    choice.claim(room, rid) != is_free
                )
                loading |= {rid} if is_free else set()
                continue
            if call == "finish":
                choice.finish(room, rid)
                served |= {room} if rid in loading else set()
            elif choice.abandon(rid) != room * (rid in loading):
                yield "a request abandons another's room"
            loading.discard(rid)
    for sequence in product((0, 7, 8), repeat=3):
        choice, draw = RoomChoice(), iter(range(100, 103)).__next__
        offered = [choice.offer(each, draw) for each in sequence]
        if len(set(offered) - {0}) < 3 or set(sequence) - {0, *offered}:
            yield "a room is offered twice, or a fresh one is replaced"


def channel():
    """The messages of a process and of its successor are lost, repeated and reordered."""
    for sequence in product(product((1, 2), (1, 2, 3)), repeat=4):
        serials, taken = Serials(1), [(0, 0)]
        for epoch, serial in sequence if sequence[0][0] == 1 else ():
            missing = serials.accept("P0", epoch, serial, 1, 0.0)
            if isinstance(missing, int) != ((epoch, serial) > taken[-1]):
                yield "an old message is taken, or a new one dropped"
            elif isinstance(missing, int):
                yield from ["a loss is missed or invented"] * (
                    bool(missing) != (serial > 1 and (epoch, serial - 1) not in taken)
                )
                taken.append((epoch, serial))
        if not isinstance(serials.accept("P0", 1, 9, 1, FORMER_S + 1), int):
            yield "a lower epoch is dropped for good"


def pinned_blocks():
    """A load fails while its block may be written. The pool refuses changes in any of the engine's
    next steps.
    """
    for free_from, refusals in product(range(4), product((False, True), repeat=4)):
        loads, pins, references, finished = FailedLoads(), Pins(), Counter(), []
        loads.add("load", ["block"], pages_free=not free_from)
        for step, refuses in enumerate((*refusals, False)):
            is_free = step >= free_from
            loads.unpin_free({"load": is_free}.get)
            pins.add(*loads.report())
            with suppress(KeyError):
                pool = {} if refuses else {"block": references}
                pins.change(
                    lambda each, pool=pool: pool[each].update([each]),
                    lambda each, pool=pool: pool[each].subtract([each]),
                )
            finished += pins.finished(set() if step else {"load"}, {"load"})
            if not is_free and ((finished and not references["block"]) or not pins.has_work):
                yield "a block that may be written is reused, or the engine stops stepping"
        if (
            finished != ["load"]
            or references["block"]
            or pins.has_work
            or (references and not free_from)
        ):
            yield "a load does not finish once, or its pin is needless"


def stopped_reads():
    """Two offers meet a read that fails before it drains, repeated metadata, two stops and a closed
    generation.
    """
    for order in permutations(
        ("offer a", "offer b", "fail a", "drain a", "stop", "stop again", "close")
    ):
        if order.index("stop") < order.index("stop again"):
            yield from _reads_in(order)


def _reads_in(order):
    answers, cancelled, freed, running, refusal, expected = [], [], [], set(), None, []
    reads = Reads(lambda read, why: answers.append(read), lambda read, why: cancelled.append(read))
    for step in (*order, "drain a", "drain b"):
        call, _, read = step.partition(" ")
        if refusal != REVOKED:
            reads.invite(7, 0)
        if call == "offer" and reads.take(7, read):
            running.add(read)
        elif call in ("fail", "drain") and read in running:
            running.difference_update([read] * (call == "drain"))
            reads.ended(7, read, "failed", call == "drain")
        elif call == "close":
            reads.close(0)
            refusal = refusal or FENCED
        elif call == "stop":
            reads.stop(7, None if read else lambda: freed.append(len(running)))
            refusal, expected = REVOKED, expected if read else sorted(running)
        yield from ["an offer would be taken after a stop or a fence"] * (
            reads.refusal(7) != refusal
        )
    yield from ["an offer is not answered once"] * (sorted(answers) != ["a", "b"])
    yield from ["a running read is not cancelled once"] * (sorted(cancelled) != expected)
    yield from ["the pages are not freed once, after the last read"] * (
        freed != [0] or bool(reads.rooms)
    )


def deadlines():
    """The timers of two rooms are armed, renewed, cancelled and rung early, a second apart."""
    rooms = Incarnation(7, 0, 0), Incarnation(8, 0, 0)
    for sequence in product(product(("arm", "renew", "cancel", "ring"), rooms), repeat=3):
        yield from _deadlines_in(sequence)


def _deadlines_in(sequence):
    clock, fired, due, rung = Clock(), [], {}, []
    timers = Timers(clock, {"waiting": 5.0}, lambda own, name: fired.append((clock.now, own)))
    for call, own in sequence:
        if call == "ring" and due.pop(own, None):
            timers.fire_now(own.pair, "waiting")
            rung.append((clock.now, own))
        elif call != "ring":
            if bool(getattr(timers, call)(own, "waiting")) != (call == "renew" and own in due):
                yield "a renewal is misreported"
            if (due.pop(own, None) and call == "renew") or call == "arm":
                due[own] = clock.now + 5
        clock.advance(1)
    clock.now += 9  # as on a host that is blocked
    yield from ["overdue timers are not reported"] * (timers.overdue() != len(due))
    clock.advance(0)
    yield from ["a timer does not fire once, on time"] * (
        fired != rung + [(at, own) for own, at in due.items()]
    )


def slices():
    """Mass events follow each other at once, or after a pause in which the host has or has
    not run.
    """
    for sequence in product(
        product((SLICE // 2 + 1, SLICE), ("at once", "blocked", "idle")), repeat=3
    ):
        clock, done, total, burst = Clock(), [], 0, 0
        timers = Timers(clock, {}, None)
        for count, pause in sequence:
            if pause == "idle":
                clock.advance(1)
            clock.now += pause == "blocked"
            burst, before = burst * (pause == "at once" or bool(clock.calls)), len(done)
            timers.spread(done.append, range(total, total := total + count))
            yield from ["a slice is too long, or ends early"] * (
                len(done) - before != min(count, SLICE - burst)
            )
            burst += len(done) - before
        clock.advance(1)
        yield from ["work is lost or reordered"] * (done != list(range(total)))


def closed_connection():
    """Between the quick retries of a peer, it refuses or accepts connections, or the question is
    settled.
    """
    for sequence in product(("refuses", "accepts", "lost", "replaced", "stopped"), repeat=3):
        clock, peer, misses, refusing = Clock(), PeerInstance("P0", Listing(0)), [], {}
        rank = SimpleNamespace(host=clock, stopped=False)
        retries = QuickRetries(rank, refusing.get, misses.append)
        yield from ["the retries do not start once"] * (
            [retries.closed(peer), retries.closed(peer)] != [True, False]
        )
        for number, event in enumerate(sequence):
            refusing[peer], peer.is_replaced, rank.stopped = (
                event != "accepts",
                event == "replaced",
                event == "stopped",
            )
            peer.state = Peer("Lost" if event == "lost" else "Alive")
            clock.advance(1)
            goes_on = event == "refuses" or (event == "accepts" and not number)
            if (len(misses), len(clock.calls)) != (
                sequence[: number + 1].count("refuses"),
                goes_on,
            ):
                yield "a refusal is miscounted, or the retries end at the wrong time"
            if not goes_on:
                yield from ["only an open question is retried"] * (
                    retries.closed(peer) != (event == "accepts")
                )
                break


def registry():
    """Two instances of each of two ranks register and unregister."""
    machine = Machine("registry", PROFILE)
    for sequence in product(product((True, False), "ab", (0, 1)), repeat=4):
        state, listed, is_served = Registry(), {}, False
        for registers, name, epoch in sequence:
            state, _ = machine.step(
                state,
                *(
                    ("RankRegistered", (name, epoch, 2))
                    if registers
                    else ("RankUnregistered", (name, epoch))
                ),
            )
            if epoch >= listed.get(name, 0):
                listed.pop(name, None)
                listed |= {name: epoch} if registers else {}
                is_served = len(listed) == 2 if registers else is_served and bool(listed)
        yield from ["an empty server still counts registrations"] * bool(state.puts and not listed)
        answered = {
            each
            for each in (None, *"abc")
            if machine.step(state, "RouteRequested", each)[1][0][0] == "AnswerRoute"
        }
        if dict(state.ranks) != listed or state.state != ("Empty", "Partial", "Ready")[len(listed)]:
            yield "not exactly the newest instances are listed"
        yield from ["an incomplete engine is served, or a draining one is not"] * (
            answered != ({None, *listed} if is_served else set())
        )


def dp_entries():
    """Two DP ranks register one room, repeatedly, while both TP ranks of each of two decodes ask
    for it.
    """
    machine = Machine("dp_entry", PROFILE)
    for order in set(permutations((0, 1, "a", "a", "b", "b"))):
        table, unclaimed, given = DpTable(machine, PROFILE), [], {}
        for event in order:
            if event in (0, 1):
                for _ in range(2):
                    table.register((7, None), event, 0.0)
                unclaimed.append(event)
                table.rank((7, 0), None, 0.0)  # without an asker nothing is claimed
                continue
            if event not in given and unclaimed:
                given[event] = unclaimed.pop()
            yield from ["siblings disagree, or two decodes share an entry"] * (
                table.rank((7, 0), event, 0.0) != given.get(event)
            )


def stage_verdicts():
    """Two stages report in any order. Only changes go down the pipeline, and a failure has its
    cause.
    """
    lives = (
        [(WAITING, False, False), (SUCCESS, False, False)],
        [(FAILED, False, False, "why"), (FAILED, True, True, "why")],
    )
    for stages, order in product(product(lives, repeat=2), set(permutations((0, 0, 1, 1)))):
        verdicts, reports, causes, left = Verdicts(), [None, None], [], [*map(iter, stages)]
        verdicts.watch(7, part := SimpleNamespace(failed_in_pipeline=causes.append))
        for stage in order:
            reports[stage], before = own_verdict(*next(left[stage])), part.verdict
            for key, verdict in verdicts.changes({7: verdicts.merge(PROFILE, reports)}):
                verdicts.apply(key, verdict)
                yield from ["a verdict is repeated, or kept with its cause"] * (
                    part.verdict[:2] == before[:2] or bool(part.verdict.cause)
                )
        has_failed = lives[1] in stages
        if part.verdict[:2] != (FAILED if has_failed else SUCCESS, lives[0] not in stages) or set(
            causes
        ) != set(["why"] * has_failed):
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
