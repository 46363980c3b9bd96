"""Attempt numbers pair exactly, and a rejected leg can go to another replica."""

import random
import re
from itertools import product

import pytest
from support.lone_rank import PAGES, Prefill

from kvpoll.spec.protocol import SPEC
from kvpoll.spec.vocabulary import AMBIGUOUS, DECLINED, DRAINING
from kvpoll.statemachine.machine import Machine

WAIT_S = 3


def prefill_after(earlier_request):
    """A rank learns from its requests whether its engine gives attempt numbers."""
    prefill = Prefill()
    if earlier_request == "numbered":
        prefill.admit(room=9, attempt=0)
    elif earlier_request == "unnumbered":
        prefill.admit(room=9, attempt=None)
    return prefill


def send_what_is_ready(prefill):
    """Returns the writes, each as prefill's attempt, the decode rank and decode's attempt."""
    prefill.wait(0.01)
    for pair, entry in list(prefill.rank.entries.items()):
        if prefill.rank.poll(entry) == "WaitingForInput":
            prefill.rank.send(pair, PAGES, True)
    writes = [
        (own.attempt, target.node, target.incarnation.attempt) for _, own, target in prefill.writes
    ]
    while prefill.writes:
        prefill.end_write("completed")
    return writes


def take_random_step(prefill, rng, unused_attempts):
    node = rng.choice(["D0", "D1", "D2"])
    attempt = rng.choice([0, 0, 1, 2])
    kind = rng.choice(
        ["publish", "publish", "abort", "keep_alive", "admit", "admit", "give_up", "exit", "wait"]
    )
    if kind == "publish":
        prefill.gets_metadata(node, attempt=attempt)
    elif kind == "abort":
        prefill.gets_abort(node, attempt=attempt, cause=rng.choice([DECLINED, DRAINING, "aborted"]))
    elif kind == "keep_alive":
        prefill.gets_keep_alive(node, attempt=attempt)
    elif kind == "admit" and attempt in unused_attempts:
        unused_attempts.remove(attempt)
        prefill.admit(attempt=attempt)
    elif kind == "give_up":
        prefill.give_up(attempt=attempt)
    elif kind == "exit":
        prefill.rank.peers.ended(node, 0)
    elif kind == "wait":
        prefill.wait(rng.choice([1, 4, 140, 300]))


@pytest.mark.parametrize("earlier_request", ["none", "numbered", "unnumbered"])
def test_with_attempt_numbers_no_history_writes_to_another_attempt(earlier_request):
    served = 0
    for seed in range(300):
        rng = random.Random(seed)
        prefill = prefill_after(earlier_request)
        unused_attempts = {0, 1, 2}
        for _ in range(14):
            take_random_step(prefill, rng, unused_attempts)
            for own, _node, theirs in send_what_is_ready(prefill):
                assert own == theirs, seed
                served += 1
    assert served > 50


@pytest.mark.parametrize(
    ("earlier_request", "cause"), [("none", DECLINED), ("numbered", "room_in_use")]
)
def test_the_next_attempt_is_served_after_a_second_replica_has_taken_a_declined_leg(
    earlier_request, cause
):
    prefill = prefill_after(earlier_request)
    prefill.gets_abort("D0", cause=DECLINED)
    prefill.gets_metadata("D1")
    prefill.admit(attempt=1)
    assert send_what_is_ready(prefill) == []
    assert prefill.take_sent() == ["D0 AbortAck", f"D1 Status Failed {cause}"]
    prefill.gets_metadata("D1", attempt=1)
    assert send_what_is_ready(prefill) == [(1, "D1", 1)]


SUCCESS = "D1 Status Success"
AMBIGUOUS_SUCCESS = f"{SUCCESS} {AMBIGUOUS}"
"""Without attempt numbers, a use that first appears during the wait could be the next request's."""


@pytest.mark.parametrize("attempt", [None, 0])
@pytest.mark.parametrize(
    ("steps", "waits_for_memory", "status_without_numbers"),
    [
        ("admit reject take", False, AMBIGUOUS_SUCCESS),
        ("admit reject take", True, AMBIGUOUS_SUCCESS),
        ("admit take reject", False, SUCCESS),
        ("admit take reject", True, SUCCESS),
        ("reject admit take", False, AMBIGUOUS_SUCCESS),
        ("reject admit take", True, AMBIGUOUS_SUCCESS),
        ("reject take admit", False, SUCCESS),
        ("reject take admit", True, SUCCESS),
        ("take admit reject", False, SUCCESS),
        ("take admit reject", True, SUCCESS),
        ("take reject admit", False, SUCCESS),
        ("take reject admit", True, AMBIGUOUS_SUCCESS),
    ],
)
def test_another_replica_is_served_after_draining_ones_have_rejected_the_leg(
    steps, waits_for_memory, status_without_numbers, attempt
):
    prefill = Prefill()
    for step in steps.split():
        if step == "admit":
            prefill.admit(attempt=attempt)
        elif step == "reject":
            prefill.gets_abort("D0", cause=DRAINING)
            prefill.wait(WAIT_S - 1)
            prefill.gets_abort("D2", cause=DRAINING)
        elif waits_for_memory:
            prefill.gets_keep_alive("D1")
        else:
            prefill.gets_metadata("D1")
        prefill.wait(1)
    prefill.gets_keep_alive("D1", has_published=not waits_for_memory)
    prefill.wait(3 * WAIT_S)
    if waits_for_memory:
        prefill.gets_metadata("D1")
    assert send_what_is_ready(prefill) == [(0, "D1", 0)]
    status = status_without_numbers if attempt is None else SUCCESS
    assert {"D0 AbortAck", "D2 AbortAck", status} <= set(prefill.take_sent())


@pytest.mark.parametrize("attempt", [None, 0])
@pytest.mark.parametrize(
    "nodes", [["D0"], ["D0", "D0"], ["D0", "D1"], ["D0/tp0", "D0/tp1"]], ids=" ".join
)
def test_a_rejected_leg_that_no_replica_takes_ends_the_request_after_the_wait(nodes, attempt):
    prefill = Prefill()
    prefill.admit(attempt=attempt, is_computing=True)
    for node in nodes:
        prefill.gets_abort(node, cause=DRAINING)
    prefill.wait(WAIT_S - 0.1)
    assert prefill.state() == "Bootstrapping"
    prefill.wait(0.2)
    assert prefill.state() == f"Failed {DRAINING}"
    assert set(prefill.take_sent()) == {f"{node} AbortAck" for node in nodes}
    prefill.give_up()
    prefill.wait(400)
    assert not any(prefill.rank.kept().values())


@pytest.mark.parametrize(("rejected", "other"), [(0, 1), (1, 0)])
def test_another_attempt_does_not_take_over_a_rejected_leg(rejected, other):
    prefill = Prefill()
    prefill.admit(attempt=rejected, is_computing=True)
    prefill.gets_abort("D0", attempt=rejected, cause=DRAINING)
    prefill.gets_metadata("D1", attempt=other)
    prefill.wait(WAIT_S + 0.1)
    assert prefill.state() == f"Failed {DRAINING}"


@pytest.mark.parametrize("sign", ["admit", "gets_metadata", "gets_keep_alive"])
def test_a_higher_number_ends_the_wait_for_a_failover_at_once(sign):
    prefill = Prefill()
    prefill.admit(attempt=0)
    prefill.gets_abort("D1", cause=DRAINING)
    getattr(prefill, sign)(attempt=1)
    assert prefill.state() == f"Failed {DRAINING}"


@pytest.mark.parametrize("attempt", [None, 0])
@pytest.mark.parametrize("is_computing", [False, True])
@pytest.mark.parametrize("sign", ["gets_metadata", "gets_keep_alive"])
def test_a_late_failover_gets_the_real_cause_although_the_engine_keeps_the_request(
    sign, is_computing, attempt
):
    prefill = Prefill()
    prefill.admit(attempt=attempt, is_computing=is_computing)
    prefill.gets_abort("D0", cause=DRAINING)
    prefill.wait(WAIT_S + 1)
    getattr(prefill, sign)("D1")
    if attempt is None and not is_computing:
        prefill.wait(1.5 * WAIT_S + 0.1)
    assert prefill.take_sent()[-1].startswith(f"D1 Status Failed {DRAINING}: a draining decode")


def test_a_replica_that_waits_for_memory_learns_that_its_leg_was_declined_before():
    prefill = Prefill()
    prefill.admit(attempt=0)
    prefill.gets_abort("D0", cause=DECLINED)
    prefill.gets_keep_alive("D1")
    assert prefill.take_sent() == ["D0 AbortAck", "D1 Status Failed room_in_use"]


def test_a_message_of_the_rejected_leg_does_not_overtake_its_abort():
    prefill = Prefill()
    prefill.admit()
    prefill.gets_abort(cause=DRAINING)
    prefill.gets_metadata()
    assert prefill.state() == f"Failed {DRAINING}"


def test_a_router_that_retries_both_legs_need_not_wait_for_a_failover():
    prefill = Prefill()
    prefill.admit()
    prefill.gets_abort("D0", cause=DRAINING)
    prefill.give_up()
    prefill.wait(0.01)
    prefill.gets_metadata("D1")
    prefill.admit()
    assert send_what_is_ready(prefill) == [(1, "D1", 0)]


def test_the_table_opens_with_the_rows_of_a_healthy_request(monkeypatch):
    steps = set()
    line_numbers = set()
    decide = Machine.decide

    def recording(machine, state, fact, seen):
        row = machine._row((state[0], fact), state, seen)
        if machine.role.name == "attempt" and not row.end:
            steps.add((fact, state.state, row.to or state.state))
            line_numbers.add(int(row.place.rpartition(":")[2]))
        return decide(machine, state, fact, seen)

    monkeypatch.setattr(Machine, "decide", recording)
    for attempt, position in product([None, 0], range(3)):
        prefill = Prefill()
        messages = [prefill.gets_keep_alive, prefill.gets_metadata]
        for deliver in messages[:position]:
            deliver()
        prefill.admit(attempt=attempt)
        for deliver in messages[position:]:
            deliver()
        assert send_what_is_ready(prefill) == [(0, "D0", 0)]
        prefill.rank.release((7, 0))

    text = (SPEC / "attempts.toml").read_text()
    listed_steps = set(re.findall(r"^#     (\w+) +(\w+) -> (\w+)", text, re.MULTILINE))
    assert listed_steps == steps
    lines = enumerate(text.splitlines(), 1)
    marked_lines = {number for number, line in lines if line.endswith("# healthy")}
    assert marked_lines == line_numbers
