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
    assert loads.report() == ([2, 3], [])
    assert loads.report() == ([], [])
    loads.unpin_free(lambda load: True)
    assert loads.report() == ([], [2, 3])
    assert not loads.pinned


def test_a_failed_load_is_withheld_until_its_pins_are_in_place() -> None:
    pins = Pins[str, int]()
    pinned = list[int]()

    def refuse(block: int) -> None:
        raise MemoryError

    pins.add([1], [])
    with pytest.raises(MemoryError):
        pins.change(refuse, pinned.remove)
    assert pins.finished({"failed", "loaded"}, {"failed"}) == {"loaded"}
    assert pins.has_work
    pins.change(pinned.append, pinned.remove)
    assert pins.finished(set(), set()) == {"failed"}
    assert pinned == [1]
    assert pins.has_work
    pins.add([], [1])
    pins.change(pinned.append, pinned.remove)
    assert pinned == []
    assert not pins.has_work


def test_prefill_replaces_a_room_that_it_remembers() -> None:
    choice = RoomChoice()
    assert choice.offer(7, lambda: 99) == 7
    assert choice.offer(7, lambda: 99) == 99
    assert choice.offer(0, lambda: 100) == 100
    for room in range(1000, 1000 + KNOWN_MAX):
        choice.offer(room, lambda: 0)
    assert len(choice.used) == KNOWN_MAX
    assert choice.offer(7, lambda: 0) == 7


def test_only_the_first_request_loads_from_a_room() -> None:
    choice = RoomChoice()
    assert choice.claim(7, "a")
    assert not choice.claim(7, "b")
    choice.finish(7, "b")
    assert choice.has_claimed(7, "a")
    choice.finish(7, "a")
    assert not choice.claim(7, "c")
    assert not choice.claims
    assert choice.claim(8, "d")
    assert choice.abandon("d") == 8
    assert choice.abandon("d") == 0


@pytest.mark.parametrize(
    ("room", "dp_of_other_call"), [(0, None), (7, 2)], ids=["prefill", "decode"]
)
def test_the_dp_rank_of_the_first_request_owns_a_room(
    room: int, dp_of_other_call: int | None
) -> None:
    owners = RoomOwners()
    first = Arrival(room, call=1.0, prompt=5)
    assert owners.place(first, None, 4) == (None, True)
    assert owners.place(first, 1, 4) == (1, True)
    owners.placed(first, 2)

    later_prompt = first._replace(prompt=6)
    assert owners.place(later_prompt, None, 4) == (None, False)
    owners.placed(later_prompt, 3)

    assert owners.place(first, None, 4) == (2, True), "a further sample"
    assert owners.place(first, 2, 4) == (2, True), "a further sample that names the owner"
    assert owners.place(first, 1, 4) == (1, False), "the router's choice stands"
    assert owners.place(first, None, 2) == (None, False), "the owner has been scaled away"
    other_call = Arrival(room, call=2.0, prompt=0)
    assert owners.place(other_call, None, 4) == (dp_of_other_call, True)
    other_room = Arrival(8, call=2.0, prompt=5)
    assert owners.place(other_room, None, 4) == (None, True)


@pytest.mark.parametrize(
    "topology", ['scheduler = "direct"\n[topology.decode]', "[topology.decode]\ntp = 2"]
)
def test_simulated_engines_keep_pinned_blocks_until_the_write_is_over(topology: str) -> None:
    _, _, tables = find("pinned-blocks").read_text().partition("[topology]")
    tables = tables.replace("[topology.decode]", "")
    tables = tables.replace("kv_pages = 12", f"{topology}\nkv_pages = 12")
    played = Played("[topology]" + tables)
    assert played.outcome.violations == {}
    assert "blocks_pinned" in played.outcome.marks
    freed = [each for each in played.of(Released, pool="kv") if each.node.startswith("D0")]
    settled_s = played.of(WriteSettled)[0].t
    assert settled_s > 3
    assert freed[0].t >= settled_s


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
    assert played.outcome.violations == {}
    assert played.outcome.succeeded == 2
    assert len({each.incarnation.room for each in played.of(Stepped, node="D0")}) == 2


@pytest.mark.parametrize("scheduler", ["batch", "direct"])
def test_as_vllm_decode_loads_a_room_of_two_prefill_engines_once(scheduler: str) -> None:
    played = Played(TWICE.format(f'scheduler = "{scheduler}"\n[topology.prefill]\ncount = 2'))
    assert played.outcome.violations == {}
    assert played.outcome.causes == {"room_in_use": 1}
