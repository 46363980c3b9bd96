"""Cases in which two requests, or two decode replicas, compete for one room.

The cases' names use the terms of ``statemachine/prefill/attempts.py``:

* A *use* is one attempt of one decode replica at a room. A *request* is prefill's leg.
* An *announcer* is a decode whose pages have reached prefill before the request has. Prefill
  *dismisses* it, with "decode_lost", when another attempt takes the room over.
* An *orphan* is a request that has ended on prefill before its use has come.
* Decode *disowns* an attempt if it aborts it after prefill's Success.
"""

from support.scripted.cases import Case, Sends
from support.scripted.disturbances import crash, fault, on_rank
from support.scripted.legs import NO_RESULT, both_legs, decode_leg, prefill_leg
from support.scripted.topologies import COUNTING, SHAPES, TCP, TWO_DECODES, UNCOUNTED


def rivals():
    """A duplicate is refused while the room is in use, and harms neither holder nor retry."""
    holder = [prefill_leg(by_s=5.3, gap_s=5), decode_leg(by_s=5.3)]
    legs = [*holder, decode_leg(fails="room_in_use", by_s=1.1, at_s=1, attempt=1)]
    yield Case(
        "a duplicate's abort waits for the holder's end",
        legs,
        topology=UNCOUNTED,
        sends=[
            Sends("D0", "Abort", from_s=0, until_s=5, count=0),
            Sends("D0", "Abort", from_s=5, until_s=5.3, count=1),
        ],
    )
    legs = [
        *holder,
        *both_legs(at_s=1, room=0, fails="room_in_use", attempt=1),
        *both_legs(at_s=5.5, room=0, within_s=0.2, attempt=2),
    ]
    yield Case("a retry right after a duplicate is served at once", legs, topology=UNCOUNTED)


def rival_replicas():
    """A later attempt takes over a room that an earlier one has only announced."""
    for name, counting in COUNTING.items():
        legs = [
            decode_leg(fails="decode_lost", by_s=1.1),
            decode_leg("D1", at_s=1, by_s=2.2, attempt=1),
            prefill_leg(at_s=2, by_s=2.2, attempt=1),
        ]
        # Prefill is told that D0 has exited. D0 runs on, so the case can see how its leg ends.
        closing = [on_rank("P0", 0.5, lambda rank: rank.peers.closing("D0", 0))]
        if name == "uncounted":
            yield Case(
                "a replaced announcer is dismissed by a use",
                legs,
                topology=counting | TWO_DECODES,
                calls=closing,
                breaks=["R1"],
            )
            legs = [
                legs[0],
                prefill_leg(at_s=1, by_s=2.2, attempt=1),
                decode_leg("D1", at_s=1.5, by_s=2.2, attempt=1),
            ]
            yield Case(
                "a replaced announcer is dismissed by a request",
                legs,
                topology=counting | TWO_DECODES,
                calls=closing,
                breaks=["R1"],
            )
        legs = [
            decode_leg(fails="aborted", abort_at_s=0.1),
            decode_leg(at_s=0.5, by_s=1.2, attempt=1),
            prefill_leg(at_s=1, by_s=1.2, attempt=1),
        ]
        loss = [fault("message_loss", "D0", at_s=0, for_s=1, message="Abort")]
        yield Case(
            f"a retry overtakes a lost abort, {name}",
            legs,
            topology=counting | TCP,
            faults=loss,
            sends=[Sends("P0", "Status Failed", from_s=0, until_s=9, count=0)],
        )


def announcers():
    """Announcements count against a quota, and may come from engines of different epochs."""
    for name, counting in COUNTING.items():
        legs = [
            decode_leg(ends=NO_RESULT, room=2),
            decode_leg(at_s=9, by_s=10.2, room=4),
            prefill_leg(at_s=10, by_s=10.2, room=4),
        ]
        yield Case(
            f"a dead decode's announcement frees its quota, {name}",
            legs,
            topology=counting | TWO_DECODES,
            faults=[crash("D0", at_s=1, for_s=1)],
            limits={"prefill.backlog.UNOPENED_MAX": 1},
        )
        legs = [
            decode_leg(by_s=5.2),
            prefill_leg(at_s=5, by_s=5.2),
            prefill_leg(fails="aborted", by_s=2.1, at_s=1, room=2, gap_s=9),
            decode_leg(fails="aborted", by_s=2.1, at_s=1.1, room=2, abort_at_s=2),
        ]
        yield Case(
            f"a full quota does not touch admitted rooms, {name}",
            legs,
            topology=counting,
            limits={"prefill.backlog.UNOPENED_MAX": 1},
        )
        legs = [
            decode_leg(ends=NO_RESULT),
            decode_leg(at_s=3, by_s=4.3, attempt=1),
            prefill_leg(at_s=4, by_s=4.3, attempt=1),
        ]
        yield Case(
            f"a restarted group is no epoch conflict, {name}",
            legs,
            topology=counting | SHAPES["tp 1 to 2"],
            faults=[crash("D0", at_s=0.5, for_s=0.1)],
        )
        legs = [
            prefill_leg(room=2),
            decode_leg("D1", room=2),
            decode_leg(at_s=1, by_s=3.3),
            decode_leg("D1", fails="room_in_use", by_s=2.2, at_s=2),
            prefill_leg(at_s=3, by_s=3.3),
        ]
        yield Case(
            f"two groups with two epochs are no epoch conflict, {name}",
            legs,
            topology=counting | {"decode": {"count": 2, "tp": 2}},
            faults=[crash("D1", at_s=-2, for_s=0.1)],  # A restart gives D1 another epoch than D0.
            breaks=["L2"],
        )


def wrong_partners():
    """Without attempt numbers, prefill could pair a use with another attempt's request."""
    for lag_s in (0.1, 0.9):
        legs = [
            decode_leg(fails="prefill has computed.*", by_s=1.6),
            prefill_leg(at_s=1, by_s=1.6, attempt=1),
            decode_leg("D1", fails="never_opened", by_s=4.5, at_s=1 + lag_s, attempt=1),
        ]
        slow = [fault("message_delay", "D0", at_s=0.9, for_s=2, delay_s=0.2)]
        yield Case(
            f"a use learns that its KV has gone elsewhere, {lag_s}",
            legs,
            topology=UNCOUNTED | TWO_DECODES | TCP,
            faults=slow,
            breaks=["L2"],
        )
    legs = [
        *both_legs(at_s=0, room=0, fails="aborted", abort_at_s=0.1, gap_s=9),
        decode_leg(at_s=0.5, by_s=5.2, attempt=1),
        prefill_leg(at_s=5, by_s=5.2, attempt=1),
    ]
    yield Case("the abort of a failure disowns nothing", legs, topology=UNCOUNTED)
    legs = [
        *both_legs(at_s=0, room=0),
        prefill_leg(fails="aborted", by_s=1.2, at_s=1, abort_at_s=1.1, attempt=1),
        decode_leg(at_s=1.3, by_s=1.8, attempt=2),
        prefill_leg(at_s=1.6, by_s=1.8, attempt=2),
    ]
    yield Case(
        "a use just after a later orphan waits for its own request", legs, topology=UNCOUNTED
    )


def early_rivals():
    """A second use comes while the first is still being set up or released."""
    legs = [
        prefill_leg(fails="aborted", by_s=1.1, gap_s=9),
        decode_leg(fails="aborted", by_s=1.1, abort_at_s=1),
        decode_leg(fails="room_in_use", by_s=1.02, at_s=1.001, attempt=1),
    ]
    yield Case("no retry waits for a request that the engine still holds", legs)
    legs = [
        *both_legs(at_s=0),
        decode_leg(at_s=1, by_s=4.3),
        decode_leg("D1", fails="room_in_use", by_s=2.2, at_s=2),
        prefill_leg(at_s=4, by_s=4.3),
    ]
    faults = [
        crash("D1", at_s=-2, for_s=0.1),
        fault("message_delay", "D0/tp1", at_s=0.9, for_s=1, delay_s=2.0),
    ]
    yield Case(
        "another group's rank comes before a slow sibling",
        legs,
        topology={"decode": {"count": 2, "tp": 2}},
        faults=faults,
        breaks=["L2"],
    )
