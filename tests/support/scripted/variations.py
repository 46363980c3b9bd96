"""Cases that are derived from the others: by a change that must not matter, by a sudden stop, or at
random.
"""

from dataclasses import replace
from random import Random

from support.scripted import calls, faults, instances, rooms
from support.scripted.cases import NEVER, SHAPES, Case, D, P, fault
from support.scripted.engines import Leg
from support.scripted.faults import served

ANYHOW = {"ends": ".*", "after": 0, "by": 900, "free_by": NEVER, "reason": ""}
SMALL = {"ranks.timers.SLICE": 1, "machine.MEMO_LIMIT": 2, "prefill.decode_ranks.SHED_PAGES": 1}
ALL = (*calls.FAMILIES, *faults.FAMILIES, *instances.FAMILIES, *rooms.FAMILIES)


def _some(families, count, seed):
    """So many cases of each family."""
    for family in families:
        cases = [each for each in family() if len(each.legs) < 20]
        yield from Random(seed).sample(cases, min(count, len(cases)))


def _memos_are_small(cluster):
    machines = [each for each in vars(cluster.world.machines).values() if hasattr(each, "_taken")]
    sizes = [
        len(getattr(each, name, ()))
        for each in machines
        for name in ("_taken", "_memo", "_interned")
    ]
    return max(sizes) <= 2 * SMALL["machine.MEMO_LIMIT"]


def small_limits():
    for case in _some(ALL, 2, "limits"):
        facts = [*case.facts, (900, _memos_are_small)]
        yield replace(
            case, name=f"{case.name}, small limits", limits=case.limits | SMALL, facts=facts
        )


def second_prefills():
    """Another prefill serves the same decode throughout. It needs one message each way, whatever
    happens to P0.
    """
    families = (
        faults.partitions,
        faults.crashes,
        faults.drains,
        faults.bootstrap_outages,
        instances.successors,
    )
    for case in _some(families, 12, "prefills"):
        if (
            all(each["target"] in ("P0", "B0") for each in case.faults)
            and case.topology.get("transport") != "nixl"
        ):
            topology = {**case.topology, "prefill": case.topology.get("prefill", {}) | {"count": 2}}
            legs = [
                *case.legs,
                Leg("P1", room=98, by=6.5, gap_s=6),
                D(room=98, by=6.5, prefill="P1"),
            ]
            legs += [Leg("P1", room=96, at=6, by=6.5), D(room=96, at=6, by=6.5, prefill="P1")]
            yield replace(
                case,
                name=f"{case.name}, beside P1",
                legs=legs,
                topology=topology,
                silent_from=NEVER,
            )


def echoes():
    """Each message of a first attempt comes again at each stage of the retry, and is addressed to
    another epoch too.
    """
    for transport in ("tcp", "unfenced"):
        for history, first in rooms.FIRST_ATTEMPTS.items():
            for counts in (False, True):
                legs = [
                    *first,
                    P(at=5, by=11.3, attempt=1, wait_s=2, gap_s=2),
                    D(at=5, by=11.3, attempt=1, wait_s=2),
                ]
                topology = {"transport": transport, "counts_attempts": counts}
                again = [(at, _repeat_first_attempt) for at in (3, 6, 8, 10, 12)]
                yield Case(
                    f"echoes of {history}, {transport}, {counts}", legs, topology, calls=again
                )


def _repeat_first_attempt(cluster):
    for t, to, message in list(cluster.messages):
        if t < 3:
            cluster.hand(to, message)
        if t < 12 and to == "D0" and message.addressed.epoch == 0:
            cluster.hand(to, message._replace(addressed=message.addressed._replace(epoch=7)))


def interruptions():
    """An engine exits just after one of its ranks has first scheduled a function. That must then do
    nothing.
    """
    late = [fault("write_late", "P0", 0, 0.5, share=1.0, late_s=9.0)]
    aborted = [P(), D(abort_at=1), *served(1.1, 0, attempt=1), *served(0.6, 2, device_s=0.01)]
    scarce = Case(
        "", aborted, {"transport": "nixl", "prefill": {"rows": 1}, "counts_attempts": False}, late
    )
    orphans = [P(abort_at=0), D(at=3, attempt=1), D(room=2, abort_at=0.1), P(room=2, at=1)]
    lost = Case("", served(0, 0, gap_s=9), {"transport": "tcp"}, [fault("rank_crash", "P0", 1, 9)])
    ended = replace(lost, calls=[(1.2, lambda cluster: cluster.rank("D0").peers.ended("P0", 0))])
    lookups = Case("", [P(), D(room=2), D(room=4), P(room=4)], SHAPES["dp by lookup"])
    for case, engine, names in (
        (scarce, "P0", "_unpark _start_waiting _check_device"),
        (scarce, "D0", "_unpark _check_device _fence _opened _closed"),
        (Case("", [P(), D(wait_s=99)]), "D0", "_check _renew _ring"),
        (
            Case("", orphans, {"counts_attempts": False}),
            "P0",
            "_use_overdue _request_overdue _replay",
        ),
        (
            Case("", [P(), D(), D(at=1, attempt=1, wait_s=9)], {"counts_attempts": False}),
            "D0",
            "_confirm_retry",
        ),
        (lost, "D0", "_checked"),
        (ended, "D0", "_answered _ask"),
        (Case("", [P(dp=1), D()], SHAPES["dp by room"]), "P0", "check _answered _dp_rank_answered"),
        (lookups, "P0", "_refresh"),
        (lookups, "D0", "_first_answered _ask_again _dp_ranks_answered"),
    ):
        for name in names.split():
            for exits in (False, True):
                yield replace(
                    case,
                    name=f"{engine} {'exits' if exits else 'stops its loop'} before {name}",
                    legs=[replace(leg, **ANYHOW) for leg in case.legs],
                    stops=(engine, name, exits),
                    breaks=("R1", "L1", "L2", "L5", "S4", "S10"),
                )


def _random_leg(rng, engine, at, **given):
    at += rng.choice((0, 0, 0.003, 0.2, 0.7))
    leg = Leg(
        engine,
        **ANYHOW,
        at=at,
        wait_s=rng.choice((0, 0, 0.3, 3)),
        gap_s=rng.choice((0, 0.4, 4)),
        **given,
    )
    if rng.random() < 0.3:
        return replace(
            leg, abort_at=at + rng.choice((0, 0.004, 0.02, 0.3, 1, 2)), releases=rng.random() < 0.3
        )
    return leg


def _random_fault(rng):
    at, for_s, engine = rng.uniform(0, 4), rng.choice((0.2, 3, 40)), rng.choice(("P0", "D0"))
    return rng.choice(
        (
            fault("rank_crash", engine, at, for_s),
            fault("drain", engine, at, for_s),
            fault("partition", "P0", at, for_s, peer="D0"),
            fault("bootstrap_amnesia", "B0", at, for_s),
            fault("pause", engine, at, for_s),
        )
    )


def crowded_rooms():
    """Attempts crowd into two rooms, during a fault. However they end, a later request in each room
    succeeds.
    """
    for seed in range(90):
        rng, legs = Random(seed), []
        shape = SHAPES[rng.choice(("pair", "pair", "tp 1 to 2", "mla", "dp by lookup"))]
        topology = shape | {
            "transport": rng.choice(faults.TRANSPORTS),
            "counts_attempts": seed % 3 == 0,
        }
        topology["decode"] = shape.get("decode", {}) | {"count": 2}
        for room in (0, 2):
            at = 0
            for attempt in range(4):
                engines = [
                    each for each in ("P0", rng.choice(("D0", "D0", "D1"))) if rng.random() < 0.85
                ]
                legs += [_random_leg(rng, each, at, room=room, attempt=attempt) for each in engines]
                at += rng.choice((0.8, 0.8, 1.5, 4))
            legs += served(900, room, 2.5, attempt=4)
        yield Case(
            f"crowded rooms, seed {seed}",
            legs,
            topology,
            [_random_fault(rng)] * (seed % 2),
            breaks=["L2"],
        )


FAMILIES = (small_limits, second_prefills, echoes, interruptions, crowded_rooms)
