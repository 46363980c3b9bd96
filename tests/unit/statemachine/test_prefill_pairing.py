"""How prefill pairs requests with decode's uses of a room: the guards, and rare interleavings."""

from operator import methodcaller as step

import pytest
from support.lone_rank import OWN, Prefill, profile_with

from kvpoll.spec.vocabulary import BAD_REQUEST
from kvpoll.statemachine.prefill import room_uses
from kvpoll.statemachine.prefill.attempt_guards import AttemptGuards
from kvpoll.statemachine.ranks.messages import Abort, KeepAlive

ADMIT = step("admit")
COMPUTE = step("admit", is_computing=True)
GIVE_UP = step("give_up")
METADATA = step("gets_metadata")
ABORT = step("gets_abort")
START = step("start")
SERVE = step("serve")
UNNUMBERED = step("admit", room=9)
NUMBERED = step("admit", room=9, attempt=0)
DELETE = step("wait", 151)
FAILURE = [ADMIT, METADATA, GIVE_UP]


def after(*steps):
    prefill = Prefill()
    for each in steps:
        each(prefill)
    prefill.take_sent()
    return prefill


def abort(node="D0", attempt=0, cause="aborted"):
    return Abort(OWN._replace(attempt=attempt), 0, node, OWN._replace(attempt=attempt), cause)


def decode_exits(prefill):
    prefill.rank.peers.engine_ended("D0", 0)


GUARDS = {
    "is_orphan": {
        "failed alone": (True, [ADMIT, GIVE_UP]),
        "still live": (False, [ADMIT]),
        "failed with its use": (False, FAILURE),
    },
    "was_refused": {
        "declined": (True, [lambda prefill: prefill.rank.decline((7, 0), BAD_REQUEST, "too long")]),
        "aborted": (False, [ADMIT, GIVE_UP]),
    },
    "request_is_idle": {
        "admitted": (True, [ADMIT]),
        "computing": (False, [COMPUTE]),
        "writing": (False, [START]),
    },
    "announcer_waits": {
        "it has exited": (False, [METADATA, decode_exits]),
        "it has exited, and wanted no pages": (
            True,
            [step("gets_metadata", pages=()), decode_exits],
        ),
    },
    "awaits_first_request": {
        "only messages": (True, [METADATA]),
        "a request elsewhere": (False, [NUMBERED]),
    },
    "names_rejected": {
        "a rival": (True, [step("admit", attempt=0), step("admit", attempt=1)], abort(attempt=1)),
        "an earlier attempt": (False, [step("admit", attempt=1), step("admit", attempt=0)]),
        "a number that the rank gave": (False, [ADMIT, ADMIT], abort(attempt=1)),
    },
    "is_of_rival": {
        "a duplicate's abort": (True, [], abort(cause="room_in_use")),
        "another abort": (False, []),
        "a keep-alive": (False, [], KeepAlive(OWN, "D0", OWN, False)),
    },
    "may_be_numbered": {
        "the engine counts": (True, [NUMBERED]),
        "it does not": (False, [UNNUMBERED]),
        "it does not in this room": (False, [ADMIT, NUMBERED]),
    },
    "is_superseded": {
        "by its own replica": (True, [UNNUMBERED, step("gets_metadata", attempt=1)]),
        "by another's own count": (False, [UNNUMBERED, step("gets_metadata", "D1", attempt=1)]),
        "by the router's count": (True, [NUMBERED, step("gets_metadata", "D1", attempt=1)]),
    },
    "follows_announcer": {
        "its retry": (True, [UNNUMBERED, METADATA], abort(attempt=1)),
        "the retry of an earlier use": (
            False,
            [SERVE, step("gets_metadata", "D1")],
            abort(attempt=1),
        ),
    },
    "is_duplicate": {
        "a second replica": (True, [COMPUTE, METADATA], abort("D1")),
        "the same replica": (False, [COMPUTE, METADATA], abort(attempt=1)),
        "the replica of an earlier use": (
            True,
            [SERVE, COMPUTE, step("gets_metadata", "D1")],
            abort(attempt=1),
        ),
        "a retry waits for the room": (False, [START, GIVE_UP, COMPUTE], abort("D1")),
    },
    "cannot_be_retry": {
        "the engine holds the request": (
            True,
            [ADMIT, lambda prefill: prefill.rank.abort(OWN.pair, "aborted")],
        ),
        "it has released it": (False, [ADMIT, GIVE_UP]),
    },
    "is_of_current": {"its use": (True, [START]), "an unknown use": (False, [START], abort("D1"))},
    "aborts_last_success": {
        "the last": (True, [SERVE]),
        "the one before": (False, [SERVE, step("serve", attempt=1)]),
        "a running request": (False, [START]),
        "a failure": (False, FAILURE),
    },
}
"""Guard -> situation -> its value, the steps that lead there, and the message.

The default message is D0's first abort.
"""


@pytest.mark.parametrize(
    ("guard", "situation"), [(guard, each) for guard in GUARDS for each in GUARDS[guard]]
)
def test_a_guard_means_what_the_table_takes_it_for(guard, situation):
    expected, steps, *given = GUARDS[guard][situation]
    message = given[0] if given else abort()
    prefill = after(*steps)
    guards = AttemptGuards(prefill.rank.attempts, 7, message)
    assert getattr(guards, guard) == expected


KEPT = "Announced aborted"


@pytest.mark.parametrize(
    ("steps", "node", "state"),
    [
        pytest.param([*FAILURE, DELETE], "D1", KEPT, id="another use"),
        pytest.param([*FAILURE, DELETE], "D0", "Absent", id="a repeat"),
        pytest.param(
            [*FAILURE, DELETE, step("gets_metadata", to_epoch=5)],
            "D1",
            KEPT,
            id="after a stray message",
        ),
        pytest.param([COMPUTE, METADATA, GIVE_UP, DELETE], "D1", "Absent", id="prefill first"),
        pytest.param(
            [*FAILURE, DELETE, ADMIT, step("give_up", attempt=1), DELETE],
            "D1",
            "Absent",
            id="an orphan's use",
        ),
    ],
)
def test_an_abort_for_a_deleted_room_is_kept_only_if_its_request_may_still_come(steps, node, state):
    prefill = after(*steps)
    prefill.gets_abort(node)
    assert prefill.take_sent() == [f"{node} AbortAck"]
    assert prefill.state() == state


def test_metadata_for_another_instance_does_not_take_the_request():
    prefill = after(ADMIT)
    prefill.gets_metadata(to_epoch=5)
    prefill.gets_metadata("D1")
    assert prefill.state() == "WaitingForInput"
    assert prefill.take_sent() == ["D0 Status Failed prefill_lost"]


def test_a_position_in_a_group_is_taken_by_pages_and_not_by_a_keep_alive():
    prefill = after(step("gets_metadata", "D0/tp0"), step("gets_keep_alive", "D1/tp1"))
    prefill.gets_metadata("D0/tp1")
    prefill.gets_metadata("D1/tp1")
    assert prefill.take_sent() == ["D1/tp1 Status Failed room_in_use"]


def test_repeated_duplicates_do_not_grow_a_room():
    duplicates = [step("gets_metadata", f"D{number}") for number in range(1, 40)]
    prefill = after(METADATA, *duplicates, METADATA)
    assert len(prefill.rank.attempts.uses[7]) == room_uses.USES_MAX + 1


def test_only_the_current_use_is_remembered_beyond_the_time_after_which_decode_reuses_numbers():
    current = room_uses.Use(2, OWN, ("D0",), since_s=0)
    old = room_uses.Use(0, OWN, ("D0",), since_s=0)
    young = room_uses.Use(1, OWN, ("D0",), since_s=9)
    assert room_uses.recent([current, old, young], current=2, since_s=5) == (current, young)


@pytest.mark.parametrize(
    ("node", "epoch", "known", "expected"),
    [("a/tp1", 0, "b/tp0", True), ("a/tp1", 1, "a/tp0", False), ("a", 0, "b/tp0", False)],
)
def test_a_replica_is_one_group_with_one_epoch_under_any_name(node, epoch, known, expected):
    assert room_uses.is_same_replica(node, epoch, [known], 0) == expected


@pytest.mark.parametrize(("steps", "attempt"), [([], 5), ([SERVE], 1)])
def test_an_announcement_keeps_decodes_number_unless_the_rank_counts_the_room(steps, attempt):
    prefill = after(*steps, step("gets_metadata", attempt=5))
    assert prefill.rank.upcoming(7) == attempt


@pytest.mark.parametrize("steps", [[SERVE], [UNNUMBERED, METADATA, ABORT]])
def test_a_use_that_has_ended_is_not_notified_of_the_next(steps):
    prefill = after(*steps)
    prefill.gets_metadata("D1")
    assert prefill.state() == "Announced"
    assert prefill.take_sent() == []


def test_a_numbered_retry_does_not_report_the_earlier_attempt_as_lost():
    prefill = after(METADATA)
    prefill.admit(attempt=1)
    assert prefill.state() == "Bootstrapping"
    assert prefill.take_sent() == []


def test_an_announcement_that_decode_aborts_is_abandoned():
    prefill = after(METADATA, ABORT)
    assert prefill.rank.attempts.states[7].state == "Abandoned"


def test_each_request_gets_its_whole_wait_for_a_newer_use():
    prefill = after(
        ABORT,
        ADMIT,
        step("wait", 0.5),
        step("give_up", attempt=1),
        step("gets_abort", attempt=1),
        ADMIT,
    )
    prefill.wait(0.9)
    assert prefill.state() == "Bootstrapping"
    prefill.wait(0.2)
    assert prefill.state() == "Failed aborted"


def test_each_use_gets_its_whole_wait_for_a_newer_request():
    first = [
        ADMIT,
        GIVE_UP,
        step("wait", 2),
        METADATA,
        ADMIT,
        step("wait", 0.5),
        step("give_up", attempt=1),
    ]
    prefill = after(*first, ADMIT, step("give_up", attempt=2), step("gets_metadata", attempt=1))
    prefill.wait(0.9)
    assert prefill.take_sent() == []
    prefill.wait(0.2)
    assert prefill.take_sent() == ["D0 Status Failed aborted"]


def test_a_late_partner_is_distinguished_from_a_retry_by_the_time_of_the_failure_not_the_release():
    prefill = after(
        ADMIT, lambda prefill: prefill.rank.abort(OWN.pair, "aborted"), step("wait", 2), GIVE_UP
    )
    prefill.gets_metadata()
    prefill.admit()
    prefill.wait(0)
    assert prefill.state() == "WaitingForInput"
    assert prefill.take_sent() == []


def test_a_draining_rank_refuses_the_next_use_of_an_expired_announcement():
    prefill = after(METADATA, step("wait", 131), lambda prefill: prefill.rank.drain())
    assert prefill.reasons == {}, "the drain was not the reason of that failure"
    prefill.gets_keep_alive(attempt=1)
    prefill.gets_keep_alive(room=8)
    assert prefill.take_sent() == ["D0 Status Failed never_opened"] * 2
    prefill.wait(151)
    assert not any(prefill.rank.kept().values())


@pytest.mark.parametrize("identity", ["incarnation", "room"])
def test_an_aborted_announcement_uses_up_its_number(identity):
    prefill = Prefill(profile_with(identity=identity))
    prefill.gets_abort(attempt=3)
    assert prefill.rank.upcoming(7) == 4


@pytest.mark.parametrize(
    ("identity", "attempt", "keeps_state"), [("incarnation", 4, True), ("room", 0, False)]
)
def test_a_rank_counts_on_from_the_engines_number_unless_it_ignores_attempts(
    identity, attempt, keeps_state
):
    prefill = Prefill(profile_with(identity=identity))
    assert prefill.rank.upcoming(7) == 0
    prefill.admit(attempt=3)
    assert prefill.rank.upcoming(7) == attempt
    assert bool(prefill.rank.attempts.states) == keeps_state


# -- decode ranks with different epochs

FIRST = step("gets_metadata", "D0/tp0", siblings=3)
CONFLICT = "Status Failed epoch_conflict"


@pytest.mark.parametrize(
    ("steps", "state"),
    [
        pytest.param([FIRST], "Announced", id="announced"),
        pytest.param([ADMIT, FIRST], "Bootstrapping", id="admitted"),
    ],
)
def test_a_rank_with_another_epoch_is_refused_and_the_request_goes_on(steps, state):
    """It may be of a second replica. If it is a sibling, its engine aborts the other ranks."""
    prefill = after(*steps)
    prefill.gets_metadata("b/tp1", epoch=1, siblings=3)
    [refusal] = prefill.take_sent()
    assert refusal.startswith(f"b/tp1 {CONFLICT}: D0/tp0 has epoch 0, b/tp1 epoch 1")
    assert prefill.state() == state


def test_a_rank_that_aborts_after_the_success_is_no_witness_of_a_conflict():
    prefill = after(
        step("start", "D0/tp0", siblings=1),
        step("end_write", "completed"),
        step("gets_abort", "b/tp1"),
    )
    prefill.miss("D0/tp0", times=1)
    prefill.gets_metadata("b/tp2", epoch=1)
    assert prefill.take_sent() == []


def test_an_epoch_conflict_is_found_between_ranks_that_are_known_already():
    prefill = after(step("gets_metadata", "D0/tp1", room=8, epoch=1), FIRST)
    prefill.gets_metadata("D0/tp1", epoch=1, siblings=3)
    [refusal] = prefill.take_sent()
    assert refusal.startswith(f"D0/tp1 {CONFLICT}")


@pytest.mark.parametrize(
    ("steps", "second"),
    [
        pytest.param([step("gets_abort", "D0/tp0")], {}, id="the first has aborted"),
        pytest.param([step("miss", "D0/tp0", times=1)], {}, id="is silent"),
        pytest.param([decode_exits], {}, id="has exited"),
        pytest.param(
            [
                ADMIT,
                step("gets_abort", "D0/tp0", cause="epoch_conflict"),
                GIVE_UP,
                step("miss", "D0/tp0"),
            ],
            {},
            id="is forgotten",
        ),
        pytest.param(
            [ADMIT, step("gets_metadata", "D0/tp2", siblings=3), GIVE_UP],
            {},
            id="the request has failed",
        ),
        pytest.param([], {"attempt": 1}, id="another attempt"),
        pytest.param([], {"node": "D0/dp1/tp1"}, id="another replica"),
        pytest.param([], {"siblings": 1}, id="a rank that needs no sibling"),
        pytest.param(
            [step("gets_metadata", "b/tp1", siblings=3)],
            {"node": "c/tp1"},
            id="its position is taken",
        ),
    ],
)
def test_another_epoch_is_no_conflict_if_it_may_be_another_group(steps, second):
    prefill = after(FIRST, *steps)
    fields = {"node": "D0/tp1", "epoch": 1} | second
    prefill.gets_metadata(**fields)
    assert not [each for each in prefill.take_sent() if CONFLICT in each]
