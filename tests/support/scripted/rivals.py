"""Cases in which two requests, or two decode replicas, compete for one room."""

from support.scripted.cases import COUNTING, SHAPES, Case, D, P, fault
from support.scripted.corners import TWO, UNCOUNTED, on
from support.scripted.engines import Leg
from support.scripted.faults import served
from support.scripted.instances import TCP


def rivals():
    holder = [P(by=5.3, gap_s=5), D(by=5.3)]
    legs = [*holder, D("room_in_use", 1.1, at=1, attempt=1)]
    yield Case(
        "a duplicate's abort waits for the holder's end",
        legs,
        UNCOUNTED,
        sends=[("D0", "Abort", 0, 5, 0), ("D0", "Abort", 5, 5.3, 1)],
    )
    legs = [*holder, *served(1, 0, ends="room_in_use", attempt=1), *served(5.5, 0, 0.2, attempt=2)]
    yield Case("a retry right after a duplicate is served at once", legs, UNCOUNTED)


def rival_replicas():
    for name, counting in COUNTING.items():
        legs = [
            D("decode_lost", 1.1),
            Leg("D1", at=1, by=2.2, attempt=1),
            P(at=2, by=2.2, attempt=1),
        ]
        closing = [on("P0", 0.5, lambda rank: rank.peers.closing("D0", 0))]
        if name == "uncounted":
            yield Case(
                "a replaced announcer is dismissed by a use",
                legs,
                counting | TWO,
                calls=closing,
                breaks=["R1"],
            )
            legs = [legs[0], P(at=1, by=2.2, attempt=1), Leg("D1", at=1.5, by=2.2, attempt=1)]
            yield Case(
                "a replaced announcer is dismissed by a request",
                legs,
                counting | TWO,
                calls=closing,
                breaks=["R1"],
            )
        legs = [
            D("aborted", abort_at=0.1),
            D(at=0.5, by=1.2, attempt=1),
            P(at=1, by=1.2, attempt=1),
        ]
        loss = [fault("message_loss", "D0", 0, 1, message="Abort")]
        yield Case(
            f"a retry overtakes a lost abort, {name}",
            legs,
            counting | TCP,
            loss,
            sends=[("P0", "Status Failed", 0, 9, 0)],
        )


def announcers():
    for name, counting in COUNTING.items():
        legs = [D("", room=2), D(at=9, by=10.2, room=4), P(at=10, by=10.2, room=4)]
        yield Case(
            f"a dead decode's announcement frees its quota, {name}",
            legs,
            counting | TWO,
            [fault("rank_crash", "D0", 1, 1)],
            limits={"prefill.backlog.UNOPENED_MAX": 1},
        )
        legs = [
            D(by=5.2),
            P(at=5, by=5.2),
            P("aborted", 2.1, at=1, room=2, gap_s=9),
            D("aborted", 2.1, at=1.1, room=2, abort_at=2),
        ]
        yield Case(
            f"a full quota does not touch admitted rooms, {name}",
            legs,
            counting,
            limits={"prefill.backlog.UNOPENED_MAX": 1},
        )
        legs = [D(""), D(at=3, by=4.3, attempt=1), P(at=4, by=4.3, attempt=1)]
        yield Case(
            f"a restarted group is no epoch conflict, {name}",
            legs,
            counting | SHAPES["tp 1 to 2"],
            [fault("rank_crash", "D0", 0.5, 0.1)],
        )
        legs = [
            P(room=2),
            Leg("D1", room=2),
            D(at=1, by=3.3),
            Leg("D1", "room_in_use", 2.2, at=2),
            P(at=3, by=3.3),
        ]
        yield Case(
            f"two groups with two epochs are no epoch conflict, {name}",
            legs,
            counting | {"decode": {"count": 2, "tp": 2}},
            [fault("rank_crash", "D1", -2, 0.1)],
            breaks=["L2"],
        )


def wrong_partners():
    for lag_s in (0.1, 0.9):
        legs = [
            D("prefill has computed.*", 1.6),
            P(at=1, by=1.6, attempt=1),
            Leg("D1", "never_opened", 4.5, at=1 + lag_s, attempt=1),
        ]
        slow = [fault("message_delay", "D0", 0.9, 2, delay_s=0.2)]
        yield Case(
            f"a use learns that its KV has gone elsewhere, {lag_s}",
            legs,
            UNCOUNTED | TWO | TCP,
            slow,
            breaks=["L2"],
        )
    legs = [
        *served(0, 0, ends="aborted", abort_at=0.1, gap_s=9),
        D(at=0.5, by=5.2, attempt=1),
        P(at=5, by=5.2, attempt=1),
    ]
    yield Case("the abort of a failure disowns nothing", legs, UNCOUNTED)
    legs = [
        *served(0, 0),
        P("aborted", 1.2, at=1, abort_at=1.1, attempt=1),
        D(at=1.3, by=1.8, attempt=2),
        P(at=1.6, by=1.8, attempt=2),
    ]
    yield Case("a use just after a later orphan waits for its own request", legs, UNCOUNTED)


def early_rivals():
    legs = [
        P("aborted", 1.1, gap_s=9),
        D("aborted", 1.1, abort_at=1),
        D("room_in_use", 1.02, at=1.001, attempt=1),
    ]
    yield Case("no retry waits for a request that the engine still holds", legs)
    legs = [*served(0), D(at=1, by=4.3), Leg("D1", "room_in_use", 2.2, at=2), P(at=4, by=4.3)]
    faults = [
        fault("rank_crash", "D1", -2, 0.1),
        fault("message_delay", "D0/tp1", 0.9, 1, delay_s=2.0),
    ]
    yield Case(
        "another group's rank comes before a slow sibling",
        legs,
        {"decode": {"count": 2, "tp": 2}},
        faults,
        breaks=["L2"],
    )
