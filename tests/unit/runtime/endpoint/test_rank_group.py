"""``RankGroup`` gives every rank the same events, on both sides."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import suppress

import pytest
from support.endpoint_stage import LIMIT_S
from support.waiting import until
from unit.runtime.endpoint.test_endpoint_groups import engines

from kvpoll.runtime import KVPoll, RankGroup, TransferError


class Engine:
    """The ranks of one side. Their collective runs each rank's step twice: to take its message, and
    to answer it.
    """

    def __init__(self, endpoints, *where: str) -> None:
        self.endpoints, self.where = endpoints, where
        self.groups = [RankGroup(each, self.all_gather) for each in endpoints]
        self.kinds: dict[str, list[str]] = {}
        self.last: dict[str, list] = {}
        self.during_collective = lambda: None

    def all_gather(self, mine):
        if len(self.messages) == len(self.groups):
            return self.messages
        self.messages.append(json.loads(json.dumps(mine)))
        raise InterruptedError

    def add(self, room: int, ranks=slice(None)):
        pairs = list(zip(self.groups, self.endpoints, strict=True))[ranks]
        return [
            group.add(str(room), endpoint.admit(room, *self.where, attempt=0))
            for group, endpoint in pairs
        ]

    def step(self) -> None:
        self.messages = []
        for group in self.groups:
            with suppress(InterruptedError):
                group.step()
        self.during_collective()
        for events in zip(*(group.step() for group in self.groups), strict=True):
            assert len({(each.rid, each.kind, each.cause) for each in events}) == 1
            self.kinds.setdefault(events[0].rid, []).append(events[0].kind)
            self.last[events[0].rid] = events

    def reach(self, room: int, kind: str):
        until(
            lambda: self.step() or self.kinds.get(str(room), [])[-1:] == [kind],
            f"{kind}, after {self.kinds}",
        )
        return self.last[str(room)]


@pytest.fixture(scope="module", params=[(2, 2), (2, 1), (1, 2)], ids=str)
def sides(request) -> Iterator[tuple[Engine, Engine]]:
    with engines(*request.param) as (address, prefills, decodes):
        yield Engine(prefills), Engine(decodes, address)
        assert [each.violations for each in (*prefills, *decodes)] == [[]] * sum(request.param)


def arrived(prefill: Engine, decode: Engine, room: int, pages=(1, 2)):
    """Each decode rank is at Success, and their group has not seen that yet."""
    prefill.add(room), decode.add(room)
    targets = [event.transfer for event in decode.reach(room, "ready")]
    for target in targets:
        target.publish(pages)
    for event in prefill.reach(room, "ready"):
        event.transfer.send(pages, last=True, first_token=room)
    prefill.reach(room, "free")
    assert prefill.kinds[str(room)] == ["ready", "succeeded", "free"]
    assert {target.wait(timeout_s=LIMIT_S) for target in targets} == {KVPoll.Success}
    return targets


@pytest.mark.parametrize(("room", "pages"), [(1, (1, 2)), (2, ())])
def test_decodes_pages_are_free_when_every_rank_has_released(sides, room, pages) -> None:
    prefill, decode = sides
    targets = arrived(prefill, decode, room, pages)
    assert {event.aux.first_token for event in decode.reach(room, "succeeded")} == {room}
    for target in targets:
        decode.step()
        assert len(decode.groups[0]) == 1
        target.release()
        assert target.wait_pages_returned(LIMIT_S)
    decode.reach(room, "free")
    assert decode.kinds[str(room)] == ["ready", "succeeded", "free"] and len(decode.groups[0]) == 0


@pytest.mark.parametrize(
    ("room", "call", "cause"), [(3, "abort", "aborted"), (4, "release", "released")]
)
def test_one_rank_gives_up_after_the_kv_has_arrived(sides, room, call, cause) -> None:
    prefill, decode = sides
    getattr(arrived(prefill, decode, room)[-1], call)()
    assert decode.reach(room, "failed")[0].cause == cause
    assert all(event.transfer.is_released for event in decode.reach(room, "free"))


def test_an_abort_during_the_collective_does_not_split_the_ranks(sides, monkeypatch) -> None:
    prefill, decode = sides
    targets = arrived(prefill, decode, 5)
    monkeypatch.setattr(
        decode,
        "during_collective",
        lambda: (targets[-1].abort(), targets[-1].wait_pages_returned(LIMIT_S)),
    )
    assert {event.aux.first_token for event in decode.reach(5, "succeeded")} == {5}
    for target in targets:
        target.release()
    decode.reach(5, "free")


def test_a_failure_on_one_prefill_rank_ends_the_request_everywhere(sides) -> None:
    prefill, decode = sides
    prefill.add(6), decode.add(6)
    for event in decode.reach(6, "ready"):
        event.transfer.publish([3])
    prefill.reach(6, "ready")[-1].transfer.abort("out of memory")
    for side in sides:
        assert side.reach(6, "failed")[0].cause == "out of memory"
    for side in sides:
        assert all(event.transfer.has_returned_pages for event in side.reach(6, "free"))


def test_a_request_waits_for_the_last_rank_and_a_refused_one_fails(sides) -> None:
    _, decode = sides
    early = decode.add(0, slice(-1))
    decode.step()
    assert "0" not in decode.kinds
    [late] = decode.add(0, slice(len(early), None))
    with pytest.raises(TransferError, match="not free yet"):
        decode.groups[-1].add("0", late)
    assert decode.reach(0, "failed")[0].cause.startswith("bad_room")
    decode.reach(0, "free")
