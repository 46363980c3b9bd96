"""Cases in which a room is used twice, or on the wrong DP rank."""

from itertools import product

from support.scripted.cases import COUNTING, SHAPES, Case, D, P, fault
from support.scripted.engines import Leg

SETTINGS = {
    f"{a}, {b}": SHAPES[a] | COUNTING[b] for a, b in product(("pair", "dp by lookup"), COUNTING)
}
FIRST_ATTEMPTS = {
    "a success": [P(by=0.4), D(by=0.4)],
    "decode's abort": [P("aborted", 1.1, wait_s=9), D("aborted", 1.1, abort_at=1)],
    "prefill's abort": [P("aborted", 1.1, abort_at=1), D("aborted", 1.1, wait_s=9)],
    "decode's early abort": [P("aborted", 2.1, at=1), D("aborted", abort_at=0.1)],
    "prefill's early abort": [P("aborted", abort_at=0.1), D("aborted", 1.2, at=1)],
    "two aborts": [P("aborted", abort_at=0), D("aborted", abort_at=0)],
}


def retries():
    """The times lie before and after the end of each side's tombstone."""
    for (name, topology), (history, first) in product(SETTINGS.items(), FIRST_ATTEMPTS.items()):
        for at, (lag_s, wait_s) in product((5, 60, 400), ((-1.5, 0), (1.5, 0), (0, 130))):
            by = at + 2 + wait_s
            legs = [
                *first,
                P(at=at + lag_s, by=by, attempt=1),
                D(at=at, by=by, attempt=1, wait_s=wait_s),
            ]
            third = {
                "ends": "aborted",
                "at": by + 3,
                "by": by + 5.1,
                "after": by + 5,
                "attempt": 2,
                "wait_s": 9,
            }
            legs += [
                P(**third, abort_at=by + 5 if lag_s > 0 else None),
                D(**third, abort_at=None if lag_s > 0 else by + 5),
            ]
            yield Case(
                f"retries after {history}, {at}, {lag_s}, {wait_s}, {name}",
                legs,
                topology,
                silent_from=by + 6,
            )


def hasty_retries():
    for (name, topology), (late_s, ends) in product(
        COUNTING.items(), ((1.5, "ok"), (9.0, "room_in_use"))
    ):
        legs = [P("aborted", 1.1, free_by=10), D("aborted", 1.1, abort_at=1, free_by=10)]
        legs += [make(ends, 1.7 if ends == "ok" else 2.2, at=1.1, attempt=1) for make in (P, D)]
        legs += [make(at=15, by=15.2, attempt=2) for make in (P, D)]
        late = [fault("write_late", "P0", 0, 0.5, share=1.0, late_s=late_s)]
        yield Case(f"a retry waits for a write of {late_s} s, {name}", legs, topology, late)
        for releases in (False, True):
            retry = {"at": 1.1, "attempt": 1, "abort_at": 1.2, "releases": releases}
            parked = [make("aborted|released|room_in_use", 1.3, **retry) for make in (P, D)]
            yield Case(
                f"a waiting retry is given up, {late_s}, {releases}, {name}",
                [*legs[:2], *parked, *legs[4:]],
                topology,
                late,
            )
        retry = [P(at=1.3, by=late_s + 0.4, attempt=1), D(at=1.2, by=late_s + 0.4, attempt=1)]
        if ends == "ok":
            late = [fault("write_late", "P0", 0, 0.5, share=1.0, late_s=0.6)]
            yield Case(
                f"decode's retry comes before prefill is done, {name}",
                [P("aborted", free_by=2), D("aborted", abort_at=0.1), *retry],
                topology | {"transport": "tcp"},
                late,
            )
    for (name, topology), wait_s in product(COUNTING.items(), (0, 9)):
        legs = [
            D("aborted", abort_at=0.1),
            P(at=3, by=12.3, attempt=1),
            D(at=3.1, by=12.3, attempt=1, wait_s=wait_s),
        ]
        yield Case(f"prefill gets only the retry, wait {wait_s}, {name}", legs, topology)
        for engine in ("P0", "D0"):
            legs = [
                P(),
                D(),
                P(at=9, by=18.3, attempt=1),
                D(at=9.1, by=18.3, attempt=1, wait_s=wait_s),
            ]
            yield Case(
                f"a retry after {engine} has restarted, wait {wait_s}, {name}",
                legs,
                topology,
                [fault("rank_crash", engine, 1, 1)],
            )


def one_sided_attempts():
    """An attempt reaches only one side, and ends there. Its retry reaches both, on the same decode
    or another.
    """
    firsts = {
        "prefill's abort": [P("aborted", abort_at=0.1)],
        "prefill's refusal": [P("", declines="not_served")],
        "decode's abort": [D("aborted", abort_at=0.1)],
        "decode's refusal": [D("", declines="declined")],
        "two aborts of decode": [
            D("aborted", abort_at=0.1),
            D("aborted", 1.2, at=1, abort_at=1.1, attempt=1),
        ],
        "two aborts of prefill": [
            P("aborted", abort_at=0.1),
            P("aborted", 1.2, at=1, abort_at=1.1, attempt=1),
        ],
    }
    for (history, first), engine, at in product(firsts.items(), ("D0", "D1"), (5, 400)):
        for lag_s, wait_s, computes_s in (
            (-0.2, 0, None),
            (0.2, 0, None),
            (-0.2, 9, None),
            (0.7, 9, None),
            (-3, 0, 2.5),
        ):
            retry = {"by": at + wait_s + 0.5, "attempt": len(first)}
            legs = [
                *first,
                P(at=at + lag_s, computes_s=computes_s, **retry),
                Leg(engine, at=at, wait_s=wait_s, **retry),
            ]
            topology = {"decode": {"count": 2}, "counts_attempts": False}
            yield Case(
                f"a retry on {engine} after only {history}, {at}, {lag_s}, {wait_s}",
                legs,
                topology,
                silent_from=at + 10,
            )


def late_legs():
    yield Case(
        "decode's numbered leg comes after the tombstone",
        [P("aborted", abort_at=0.1), D("aborted", 200.1, at=200)],
    )
    legs = [
        D("aborted", abort_at=0.1),
        P(at=3, by=12.3, attempt=1),
        D(at=3, by=12.3, attempt=1, wait_s=9),
    ]
    yield Case(
        "a retry without memory is confirmed in time",
        legs,
        COUNTING["uncounted"],
        values={"reuse_wait_s": 0.1},
    )
    two = {"decode": {"count": 2}}
    for at in (1, 3, 9):
        legs = [
            P(at=2, by=5.2, attempt=1, gap_s=3),
            D(by=5.2, attempt=1),
            Leg("D1", "room_.*", at + 0.1, at=at),
        ]
        yield Case(f"decode's leg of an older attempt comes at {at} s", legs, two)
    legs = [
        D("room_.*|never_opened|.*_timeout", 131),
        Leg("D1", at=1, by=2.2, attempt=1),
        P(at=2, by=2.2, attempt=1),
    ]
    yield Case("a newer attempt takes over an announced room", legs, two)
    yield Case(
        "prefill's leg comes after the tombstone",
        [D("aborted", abort_at=0.1), P("room_in_use|aborted", 400.1, at=400)],
    )
    for name, counting in COUNTING.items():
        legs = [P("aborted", 1.1, computes_s=0.5, abort_at=1), D("aborted", 5.1, at=5)]
        yield Case(f"decode comes for a prompt that was given up, {name}", legs, counting)
        legs = [P("aborted", 1.1, abort_at=1), D("aborted", 1.3, at=1.2)]
        yield Case(f"decode comes just after prefill's abort, {name}", legs, counting)


def duplicates():
    holder = [P(by=20.4, gap_s=20), D(by=20.4)]
    for (name, topology), engine, lag_s in product(COUNTING.items(), ("D0", "D1"), (-0.5, 0.5)):
        legs = [
            *holder,
            P("room_in_use", 3, at=2 + lag_s, attempt=1),
            Leg(engine, "room_in_use", 3, at=2, attempt=1),
        ]
        legs += [P(at=30 + lag_s, by=31, attempt=2), D(at=30, by=31, attempt=2)]
        yield Case(
            f"a duplicate on {engine}, {lag_s}, {name}", legs, topology | {"decode": {"count": 2}}
        )
    legs = [
        *holder,
        P("room_in_use", 3, at=2, attempt=1, dp=1),
        D("room_in_use", 3, at=2, attempt=1),
    ]
    yield Case("a duplicate on another DP rank", legs, SETTINGS["dp by lookup, uncounted"])
    two, computed = (
        {"decode": {"count": 2}, "counts_attempts": False},
        P(by=9.3, computes_s=0.5, gap_s=3),
    )
    for at, wait_s in product((2, 9), (0, 50)):
        legs = [computed, D(at=1, by=4.2), Leg("D1", "room_in_use", at + 1, at=at, wait_s=wait_s)]
        yield Case(
            f"a second decode wants a computed prompt, {at}, {wait_s}", legs, two, breaks=["L2"]
        )
    for wait_s in (0, 5):
        legs = [computed, D(at=1, by=9.3, wait_s=wait_s), Leg("D1", "", at=3, declines="declined")]
        yield Case(
            f"a second decode declines a computed prompt, {wait_s}", legs, two, breaks=["L2"]
        )
    for (name, topology), wait_s in product(COUNTING.items(), (0, 50)):
        legs = [
            P("aborted", 1.1, computes_s=0.5, abort_at=1),
            D("aborted", 201, at=200, wait_s=wait_s),
        ]
        yield Case(f"decode comes after prefill's tombstone, wait {wait_s}, {name}", legs, topology)


def wrong_dp_ranks():
    for (name, counting), at, wait_s, tp in product(COUNTING.items(), (0, 4), (0, 50), (1, 2)):
        topology = {"prefill": {"dp": 2, "tp": tp}} | counting
        legs = [
            P("dp_conflict", at + 0.1, at=at, dp=1),
            D("dp_conflict", max(at, 1) + 1.6, at=1, wait_s=wait_s),
        ]
        legs += [D(room=2, by=9.2), P(room=2, at=9, by=9.2)]
        yield Case(
            f"the wrong DP rank gets a request, {at}, {wait_s}, {tp}, {name}",
            legs,
            topology,
            most={"POST": 45},
            silent_from=135,
        )
    yield Case("a prefill without DP ignores the named rank", [P(named_dp=3), D(named_dp=3)])
    for name in ("dp by room", "dp by lookup"):
        yield Case(
            f"the router names a DP rank, {name}",
            [P(dp=1, named_dp=1), D(named_dp=1)],
            SHAPES[name],
            most={"POST /query": 0},
        )
    for name, counting in COUNTING.items():
        legs = [P(by=0.4), D(by=0.4), D(at=5, by=6.4, attempt=1), P(at=6, by=6.4, attempt=1, dp=1)]
        yield Case(
            f"a retry runs on another DP rank, {name}", legs, SHAPES["dp by lookup"] | counting
        )


FAMILIES = (retries, hasty_retries, one_sided_attempts, late_legs, duplicates, wrong_dp_ranks)
