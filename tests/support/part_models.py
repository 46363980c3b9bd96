"""Explorations of parts that the cluster's simulator runs with only some of their inputs, or not at all.

Each function tries every order of a few events on the part's own code, and yields the promises that it has broken.
"""

from collections import Counter
from contextlib import suppress
from itertools import permutations, product

from kvpoll.statemachine.decode.reads import FENCED, REVOKED, Reads
from kvpoll.statemachine.pins import FailedLoads, Pins
from kvpoll.statemachine.room_choice import Arrival, RoomChoice, RoomOwners
from kvpoll.statemachine.serials import FORMER_S, Serials


def front_end():
    """Three requests pass a front end that spreads them over two DP ranks. The second rank may be removed."""
    requests = list(product(map(Arrival._make, product((0, 7), (1.0, 2.0), (1, 2))), (None, 1)))
    for sequence, last_ranks in product(product(requests, repeat=3), (1, 2)):
        owners, firsts = RoomOwners(), {}
        for (arrival, named), least_busy, ranks in zip(sequence, (1, 0, 0), (2, 2, last_ranks), strict=True):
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
            if not may_transfer and not is_other_prompt and owner < ranks and named in (None, owner):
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
                yield from ["a room is loaded twice, or refused while free"] * (choice.claim(room, rid) != is_free)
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
    """A load fails while its block may be written. The pool refuses changes in any of the engine's next steps."""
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
        if finished != ["load"] or references["block"] or pins.has_work or (references and not free_from):
            yield "a load does not finish once, or its pin is needless"


def stopped_reads():
    """Two offers meet a read that fails before it drains, repeated metadata, two stops and a closed generation."""
    for order in permutations(("offer a", "offer b", "fail a", "drain a", "stop", "stop again", "close")):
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
        yield from ["an offer would be taken after a stop or a fence"] * (reads.refusal(7) != refusal)
    yield from ["an offer is not answered once"] * (sorted(answers) != ["a", "b"])
    yield from ["a running read is not cancelled once"] * (sorted(cancelled) != expected)
    yield from ["the pages are not freed once, after the last read"] * (freed != [0] or bool(reads.rooms))


MODELS = (front_end, room_claims, channel, pinned_blocks, stopped_reads)
