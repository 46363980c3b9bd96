"""The interpreter and the pure functions, on inputs that need a defect or a rare interleaving."""

import pickle
from dataclasses import replace
from types import SimpleNamespace
from unittest import mock

import pytest
from support.lone_rank import OWN, profile_with

from kvpoll.spec.protocol import load
from kvpoll.spec.source import BadInput
from kvpoll.statemachine import agreement, decisions, groups
from kvpoll.statemachine.agreement import SUCCESS, Decision, Report, Ring
from kvpoll.statemachine.decode.reads import frees_source
from kvpoll.statemachine.hosting.dp_table import FOR_FAILOVER, FOR_LATE_LEG, DpTable
from kvpoll.statemachine.machine import IllegalFact, Machine, Room, RoomMachine
from kvpoll.statemachine.mapping import Sizes, map_ranks
from kvpoll.statemachine.ranks.endings import Endings
from kvpoll.statemachine.ranks.fence import write_guard
from kvpoll.statemachine.ranks.host import contacts
from kvpoll.statemachine.roles import Machines
from kvpoll.statemachine.states import Ending, Local, Registration, Routed
from kvpoll.statemachine.view import as_transitions
from kvpoll.statemachine.words import GUARDS, observe

REFERENCE = profile_with()
BY_ROOM = profile_with(identity="room")
RETRY = OWN._replace(attempt=1)

# -- illegal facts and incomplete protocols


@pytest.mark.parametrize("method", [Machine.step, Machine.decide])
@pytest.mark.parametrize("fact", ["RetryDue", "Undeclared"])
def test_an_illegal_fact_raises_an_error_that_can_cross_processes(method, fact):
    with pytest.raises(IllegalFact) as raised:
        method(Machine("registration", REFERENCE), Registration(), fact, None)
    copy = pickle.loads(pickle.dumps(raised.value))
    assert str(copy) == f"{fact} is illegal for a registration in Unregistered"


def test_an_illegal_fact_that_was_built_with_keywords_can_cross_processes():
    error = IllegalFact(role="sender", state="Absent", fact="Cleared")
    copy = pickle.loads(pickle.dumps(error))
    assert copy.fact == "Cleared"


@pytest.mark.parametrize(
    ("role", "state", "changed", "is_shipped", "error"),
    [
        ("router", Routed(), "router", False, BadInput),
        ("router", Routed(), "router", True, IllegalFact),
        ("router", Routed(), "peer", False, IllegalFact),
        ("sender", Local(), "sender", False, IllegalFact),
    ],
)
def test_a_users_defect_is_blamed_for_an_illegal_fact_only_in_a_small_table_that_it_changes(
    role, state, changed, is_shipped, error
):
    defect = SimpleNamespace(
        lines={changed: ()}, places={changed: "mine.toml:3"}, is_shipped=is_shipped
    )
    profile = replace(REFERENCE, defects=(defect,))
    with pytest.raises(error, match="Undeclared is illegal"):
        Machine(role, profile).step(state, "Undeclared")


@pytest.mark.parametrize(
    ("answers", "error"),
    [
        (None, "decision 'resend' is not declared"),
        (["no"], "lacks the answer 'yes'"),
        (["yes", "no", "twice"], "no code carries out resend = 'twice'"),
    ],
)
def test_a_protocol_must_declare_exactly_the_decisions_that_are_implemented(answers, error):
    declared = dict(load().decisions)
    resend = declared.pop("resend")
    if answers:
        declared["resend"] = replace(resend, answers=dict.fromkeys(answers, ""))
    with pytest.raises(BadInput, match=error):
        Machines(replace(load(), decisions=declared), REFERENCE)


# -- identity


@pytest.mark.parametrize(
    ("poll", "fact", "incarnation", "expected_actions"),
    [
        ("Retired", "Cleared", RETRY, ()),
        ("Bootstrapping", "Cleared", RETRY, ()),
        ("Retired", "RequestOpened", RETRY._replace(epoch=1), (("RejectRequest", None),)),
    ],
)
def test_a_later_attempt_takes_a_room_only_by_opening_it_in_the_same_epoch(
    poll, fact, incarnation, expected_actions
):
    room = Room(OWN, Local(poll, owned=True))
    after, actions, _ = RoomMachine("sender", REFERENCE).take(room, fact, incarnation, 1)
    assert after == room
    assert actions == expected_actions


@pytest.mark.parametrize(
    ("profile", "epoch", "expected"),
    [(REFERENCE, 0, True), (REFERENCE, 1, False), (BY_ROOM, 0, False)],
)
def test_only_a_later_attempt_of_the_same_epoch_is_ahead(profile, epoch, expected):
    room = Room(OWN, Local("Bootstrapping"))
    assert RoomMachine("sender", profile).is_ahead(room, RETRY._replace(epoch=epoch)) == expected


def test_a_profile_without_identities_opens_a_room_for_any_epoch():
    machine = RoomMachine("sender", BY_ROOM)
    stale = OWN._replace(epoch=1)
    room, _, _ = machine.take(machine.absent(OWN), "RequestOpened", stale, 1)
    assert room.incarnation == stale


@pytest.mark.parametrize(("profile", "key"), [(REFERENCE, (7, 1)), (BY_ROOM, 7)])
def test_a_dp_rank_is_filed_under_its_attempt_unless_attempts_are_ignored(profile, key):
    assert decisions.entry_key(profile, (7, 1)) == key


# -- guards and actions


def test_a_failure_without_a_cause_is_named_after_its_fact():
    state, _ = Machine("sender", REFERENCE).step(Local("Bootstrapping"), "AbortRequested")
    assert state.cause == "AbortRequested"


@pytest.mark.parametrize(("failed", "other"), [("prefill", "decode"), ("decode", "prefill")])
def test_the_router_cancels_the_other_leg(failed, other):
    _, actions = Machine("router", REFERENCE).step(Routed(), "LegFailed", (failed, "aborted"))
    assert ("CancelLeg", other) in actions


@pytest.mark.parametrize(
    ("guard", "state", "detail"),
    [
        ("outcome_is_success", Local(), (0, "Failed")),
        ("response_completes", Local(expected=1), (0, "Failed")),
        ("is_not_committed", Local("Retired"), None),
        ("is_not_committed", Local("Success", cleared=True), None),
    ],
)
def test_a_guard_does_not_rely_on_the_rows_before_it(guard, state, detail):
    assert not GUARDS[guard](state, detail, REFERENCE)


def test_a_guard_of_the_other_side_is_false():
    assert not observe(object(), "waits_for_memory")


def test_the_other_actions_of_a_row_are_carried_out_when_a_caller_asks_for_one():
    class Recorded(Endings):
        _guards = mock.Mock()
        _act = mock.Mock()

    endings = Recorded(SimpleNamespace(host=SimpleNamespace(machines=Machines(load(), REFERENCE))))
    Recorded._guards.return_value = type("Seen", (), {"waits_for_memory": True})()
    endings.states[OWN] = Ending("Unknown")
    assert endings.step_requests("SendKeepAlive", "KeepAliveDue", OWN)
    Recorded._act.assert_called_once_with("ScheduleKeepAlive", OWN)


@pytest.mark.parametrize(
    ("poll", "cause", "expected"),
    [
        ("Failed", "aborted", True),
        ("Retired", "aborted", True),
        ("Retired", None, False),
        ("Announced", "aborted", False),
    ],
)
def test_only_the_failure_of_a_request_is_passed_on(poll, cause, expected):
    assert decisions.tells_failure(REFERENCE, Local(poll, cause=cause)) == expected


# -- groups of ranks


def test_only_the_pages_of_a_dropped_request_are_quarantined():
    assert agreement.needs_quarantine(was_given_pages=True, was_dropped=True) is True
    assert agreement.needs_quarantine(was_given_pages=True, was_dropped=False) is False


@pytest.mark.parametrize(
    ("queue", "cause", "expected"),
    [
        ("Transfer", None, Decision("r", "conclude")),
        ("Transfer", "aborted", Decision("r", "drop", "aborted")),
        ("Preallocation", None, None),
    ],
)
def test_a_success_concludes_only_a_transfer_that_is_still_wanted(queue, cause, expected):
    assert agreement.decide_decode("r", queue, cause, Report(SUCCESS)) == expected


@pytest.mark.parametrize(
    ("rule", "dropped"),
    [
        ("consensus_good_only", []),
        ("consensus_and_local_failed", ["a"]),
        ("consensus_or_local_failed", ["a", "b"]),
    ],
)
def test_each_ring_drops_its_own_share_of_the_local_failures(rule, dropped):
    ring = Ring(dropped=("a", "c"))
    queue = ["a", "b", "c"]
    failed_here = {"a": None, "b": None}
    found = agreement.stage_decisions(profile_with(pp_decision=rule), ring, queue, failed_here)
    assert found == [Decision(rid, "drop") for rid in dropped]


@pytest.mark.parametrize(("mla", "writers"), [(False, ["P0/tp0", "P0/tp1"]), (True, ["P0/tp0"])])
def test_only_mla_has_ranks_that_write_nothing(mla, writers):
    mapping = map_ranks(Sizes(tp=2), Sizes(), 0, mla)
    assert list(contacts("P0", Sizes(tp=2), 0, mapping, with_dummies=False)) == writers


# -- pages


def test_a_compact_page_list_joins_and_splits_itself():
    compact = mock.Mock(groups.CompactPages)
    cache = [groups.PageGroup("a", 0, 5), groups.PageGroup("b", 5, 5)]
    assert groups.joined((1,), [2]) == (1, 2)
    assert groups.joined((1,), compact) is compact.join.return_value
    assert groups.split(cache, compact) is compact.split.return_value
    assert compact.mock_calls == [mock.call.join(((1,), compact)), mock.call.split([5])]


@pytest.mark.parametrize(("refuses_writes", "guard"), [(True, ""), (False, "grants")])
def test_a_transport_that_refuses_writes_needs_no_grants(refuses_writes, guard):
    assert write_guard(refuses_writes, proves_exit=False, can_fence=False) == guard


def test_the_source_of_a_write_is_free_once_no_byte_can_move():
    assert frees_source(is_offer=False, may_move=True) is False
    assert frees_source(is_offer=False, may_move=False) is True


# -- the table of DP ranks


def dp_table(profile=REFERENCE):
    return DpTable(Machine("dp_entry", profile), profile)


@pytest.mark.parametrize(("profile", "rank"), [(REFERENCE, None), (BY_ROOM, 1)])
def test_a_numbered_entry_reaches_no_other_attempt(profile, rank):
    table = dp_table(profile)
    for dp in (0, 1):
        table.register((7, 0), dp, 0.0)
    assert table.rank((7, 1), "D0", 0.0) == rank


def assert_room_8_expires_on_time(table, filed_s):
    expired_s = filed_s + REFERENCE.number("dp_entry_timeout_s")
    table.expire(expired_s)
    assert table.rank((8, None), None, expired_s) is None


def test_an_unclaimed_entry_that_is_filed_again_does_not_delay_the_expiry_of_others():
    table = dp_table()
    table.register((7, None), rank=0, now_s=0)
    table.register((7, None), rank=1, now_s=0)
    table.register((8, None), rank=0, now_s=10)
    table.register((7, None), rank=0, now_s=20)
    assert_room_8_expires_on_time(table, filed_s=10)


def test_a_claimed_entry_that_is_filed_again_does_not_delay_the_expiry_of_others():
    table = dp_table()
    table.register((7, None), rank=1, now_s=0)
    assert table.rank((7, 0), "D0", now_s=0) == 1
    table.register((8, None), rank=0, now_s=10)
    table.register((7, None), rank=0, now_s=20)
    assert table.rank((7, 0), "D0", now_s=20) == 0
    assert_room_8_expires_on_time(table, filed_s=10)


# -- diagrams


def arrows(view, fact):
    return {(each.source, each.dest) for each in view.machine.get_transitions(fact)}


def test_a_view_has_arrows_only_where_a_fact_does_something():
    router = as_transitions("router", REFERENCE)
    sender = as_transitions("sender", REFERENCE)
    assert router.lease is None
    assert arrows(router, "DecodeAnswered") == {("Waiting", None), ("Waiting", "Answered")}
    assert arrows(router, "PrefillAnswered") == {("Waiting", None)}
    assert arrows(sender, "WriteFailed") == {
        ("Transferring", to) for to in (None, "Failed", "Retired")
    }
    assert {to for _, to in arrows(sender, "ProgressMade")} == {None}


@pytest.mark.parametrize("spare", [FOR_FAILOVER, FOR_LATE_LEG])
@pytest.mark.parametrize(("is_reused", "late_answer"), [(False, 0), (True, None)])
def test_a_spare_dp_entry_does_not_outlive_the_next_request_in_its_room(
    spare, is_reused, late_answer
):
    table = DpTable(Machine("dp_entry", REFERENCE), REFERENCE)
    table.register((7, spare), rank=0, now_s=0)
    if is_reused:
        table.register((7, None), rank=1, now_s=0.1)
        assert table.rank((7, 0), "D0", now_s=0.2) == 1
    assert table.rank((7, 0), "D1", now_s=0.3) is None
    assert table.rank((7, 0), "D1", now_s=5) == late_answer
