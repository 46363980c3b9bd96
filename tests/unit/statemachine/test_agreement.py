"""The pure decisions: how ranks agree, whom they contact, where a room runs, when to retry."""

from __future__ import annotations

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.sim_stage import Stage

from kvpoll.spec.protocol import Profile, Value, load
from kvpoll.statemachine import decisions, placement
from kvpoll.statemachine.agreement import (
    BOOTSTRAPPING,
    FAILED,
    SUCCESS,
    TRANSFERRING,
    WAITING,
    Decision,
    FreeMemory,
    Report,
    Ring,
    decide_bootstrap,
    decide_transfer,
    fits,
    merge_by_position,
    merge_by_request,
    stage0_decides_by_id,
    stage0_decisions,
    stage_decisions,
    tightest,
    uses_ring,
    watched_states,
)
from kvpoll.statemachine.decisions import may_use, register_delay, reports_healthy
from kvpoll.statemachine.mapping import Mapping, Sizes, map_ranks
from kvpoll.statemachine.ranks.client import RankConfig
from kvpoll.statemachine.ranks.host import Listing

REFERENCE = load().profile("reference")


def rules(**changes: Value) -> Profile:
    return REFERENCE.with_values(changes)


# ------------------------------------------------------------------------------------ merging polls


def test_polls_have_the_order_that_the_minimum_needs() -> None:
    assert FAILED < BOOTSTRAPPING < WAITING < TRANSFERRING < SUCCESS
    assert FAILED == 0
    assert SUCCESS == 4


def test_one_failure_dominates_and_success_needs_everyone() -> None:
    merged = merge_by_request(
        [
            {"a": Report(SUCCESS), "b": Report(SUCCESS), "c": Report(WAITING)},
            {
                "a": Report(SUCCESS),
                "b": Report(FAILED, "transfer_error"),
                "c": Report(BOOTSTRAPPING),
            },
        ]
    )
    assert merged == {
        "a": Report(SUCCESS),
        "b": Report(FAILED, "transfer_error"),
        "c": Report(BOOTSTRAPPING),
    }


def test_of_two_failures_the_first_rank_names_the_cause() -> None:
    """Every rank merges the same payloads in the same order, so all of them name the same cause."""
    merged = merge_by_request([{"a": Report(FAILED, "one")}, {"a": Report(FAILED, "two")}])
    assert merged == {"a": Report(FAILED, "one")}


def test_a_rank_that_does_not_know_a_request_yet_holds_it_back() -> None:
    assert merge_by_request([{"a": Report(SUCCESS)}, {}]) == {"a": Report(BOOTSTRAPPING)}
    assert merge_by_request([{"a": Report(FAILED, "x")}, {}]) == {"a": Report(FAILED, "x")}
    assert merge_by_request([{"a": Report(SUCCESS)}]) == {"a": Report(SUCCESS)}


REPORTS = st.builds(Report, st.integers(0, 4), st.none())
TABLES = st.lists(st.dictionaries(st.sampled_from("abcd"), REPORTS), min_size=1, max_size=5)


@given(TABLES)
def test_merging_by_request_is_the_minimum_over_the_ranks(tables: list[dict[str, Report]]) -> None:
    merged = merge_by_request(tables)
    assert merged.keys() == tables[0].keys()
    for rid, report in merged.items():
        assert report.poll == min(table.get(rid, Report(BOOTSTRAPPING)).poll for table in tables)


def test_merging_by_position_ignores_which_request_is_there() -> None:
    """If queues differ, the polls of different requests are merged, and the rest is lost."""
    assert merge_by_position([[SUCCESS, WAITING], [SUCCESS, FAILED]]) == [SUCCESS, FAILED]
    assert merge_by_position([[SUCCESS, WAITING, FAILED], [WAITING]]) == [WAITING]
    assert merge_by_position([[], [WAITING]]) == []


# ---------------------------------------------------------------------------------------- decisions


@pytest.mark.parametrize(
    "poll, bootstrap, transfer",
    [
        (FAILED, Decision("a", "drop", "why"), Decision("a", "drop", "why")),
        (BOOTSTRAPPING, None, None),
        (WAITING, Decision("a", "admit"), None),
        (TRANSFERRING, Decision("a", "admit"), None),
        (SUCCESS, Decision("a", "admit"), Decision("a", "conclude")),
    ],
)
def test_a_merged_poll_decides(
    poll: int, bootstrap: Decision | None, transfer: Decision | None
) -> None:
    report = Report(poll, "why" if poll == FAILED else None)
    assert decide_bootstrap("a", report) == bootstrap
    assert decide_transfer("a", report) == transfer


REPORTED = {
    "a": Report(FAILED, "late"),
    "b": Report(WAITING),
    "c": Report(BOOTSTRAPPING),
    "d": Report(WAITING),
}


def test_stage_0_decides_in_the_order_of_its_queue() -> None:
    assert stage0_decisions(REPORTED, ["d", "c", "a", "b", "new"], None) == [
        Decision("d", "admit"),
        Decision("a", "drop", "late"),
        Decision("b", "admit"),
    ]


def test_in_a_ring_stage_0_admits_what_is_agreed_and_drops_by_itself() -> None:
    """sglang#26912: the ring carries only admissions, so only stage 0 learns of a failure."""
    assert stage0_decisions(REPORTED, ["a", "b", "c", "d"], ["d", "gone"]) == [
        Decision("a", "drop", "late"),
        Decision("d", "admit"),
    ]
    assert stage0_decisions(REPORTED, ["a"], ["a"]) == [Decision("a", "admit")]


RING = Ring(
    decisions=(Decision("a", "admit"), Decision("b", "drop", "late"), Decision("z", "conclude")),
    queue=("a", "b", "c"),
    agreed=("c", "d", "gone"),
)


def test_by_position_a_later_stage_applies_a_decision_to_any_request_in_that_position() -> None:
    """Nothing checks that a position holds the same request on every stage."""
    profile = rules(pp_decision="rank0_by_position")
    assert stage_decisions(profile, RING, ["a", "b", "c"], {}) == list(RING.decisions)
    assert stage_decisions(profile, RING, ["b", "a"], {}) == [
        Decision("b", "admit"),
        Decision("a", "drop", "late"),
        Decision("z", "conclude"),
    ]
    assert stage_decisions(profile, RING, ["c"], {}) == [
        Decision("c", "admit"),
        Decision("z", "conclude"),
    ]


def test_by_consensus_a_later_stage_admits_and_keeps_what_has_failed() -> None:
    profile = rules(pp_decision="consensus_good_only")
    assert stage_decisions(profile, RING, ["c", "d", "e"], {"e": "late"}) == [
        Decision("c", "admit"),
        Decision("d", "admit"),
    ]


def test_by_consensus_or_failure_it_drops_what_was_agreed_and_has_failed_since() -> None:
    """sglang#27028: stage 0 has admitted d already, and computes it."""
    profile = rules(pp_decision="consensus_or_local_failed")
    assert stage_decisions(
        profile, RING, ["c", "d", "e"], {"d": "abort", "e": "late", "x": "not here"}
    ) == [
        Decision("d", "drop", "abort"),
        Decision("e", "drop", "late"),
        Decision("c", "admit"),
    ]


def test_only_consensus_rules_and_only_pipelines_use_the_ring() -> None:
    values = load().decisions["pp_decision"].answers
    assert {rule for rule in values if uses_ring(rules(pp_decision=rule), 4)} == {
        "consensus_good_only",
        "consensus_and_local_failed",
        "consensus_or_local_failed",
    }
    assert not any(uses_ring(rules(pp_decision=rule), 1) for rule in values)


PIPELINE_RULES = [
    ("rank0_by_request_id", ("Waiting", "Inflight"), True),
    ("rank0_by_position", ("Inflight",), False),
    ("consensus_good_only", ("Inflight",), False),
    ("consensus_and_local_failed", ("Inflight",), False),
    ("consensus_or_local_failed", ("Inflight",), False),
]


@pytest.mark.parametrize(("rule", "watched_in_pipeline", "decides_by_id"), PIPELINE_RULES)
def test_the_rule_of_a_pipeline_selects_the_queues_that_it_watches(
    rule: str, watched_in_pipeline: tuple[str, ...], decides_by_id: bool
) -> None:
    profile = rules(pp_decision=rule)
    assert watched_states(profile, 1) == ("Waiting", "Inflight")
    assert watched_states(profile, 4) == watched_in_pipeline
    assert stage0_decides_by_id(profile) is decides_by_id


def test_every_rule_of_a_pipeline_has_a_case() -> None:
    assert {rule for rule, *_ in PIPELINE_RULES} == set(load().decisions["pp_decision"].answers)


# ------------------------------------------------------------------------------------------- memory


def test_memory_is_granted_by_the_tightest_rank() -> None:
    of_ranks = [FreeMemory(9, 2, 7), FreeMemory(4, 8, 7), FreeMemory(5, 5, 1)]
    assert tightest(of_ranks) == FreeMemory(4, 2, 1)
    assert tightest(iter([FreeMemory(9, 2, 7)])) == FreeMemory(9, 2, 7)


@pytest.mark.parametrize(
    "needed, memory, answer",
    [
        (4, FreeMemory(4, 1, 1), True),
        (5, FreeMemory(4, 1, 1), False),
        (4, FreeMemory(4, 0, 1), False),
        (4, FreeMemory(4, 1, 0), False),
        (0, FreeMemory(0, 1, 1), True),
    ],
)
def test_a_request_needs_pages_a_row_and_a_slot(
    needed: int, memory: FreeMemory, answer: bool
) -> None:
    assert fits(needed, memory) is answer


def test_a_grant_leaves_less() -> None:
    assert FreeMemory(9, 3, 2).less(4) == FreeMemory(5, 2, 1)


# ------------------------------------------------------------------------------------- rank mapping

SAME = Sizes(tp=4)
WIDER = Sizes(tp=8)
NARROWER = Sizes(tp=2)


@pytest.mark.parametrize(
    "prefill, decode, rank, mla, expected",
    [
        (SAME, SAME, 3, False, Mapping((3,), 1, 1)),
        (SAME, SAME, 5, False, Mapping((1,), 1, 1)),  # decode DP attention: rank modulo its TP size
        (SAME, WIDER, 5, False, Mapping((2,), 2, 1)),
        (SAME, NARROWER, 1, False, Mapping((2, 3), 1, 2)),
        (SAME, NARROWER, 1, True, Mapping((2, 3), 1, 1, True)),
        (SAME, SAME, 1, True, Mapping((1,), 1, 1)),
        (SAME, WIDER, 5, True, Mapping((2,), 2, 1)),
        (Sizes(pp=3, tp=2), Sizes(tp=2), 0, False, Mapping((0,), 1, 3)),
        (Sizes(pp=2, tp=4), Sizes(tp=2), 0, False, Mapping((0, 1), 1, 4)),
        (Sizes(pp=2, tp=4), Sizes(tp=2), 0, True, Mapping((0, 1), 1, 2, True)),
        (Sizes(cp=2, tp=2), Sizes(tp=2), 1, False, Mapping((1,), 1, 1)),
        (Sizes(dp=4), Sizes(dp=2), 0, False, Mapping((0,), 1, 1)),
    ],
)
def test_whom_a_decode_rank_contacts(
    prefill: Sizes, decode: Sizes, rank: int, mla: bool, expected: Mapping
) -> None:
    """SGLang's rank mapping, case by case."""
    assert map_ranks(prefill, decode, rank, mla=mla) == expected


@pytest.mark.parametrize("tp", [(1, 1), (1, 4), (4, 1), (2, 8), (8, 2), (6, 3), (4, 4)])
@pytest.mark.parametrize("pp", [1, 2, 4])
@pytest.mark.parametrize("mla", [False, True])
def test_each_side_waits_for_as_many_ranks_as_contact_it(
    tp: tuple[int, int], pp: int, mla: bool
) -> None:
    prefill = Sizes(pp=pp, tp=tp[0])
    decode = Sizes(tp=tp[1])
    contacts: Counter[tuple[int, int]] = Counter()
    for rank in range(decode.tp):
        mapping = map_ranks(prefill, decode, rank, mla=mla)
        writers = mapping.tp_ranks[:1] if mapping.has_dummies else mapping.tp_ranks
        assert mapping.responses_required == len(writers) * pp
        contacts.update((stage, each) for stage in range(pp) for each in mapping.tp_ranks)
    assert contacts == {
        (stage, each): mapping.destinations_required for stage in range(pp) for each in range(tp[0])
    }


@pytest.mark.parametrize(
    "prefill, decode, problem",
    [
        (Sizes(), Sizes(cp=2), "decode CP must be 1"),
        (
            Sizes(pp=4),
            Sizes(pp=2),
            "prefill PP 4 and decode PP 2: decode's must be 1 or equal to prefill's",
        ),
        (Sizes(tp=3), Sizes(tp=2), "prefill TP 3 and decode TP 2: one must divide the other"),
        (Sizes(tp=2), Sizes(tp=3), "prefill TP 2 and decode TP 3: one must divide the other"),
    ],
)
def test_sizes_that_cannot_be_mapped_are_refused(
    prefill: Sizes, decode: Sizes, problem: str
) -> None:
    with pytest.raises(ValueError) as error:
        map_ranks(prefill, decode, 0)
    assert str(error.value) == problem


# -------------------------------------------------------------------------------- where a room runs

UNCHECKED = rules(dp_conflict="unchecked")
CHECKED = REFERENCE
ASKING = rules(dp_lookup="query")


@pytest.mark.parametrize(
    ("profile", "has_dp_attention", "known"),
    [
        (REFERENCE, True, 3),
        (REFERENCE, False, 3),
        (rules(dp_rank="attention"), True, 3),
        (rules(dp_rank="attention"), False, 0),
    ],
)
def test_a_replica_knows_its_number_unless_it_reads_an_attention_rank_that_it_lacks(
    profile: Profile, has_dp_attention: bool, known: int
) -> None:
    assert decisions.known_rank(profile, 3, has_dp_attention) == known


def replica(dp: int, size: int, follows_room: bool = True) -> RankConfig:
    return RankConfig("P0", "P0", 0, Sizes(dp=size), 1, 1, dp=dp, follows_room=follows_room)


def test_a_conflict_names_both_ranks_and_what_to_do() -> None:
    conflict = placement.conflict(CHECKED, replica(1, size=4), room=6, named=None)
    assert (
        conflict.cause
        == "dp_conflict: runs on dp 1, decode will look on dp 2; route by room or set dp_lookup = query"
    )
    assert placement.conflict(CHECKED, replica(2, size=4), room=6, named=None) is None


@pytest.mark.parametrize(
    "profile, size, follows",
    [(UNCHECKED, 4, True), (ASKING, 4, True), (CHECKED, 1, True), (CHECKED, 4, False)],
)
def test_where_decode_asks_or_there_is_no_choice_nothing_conflicts(
    profile: Profile, size: int, follows: bool
) -> None:
    assert placement.conflict(profile, replica(1, size, follows), room=6, named=None) is None


@pytest.mark.parametrize(
    "profile, size, follows, answer",
    [
        (REFERENCE, 4, True, False),
        (REFERENCE, 4, False, True),
        (ASKING, 4, True, True),
        (ASKING, 1, True, False),
        (REFERENCE, 1, False, False),
    ],
)
def test_a_room_is_registered_where_decode_will_ask(
    profile: Profile, size: int, follows: bool, answer: bool
) -> None:
    """The table of SGLang's sender."""
    assert decisions.must_register(profile, size, follows) is answer


# ------------------------------------------------------------------------------------------ retries


def test_waits_double_up_to_a_limit_and_jitter_takes_off_a_quarter_at_most() -> None:
    waits = [register_delay(REFERENCE, attempt, False) for attempt in range(1, 8)]
    assert waits == [(nominal_s, 0.75, 1.0) for nominal_s in (1.0, 2.0, 4.0, 8.0, 16.0, 30.0, 30.0)]


def test_after_the_last_attempt_the_wait_is_the_slow_one() -> None:
    assert register_delay(REFERENCE, 5, True) == (30.0, 1.0, 1.0)
    assert register_delay(rules(register_slow_retry_s=7), 99, True) == (7.0, 1.0, 1.0)


# -------------------------------------------------------------------------------- routes and health


@pytest.mark.parametrize(
    ("listed_epoch", "known_epochs", "answer"),
    [(1, [0, 1], True), (2, [0, 1], True), (0, [0, 1], False), (0, [], True)],
)
def test_the_endpoint_of_a_replaced_process_is_refused(
    listed_epoch: int, known_epochs: list[int], answer: bool
) -> None:
    """The server still lists the dead process; the failure detector has seen its successor."""
    peers = Stage().cluster().rank("D0").peers
    for epoch in known_epochs:
        peers.meet("P0", Listing(epoch))
    is_usable = peers.listed("P0", Listing(listed_epoch)) == "usable"
    assert may_use(REFERENCE, is_usable) is answer
    assert may_use(rules(route_cache="by_address"), is_usable)


@pytest.mark.parametrize(
    ("alive", "registered", "running", "is_healthy"),
    [
        (True, True, True, True),
        (True, True, False, False),
        (True, False, True, False),
        (True, False, False, False),
        (False, True, True, False),
        (False, True, False, False),
        (False, False, True, False),
        (False, False, False, False),
    ],
)
def test_health_needs_a_registered_running_process_unless_the_rule_asks_only_for_a_process(
    alive: bool, registered: bool, running: bool, is_healthy: bool
) -> None:
    assert reports_healthy(REFERENCE, alive, registered, running) is is_healthy
    assert reports_healthy(rules(health="process_alive"), alive, registered, running) is alive
