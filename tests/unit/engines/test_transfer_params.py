"""``kv_transfer_params`` name the same room after any proxy. These tests need no vLLM."""

import json

import pytest
from engines.vllm.support.sidecar import NUMBERS

from kvpoll.engines.vllm.params import Params, draw_room, for_decode, read
from kvpoll.spec.source import BadInput


@pytest.mark.parametrize("numbers", NUMBERS)
def test_every_room_survives_and_a_drawn_one_also_as_a_number(numbers):
    drawn = [draw_room() for _ in range(1000)]
    for room in [1, 2**53 + 1, 2**64 - 1, *drawn]:
        passed = json.loads(json.dumps(for_decode(room, "[::1]:8998")), parse_int=NUMBERS[numbers])
        without_empty = {key: value for key, value in passed.items() if value}
        assert (
            read(passed, "kv_consumer")
            == read(without_empty, "kv_both")
            == Params(False, True, room, "[::1]:8998")
        )
        assert passed["room"] == room or room not in drawn


@pytest.mark.parametrize("room", [12345, 12345.0, "12345"])
def test_a_room_alone_may_be_any_exact_form_of_a_number(room):
    assert read({"do_remote_decode": True, "room": room}, "kv_producer").room == 12345


@pytest.mark.parametrize(
    "room",
    [0, -1, 1.5, 2.0**60, 2**64, True, "12a", "١٢", "9" * 5000, [], float("nan"), float("inf")],
)
def test_any_other_room_is_refused(room):
    with pytest.raises(BadInput, match="room is"):
        read({"do_remote_decode": True, "room": room}, "kv_producer")


@pytest.mark.parametrize("given", ["text", [1], 5])
def test_parameters_that_are_no_object_are_refused(given):
    with pytest.raises(BadInput, match="not a JSON object"):
        read(given, "kv_both")
