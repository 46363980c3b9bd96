"""Cases in which a room is used twice, or on the wrong DP rank."""

from itertools import product

from support.scripted.cases import Case
from support.scripted.disturbances import crash, late_write
from support.scripted.legs import NO_RESULT, SUCCEEDS, decode_leg, leg_on, prefill_leg
from support.scripted.topologies import COUNTING, SHAPES, TCP, TWO_DECODES, UNCOUNTED, settings_of

SETTINGS = settings_of(("pair", "dp by lookup"))

FIRST_ATTEMPTS = {
    "a success": [prefill_leg(by_s=0.4), decode_leg(by_s=0.4)],
    "decode's abort": [
        prefill_leg(fails="aborted", by_s=1.1, wait_s=9),
        decode_leg(fails="aborted", by_s=1.1, abort_at_s=1),
    ],
    "prefill's abort": [
        prefill_leg(fails="aborted", by_s=1.1, abort_at_s=1),
        decode_leg(fails="aborted", by_s=1.1, wait_s=9),
    ],
    "decode's early abort": [
        prefill_leg(fails="aborted", by_s=2.1, at_s=1),
        decode_leg(fails="aborted", abort_at_s=0.1),
    ],
    "prefill's early abort": [
        prefill_leg(fails="aborted", abort_at_s=0.1),
        decode_leg(fails="aborted", by_s=1.2, at_s=1),
    ],
    "two aborts": [
        prefill_leg(fails="aborted", abort_at_s=0),
        decode_leg(fails="aborted", abort_at_s=0),
    ],
}


def retries():
    """Retry a room after each of ``FIRST_ATTEMPTS``, and then abort a third attempt.

    Decode gets the retry at ``at_s``, and prefill ``lag_s`` later. The times lie before and after
    the end of each side's tombstone.
    """
    for (name, topology), (history, first) in product(SETTINGS.items(), FIRST_ATTEMPTS.items()):
        for at_s, (lag_s, wait_s) in product((5, 60, 400), ((-1.5, 0), (1.5, 0), (0, 130))):
            by_s = at_s + 2 + wait_s
            legs = [
                *first,
                prefill_leg(at_s=at_s + lag_s, by_s=by_s, attempt=1),
                decode_leg(at_s=at_s, by_s=by_s, attempt=1, wait_s=wait_s),
            ]
            third = {
                "fails": "aborted",
                "at_s": by_s + 3,
                "by_s": by_s + 5.1,
                "after_s": by_s + 5,
                "attempt": 2,
                "wait_s": 9,
            }
            # The side that got the retry later aborts the third attempt.
            if lag_s > 0:
                legs += [prefill_leg(**third, abort_at_s=by_s + 5), decode_leg(**third)]
            else:
                legs += [prefill_leg(**third), decode_leg(**third, abort_at_s=by_s + 5)]
            yield Case(
                f"retries after {history}, {at_s}, {lag_s}, {wait_s}, {name}",
                legs,
                topology=topology,
                silent_from_s=by_s + 6,
            )


def hasty_retries():
    yield from _retries_during_a_write()
    yield from _retries_with_a_forgetful_side()


def _retries_during_a_write():
    for (name, topology), (late_s, ends) in product(
        COUNTING.items(), ((1.5, SUCCEEDS), (9.0, "room_in_use"))
    ):
        aborted = [
            prefill_leg(fails="aborted", by_s=1.1, free_by_s=10),
            decode_leg(fails="aborted", by_s=1.1, abort_at_s=1, free_by_s=10),
        ]
        second = [
            make(ends=ends, by_s=1.7 if ends == SUCCEEDS else 2.2, at_s=1.1, attempt=1)
            for make in (prefill_leg, decode_leg)
        ]
        third = [make(at_s=15, by_s=15.2, attempt=2) for make in (prefill_leg, decode_leg)]
        legs = [*aborted, *second, *third]
        late = [late_write(late_s=late_s)]
        yield Case(
            f"a retry waits for a write of {late_s} s, {name}", legs, topology=topology, faults=late
        )
        for releases in (False, True):
            retry = {"at_s": 1.1, "attempt": 1, "abort_at_s": 1.2, "releases": releases}
            parked = [
                make(fails="aborted|released|room_in_use", by_s=1.3, **retry)
                for make in (prefill_leg, decode_leg)
            ]
            yield Case(
                f"a waiting retry is given up, {late_s}, {releases}, {name}",
                [*aborted, *parked, *third],
                topology=topology,
                faults=late,
            )
        retry = [
            prefill_leg(at_s=1.3, by_s=late_s + 0.4, attempt=1),
            decode_leg(at_s=1.2, by_s=late_s + 0.4, attempt=1),
        ]
        if ends == SUCCEEDS:
            late = [late_write(late_s=0.6)]
            yield Case(
                f"decode's retry comes before prefill is done, {name}",
                [
                    prefill_leg(fails="aborted", free_by_s=2),
                    decode_leg(fails="aborted", abort_at_s=0.1),
                    *retry,
                ],
                topology=topology | TCP,
                faults=late,
            )


def _retries_with_a_forgetful_side():
    for (name, topology), wait_s in product(COUNTING.items(), (0, 9)):
        legs = [
            decode_leg(fails="aborted", abort_at_s=0.1),
            prefill_leg(at_s=3, by_s=12.3, attempt=1),
            decode_leg(at_s=3.1, by_s=12.3, attempt=1, wait_s=wait_s),
        ]
        yield Case(f"prefill gets only the retry, wait {wait_s}, {name}", legs, topology=topology)
        for engine in ("P0", "D0"):
            legs = [
                prefill_leg(),
                decode_leg(),
                prefill_leg(at_s=9, by_s=18.3, attempt=1),
                decode_leg(at_s=9.1, by_s=18.3, attempt=1, wait_s=wait_s),
            ]
            yield Case(
                f"a retry after {engine} has restarted, wait {wait_s}, {name}",
                legs,
                topology=topology,
                faults=[crash(engine, at_s=1, for_s=1)],
            )


def one_sided_attempts():
    """An attempt ends on the only side that it reaches. Its retry reaches both sides."""
    firsts = {
        "prefill's abort": [prefill_leg(fails="aborted", abort_at_s=0.1)],
        "prefill's refusal": [prefill_leg(ends=NO_RESULT, declines="not_served")],
        "decode's abort": [decode_leg(fails="aborted", abort_at_s=0.1)],
        "decode's refusal": [decode_leg(ends=NO_RESULT, declines="declined")],
        "two aborts of decode": [
            decode_leg(fails="aborted", abort_at_s=0.1),
            decode_leg(fails="aborted", by_s=1.2, at_s=1, abort_at_s=1.1, attempt=1),
        ],
        "two aborts of prefill": [
            prefill_leg(fails="aborted", abort_at_s=0.1),
            prefill_leg(fails="aborted", by_s=1.2, at_s=1, abort_at_s=1.1, attempt=1),
        ],
    }
    for (history, first), engine, at_s in product(firsts.items(), ("D0", "D1"), (5, 400)):
        for lag_s, wait_s, computes_s in (
            (-0.2, 0, None),
            (0.2, 0, None),
            (-0.2, 9, None),
            (0.7, 9, None),
            (-3, 0, 2.5),
        ):
            retry = {"by_s": at_s + wait_s + 0.5, "attempt": len(first)}
            legs = [
                *first,
                prefill_leg(at_s=at_s + lag_s, computes_s=computes_s, **retry),
                leg_on(engine, at_s=at_s, wait_s=wait_s, **retry),
            ]
            topology = TWO_DECODES | UNCOUNTED
            yield Case(
                f"a retry on {engine} after only {history}, {at_s}, {lag_s}, {wait_s}",
                legs,
                topology=topology,
                silent_from_s=at_s + 10,
            )


def late_legs():
    yield Case(
        "decode's numbered leg comes after the tombstone",
        [
            prefill_leg(fails="aborted", abort_at_s=0.1),
            decode_leg(fails="aborted", by_s=200.1, at_s=200),
        ],
    )
    legs = [
        decode_leg(fails="aborted", abort_at_s=0.1),
        prefill_leg(at_s=3, by_s=12.3, attempt=1),
        decode_leg(at_s=3, by_s=12.3, attempt=1, wait_s=9),
    ]
    yield Case(
        "a retry without memory is confirmed in time",
        legs,
        topology=UNCOUNTED,
        values={"reuse_wait_s": 0.1},
    )
    for at_s in (1, 3, 9):
        legs = [
            prefill_leg(at_s=2, by_s=5.2, attempt=1, gap_s=3),
            decode_leg(by_s=5.2, attempt=1),
            decode_leg("D1", fails="room_.*", by_s=at_s + 0.1, at_s=at_s),
        ]
        yield Case(
            f"decode's leg of an older attempt comes at {at_s} s", legs, topology=TWO_DECODES
        )
    legs = [
        decode_leg(fails="room_.*|never_opened|.*_timeout", by_s=131),
        decode_leg("D1", at_s=1, by_s=2.2, attempt=1),
        prefill_leg(at_s=2, by_s=2.2, attempt=1),
    ]
    yield Case("a newer attempt takes over an announced room", legs, topology=TWO_DECODES)
    yield Case(
        "prefill's leg comes after the tombstone",
        [
            decode_leg(fails="aborted", abort_at_s=0.1),
            prefill_leg(fails="room_in_use|aborted", by_s=400.1, at_s=400),
        ],
    )
    for name, counting in COUNTING.items():
        legs = [
            prefill_leg(fails="aborted", by_s=1.1, computes_s=0.5, abort_at_s=1),
            decode_leg(fails="aborted", by_s=5.1, at_s=5),
        ]
        yield Case(f"decode comes for a prompt that was given up, {name}", legs, topology=counting)
        legs = [
            prefill_leg(fails="aborted", by_s=1.1, abort_at_s=1),
            decode_leg(fails="aborted", by_s=1.3, at_s=1.2),
        ]
        yield Case(f"decode comes just after prefill's abort, {name}", legs, topology=counting)


def duplicates():
    holder = [prefill_leg(by_s=20.4, gap_s=20), decode_leg(by_s=20.4)]
    for (name, topology), engine, lag_s in product(COUNTING.items(), ("D0", "D1"), (-0.5, 0.5)):
        legs = [
            *holder,
            prefill_leg(fails="room_in_use", by_s=3, at_s=2 + lag_s, attempt=1),
            leg_on(engine, fails="room_in_use", by_s=3, at_s=2, attempt=1),
        ]
        legs += [
            prefill_leg(at_s=30 + lag_s, by_s=31, attempt=2),
            decode_leg(at_s=30, by_s=31, attempt=2),
        ]
        yield Case(
            f"a duplicate on {engine}, {lag_s}, {name}",
            legs,
            topology=topology | TWO_DECODES,
        )
    legs = [
        *holder,
        prefill_leg(fails="room_in_use", by_s=3, at_s=2, attempt=1, dp=1),
        decode_leg(fails="room_in_use", by_s=3, at_s=2, attempt=1),
    ]
    yield Case("a duplicate on another DP rank", legs, topology=SETTINGS["dp by lookup, uncounted"])
    computed = prefill_leg(by_s=9.3, computes_s=0.5, gap_s=3)
    for at_s, wait_s in product((2, 9), (0, 50)):
        legs = [
            computed,
            decode_leg(at_s=1, by_s=4.2),
            decode_leg("D1", fails="room_in_use", by_s=at_s + 1, at_s=at_s, wait_s=wait_s),
        ]
        yield Case(
            f"a second decode wants a computed prompt, {at_s}, {wait_s}",
            legs,
            topology=TWO_DECODES | UNCOUNTED,
            breaks=["L2"],
        )
    for wait_s in (0, 5):
        legs = [
            computed,
            decode_leg(at_s=1, by_s=9.3, wait_s=wait_s),
            decode_leg("D1", ends=NO_RESULT, at_s=3, declines="declined"),
        ]
        yield Case(
            f"a second decode declines a computed prompt, {wait_s}",
            legs,
            topology=TWO_DECODES | UNCOUNTED,
            breaks=["L2"],
        )
    for (name, topology), wait_s in product(COUNTING.items(), (0, 50)):
        legs = [
            prefill_leg(fails="aborted", by_s=1.1, computes_s=0.5, abort_at_s=1),
            decode_leg(fails="aborted", by_s=201, at_s=200, wait_s=wait_s),
        ]
        yield Case(
            f"decode comes after prefill's tombstone, wait {wait_s}, {name}",
            legs,
            topology=topology,
        )


def wrong_dp_ranks():
    for (name, counting), at_s, wait_s, tp in product(COUNTING.items(), (0, 4), (0, 50), (1, 2)):
        topology = {"prefill": {"dp": 2, "tp": tp}} | counting
        legs = [
            prefill_leg(fails="dp_conflict", by_s=at_s + 0.1, at_s=at_s, dp=1),
            decode_leg(fails="dp_conflict", by_s=max(at_s, 1) + 1.6, at_s=1, wait_s=wait_s),
        ]
        legs += [decode_leg(room=2, by_s=9.2), prefill_leg(room=2, at_s=9, by_s=9.2)]
        yield Case(
            f"the wrong DP rank gets a request, {at_s}, {wait_s}, {tp}, {name}",
            legs,
            topology=topology,
            max_sent={"POST": 45},
            silent_from_s=135,
        )
    yield Case(
        "a prefill without DP ignores the named rank",
        [prefill_leg(named_dp=3), decode_leg(named_dp=3)],
    )
    for name in ("dp by room", "dp by lookup"):
        yield Case(
            f"the router names a DP rank, {name}",
            [prefill_leg(dp=1, named_dp=1), decode_leg(named_dp=1)],
            topology=SHAPES[name],
            max_sent={"POST /query": 0},
        )
    for name, counting in COUNTING.items():
        legs = [
            prefill_leg(by_s=0.4),
            decode_leg(by_s=0.4),
            decode_leg(at_s=5, by_s=6.4, attempt=1),
            prefill_leg(at_s=6, by_s=6.4, attempt=1, dp=1),
        ]
        yield Case(
            f"a retry runs on another DP rank, {name}",
            legs,
            topology=SHAPES["dp by lookup"] | counting,
        )


FAMILIES = (retries, hasty_retries, one_sided_attempts, late_legs, duplicates, wrong_dp_ranks)
