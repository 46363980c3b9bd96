"""Cases that are derived from others: by a change that must not matter, a stop, or at random."""

from dataclasses import replace
from itertools import product
from random import Random

from kvpoll.statemachine.decode.backoff import Backoff
from kvpoll.statemachine.decode.endings import DecodeEndings
from kvpoll.statemachine.decode.finder import Finder
from kvpoll.statemachine.decode.receiver import Receiver
from kvpoll.statemachine.decode.successors import Successors
from kvpoll.statemachine.prefill.attempts import Attempts
from kvpoll.statemachine.prefill.aux_rows import AuxRows
from kvpoll.statemachine.prefill.chunks import Chunks
from kvpoll.statemachine.prefill.conflict_relay import ConflictRelay
from kvpoll.statemachine.prefill.registration import Registrar
from kvpoll.statemachine.ranks.fence import Generations
from kvpoll.statemachine.ranks.rank import Rank
from kvpoll.statemachine.ranks.timers import Timers
from support.scripted import calls, faults, instances, rooms
from support.scripted.cases import Case
from support.scripted.disturbances import Timed, crash, drain_of, fault, late_write, on_rank
from support.scripted.engines import Stop
from support.scripted.legs import ANY_RESULT, NEVER, both_legs, decode_leg, leg_on, prefill_leg
from support.scripted.topologies import SHAPES, TCP, UNCOUNTED

ANYHOW = {"ends": ANY_RESULT, "after_s": 0, "by_s": 900, "free_by_s": NEVER, "reason": ""}
"""The expectations of a leg that may end in any way."""

SMALL = {"ranks.timers.SLICE": 1, "machine.MEMO_LIMIT": 2, "prefill.decode_ranks.SHED_PAGES": 1}
"""Size limits that every case exceeds."""

ORIGINALS = (*calls.FAMILIES, *faults.FAMILIES, *instances.FAMILIES, *rooms.FAMILIES)


def _sample(families, count, seed):
    """Yield ``count`` cases of each family, without those that have very many legs."""
    for family in families:
        cases = [case for case in family() if len(case.legs) < 20]
        yield from Random(seed).sample(cases, min(count, len(cases)))


def _memos_are_small(cluster):
    machines = [
        machine for machine in vars(cluster.world.machines).values() if hasattr(machine, "_taken")
    ]
    memos = [
        getattr(machine, name, ())
        for machine in machines
        for name in ("_taken", "_memo", "_interned")
    ]
    return max(map(len, memos)) <= 2 * SMALL["machine.MEMO_LIMIT"]


def small_limits():
    for case in _sample(ORIGINALS, 2, "limits"):
        facts = [*case.facts, Timed(900, _memos_are_small)]
        yield replace(
            case, name=f"{case.name}, small limits", limits=case.limits | SMALL, facts=facts
        )


def second_prefills():
    """Another prefill serves the same decode throughout, whatever happens to P0."""
    families = (
        faults.partitions,
        faults.crashes,
        faults.drains,
        faults.bootstrap_outages,
        instances.successors,
    )
    for case in _sample(families, 12, "prefills"):
        if (
            all(table["target"] in ("P0", "B0") for table in case.faults)
            and case.topology.get("transport") != "nixl"
        ):
            topology = {**case.topology, "prefill": case.topology.get("prefill", {}) | {"count": 2}}
            legs = [
                *case.legs,
                prefill_leg("P1", room=98, by_s=6.5, gap_s=6),
                decode_leg(room=98, by_s=6.5, prefill="P1"),
            ]
            legs += [
                prefill_leg("P1", room=96, at_s=6, by_s=6.5),
                decode_leg(room=96, at_s=6, by_s=6.5, prefill="P1"),
            ]
            yield replace(
                case,
                name=f"{case.name}, beside P1",
                legs=legs,
                topology=topology,
                silent_from_s=NEVER,
            )


def echoes():
    """Each message of a first attempt comes again during the retry, also for another epoch."""
    for transport in ("tcp", "unfenced"):
        for history, first in rooms.FIRST_ATTEMPTS.items():
            for counts in (False, True):
                legs = [
                    *first,
                    prefill_leg(at_s=5, by_s=11.3, attempt=1, wait_s=2, gap_s=2),
                    decode_leg(at_s=5, by_s=11.3, attempt=1, wait_s=2),
                ]
                topology = {"transport": transport, "counts_attempts": counts}
                again = [Timed(at_s, _repeat_first_attempt) for at_s in (3, 6, 8, 10, 12)]
                yield Case(
                    f"echoes of {history}, {transport}, {counts}",
                    legs,
                    topology=topology,
                    calls=again,
                )


def _repeat_first_attempt(cluster):
    for t, to, message in list(cluster.messages):
        if t < 3:
            cluster.hand(to, message)
        if t < 12 and to == "D0" and message.addressed.epoch == 0:
            cluster.hand(to, message._replace(addressed=message.addressed._replace(epoch=7)))


def interruptions():
    """An engine stops just after a rank has first scheduled a function, which must then do nothing."""
    for case, engine, functions in _scheduled_functions():
        legs = [replace(leg, **ANYHOW) for leg in case.legs]
        for function, exits in product(functions, (False, True)):
            yield replace(
                case,
                name=f"{engine} {'exits' if exits else 'stops its loop'} before {function.__name__}",
                legs=legs,
                stop=Stop(engine, before=function, exits=exits),
                breaks=("R1", "L1", "L2", "L5", "S4", "S10"),
            )


def _scheduled_functions():
    """Yield a case, one of its engines, and functions that the engine's ranks schedule in it."""
    legs = [
        prefill_leg(),
        decode_leg(abort_at_s=1),
        *both_legs(at_s=1.1, room=0, attempt=1),
        *both_legs(at_s=0.6, room=2, device_s=0.01),
    ]
    one_row = {"transport": "nixl", "prefill": {"rows": 1}} | UNCOUNTED
    scarce = Case("", legs, topology=one_row, faults=[late_write(late_s=9.0)])
    yield scarce, "P0", [Rank._unpark, AuxRows._start_waiting, Chunks._check_device]
    yield scarce, "D0", [Rank._unpark, Receiver._check_device, Receiver._fence]
    yield scarce, "D0", [Generations._opened, Generations._closed]

    waiting = Case("", [prefill_leg(), decode_leg(wait_s=99)])
    yield waiting, "D0", [Backoff._check, Rank._renew, Timers._ring]

    legs = [
        prefill_leg(abort_at_s=0),
        decode_leg(at_s=3, attempt=1),
        decode_leg(room=2, abort_at_s=0.1),
        prefill_leg(room=2, at_s=1),
    ]
    aborted = Case("", legs, topology=UNCOUNTED)
    yield aborted, "P0", [Attempts._use_overdue, Attempts._request_overdue, Attempts._replay]

    legs = [prefill_leg(), decode_leg(), decode_leg(at_s=1, attempt=1, wait_s=9)]
    yield Case("", legs, topology=UNCOUNTED), "D0", [DecodeEndings._confirm_retry]

    legs = both_legs(at_s=0, room=0, gap_s=9)
    lost = Case("", legs, topology=TCP, faults=[crash("P0", at_s=1, for_s=9)])
    yield lost, "D0", [Successors._checked]
    sees_exit = on_rank("D0", 1.2, lambda rank: rank.peers.engine_ended("P0", 0))
    yield replace(lost, calls=[sees_exit]), "D0", [Successors._answered, Successors._ask]

    conflict = Case("", [prefill_leg(dp=1), decode_leg()], topology=SHAPES["dp by room"])
    yield (
        conflict,
        "P0",
        [ConflictRelay.check, ConflictRelay._answered, Registrar._dp_rank_answered],
    )

    legs = [prefill_leg(), decode_leg(room=2), decode_leg(room=4), prefill_leg(room=4)]
    lookups = Case("", legs, topology=SHAPES["dp by lookup"])
    yield lookups, "P0", [Registrar._refresh]
    yield lookups, "D0", [Finder._first_answered, Finder._ask_again, Finder._dp_ranks_answered]


def _random_leg(rng, engine, at_s, **given):
    at_s += rng.choice((0, 0, 0.003, 0.2, 0.7))
    leg = leg_on(
        engine,
        **ANYHOW,
        at_s=at_s,
        wait_s=rng.choice((0, 0, 0.3, 3)),
        gap_s=rng.choice((0, 0.4, 4)),
        **given,
    )
    if rng.random() < 0.3:
        return replace(
            leg,
            abort_at_s=at_s + rng.choice((0, 0.004, 0.02, 0.3, 1, 2)),
            releases=rng.random() < 0.3,
        )
    return leg


def _random_fault(rng):
    at_s = rng.uniform(0, 4)
    for_s = rng.choice((0.2, 3, 40))
    engine = rng.choice(("P0", "D0"))
    return rng.choice(
        (
            crash(engine, at_s=at_s, for_s=for_s),
            drain_of(engine, at_s=at_s, for_s=for_s),
            fault("partition", "P0", at_s=at_s, for_s=for_s, peer="D0"),
            fault("bootstrap_amnesia", "B0", at_s=at_s, for_s=for_s),
            fault("pause", engine, at_s=at_s, for_s=for_s),
        )
    )


def crowded_rooms():
    """Attempts crowd into two rooms. However they end, a later request in each succeeds."""
    for seed in range(90):
        rng = Random(seed)
        legs = []
        shape = SHAPES[rng.choice(("pair", "pair", "tp 1 to 2", "mla", "dp by lookup"))]
        topology = shape | {
            "transport": rng.choice(faults.TRANSPORTS),
            "counts_attempts": seed % 3 == 0,
        }
        topology["decode"] = shape.get("decode", {}) | {"count": 2}
        for room in (0, 2):
            at_s = 0
            for attempt in range(4):
                engines = [
                    engine
                    for engine in ("P0", rng.choice(("D0", "D0", "D1")))
                    if rng.random() < 0.85
                ]
                legs += [
                    _random_leg(rng, engine, at_s, room=room, attempt=attempt) for engine in engines
                ]
                at_s += rng.choice((0.8, 0.8, 1.5, 4))
            legs += both_legs(at_s=900, room=room, within_s=2.5, attempt=4)
        yield Case(
            f"crowded rooms, seed {seed}",
            legs,
            topology=topology,
            faults=[_random_fault(rng)] if seed % 2 else [],
            breaks=["L2"],
        )


FAMILIES = (small_limits, second_prefills, echoes, interruptions, crowded_rooms)
