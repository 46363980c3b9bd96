"""The rules of prefill-first engines: which blocks are pinned, and which room a request gets."""

from __future__ import annotations

import pytest
from support.sim_stage import Played

from kvpoll.sim.inputs.scenario import find
from kvpoll.spec.trace import Released, Stepped, WriteSettled
from kvpoll.statemachine.scheduling.pins import FailedLoads, Pins
from kvpoll.statemachine.scheduling.room_choice import KNOWN_MAX, Arrival, RoomChoice, RoomOwners


def test_a_rank_pins_the_blocks_of_a_failed_load_until_they_are_free() -> None:
    loads = FailedLoads[str, int]()
    loads.add("quiet", [1], pages_free=True)
    loads.add("written", [2, 3], pages_free=False)
    loads.unpin_free(lambda load: False)
    assert loads.report() == ([2, 3], []) and loads.report() == ([], [])
    loads.unpin_free(lambda load: True)
    assert loads.report() == ([], [2, 3]) and not loads.pinned


def test_a_failed_load_is_withheld_until_its_pins_are_in_place() -> None:
    pins, pinned = Pins[str, int](), list[int]()

    def refuse(block: int) -> None:
        raise MemoryError

    pins.add([1], [])
    with pytest.raises(MemoryError):
        pins.change(refuse, pinned.remove)
    assert pins.finished({"failed", "loaded"}, {"failed"}) == {"loaded"} and pins.has_work
    pins.change(pinned.append, pinned.remove)
    assert pins.finished(set(), set()) == {"failed"} and pinned == [1] and pins.has_work
    pins.add([], [1])
    pins.change(pinned.append, pinned.remove)
    assert pinned == [] and not pins.has_work


def test_prefill_replaces_a_room_that_it_remembers() -> None:
    choice = RoomChoice()
    assert [choice.offer(named, lambda: 99) for named in (7, 7)] == [7, 99]
    assert choice.offer(0, lambda: 100) == 100
    for room in range(1000, 1000 + KNOWN_MAX):
        choice.offer(room, lambda: 0)
    assert len(choice.used) == KNOWN_MAX and choice.offer(7, lambda: 0) == 7


def test_only_the_first_request_loads_from_a_room() -> None:
    choice = RoomChoice()
    assert choice.claim(7, "a") and not choice.claim(7, "b")
    choice.finish(7, "b")
    assert choice.has_claimed(7, "a")
    choice.finish(7, "a")
    assert not choice.claim(7, "c") and not choice.claims
    assert choice.claim(8, "d") and (choice.abandon("d"), choice.abandon("d")) == (8, 0)


@pytest.mark.parametrize("room", [0, 7], ids=["prefill", "decode"])
def test_the_dp_rank_of_the_first_request_owns_a_room(room: int) -> None:
    owners, first = RoomOwners(), Arrival(room, call=1.0, prompt=5)
    assert [owners.place(first, named, 4) for named in (None, 1)] == [(None, True), (1, True)]
    owners.placed(first, 2)
    later_prompt = first._replace(prompt=6)
    assert owners.place(later_prompt, None, 4) == (None, False)
    owners.placed(later_prompt, 3)
    assert owners.place(first, None, 4) == owners.place(first, 2, 4) == (2, True), (
        "a further sample"
    )
    assert owners.place(first, 1, 4) == (1, False), "the router's choice stands"
    assert owners.place(first, None, 2) == (None, False), "the owner has been scaled away"
    assert owners.place(Arrival(room, 2.0, 0), None, 4) == (2 if room else None, True), (
        "a duplicate, or another call"
    )
    assert owners.place(Arrival(8, 2.0, 5), None, 4) == (None, True)


@pytest.mark.parametrize("topology", ['scheduler = "direct"', "[topology.decode]\ntp = 2"])
def test_simulated_engines_keep_pinned_blocks_until_the_write_is_over(topology: str) -> None:
    text = (
        find("pinned-blocks")
        .read_text()
        .partition("[topology]")[2]
        .replace("[topology.decode]", "")
    )
    table = "" if "tp" in topology else "[topology.decode]"
    played = Played(
        "[topology]" + text.replace("kv_pages = 12", f"{topology}\n{table}\nkv_pages = 12")
    )
    assert played.outcome.violations == {} and "blocks_pinned" in played.outcome.marks
    freed = [each for each in played.of(Released, pool="kv") if each.node.startswith("D0")]
    assert freed[0].t >= played.of(WriteSettled)[0].t > 3


TWICE = """
[topology]
adapter = "vllm"
{}
[workload]
kind = "requests"
requests = [
  {{ at_s = 1.0, input_tokens = 512, output_tokens = 2, room = 1001 }},
  {{ at_s = 1.0, input_tokens = 512, output_tokens = 2, room = 1001 }},
]
[timing]
probes = 0
"""


@pytest.mark.parametrize("scheduler", ["batch", "direct"])
def test_as_vllm_two_requests_that_name_one_room_are_both_served(scheduler: str) -> None:
    played = Played(TWICE.format(f'scheduler = "{scheduler}"'))
    assert (played.outcome.violations, played.outcome.succeeded) == ({}, 2)
    assert len({each.incarnation.room for each in played.of(Stepped, node="D0")}) == 2


@pytest.mark.parametrize("scheduler", ["batch", "direct"])
def test_as_vllm_decode_loads_a_room_of_two_prefill_engines_once(scheduler: str) -> None:
    played = Played(TWICE.format(f'scheduler = "{scheduler}"\n[topology.prefill]\ncount = 2'))
    assert (played.outcome.violations, played.outcome.causes) == ({}, {"room_in_use": 1})
