"""Ranks of a group: one endpoint each, polls merged as ``docs/embedding.md`` shows it, heads cut
where TP differs.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from support.endpoint_stage import LAYOUT, LIMIT_S, PROTOCOL, REFERENCE, Stage, over
from support.manual_clock import ManualClock
from support.memory_transport import Fabric, MemoryTransport
from support.waiting import until

from kvpoll.runtime import (
    BootstrapServer,
    DecodeEndpoint,
    KVPoll,
    Layout,
    PrefillEndpoint,
    Settings,
    Sizes,
)
from kvpoll.runtime.pools.pool import KVPool
from kvpoll.runtime.transports.interface import Region
from kvpoll.runtime.transports.shm import ShmTransport
from kvpoll.runtime.transports.shm.memory import allocate, as_tensor
from kvpoll.spec.source import BadInput
from kvpoll.statemachine.agreement import Report, decide_transfer, merge_by_request

WHOLE = Layout(
    (0, 1), pages=16, page_tokens=4, heads=4, head_dim=8, dtype="uint8", rows=4, weights="test"
)


@contextmanager
def engines(
    prefill_tp: int, decode_tp: int
) -> Iterator[tuple[str, list[PrefillEndpoint], list[DecodeEndpoint]]]:
    """A prefill and a decode engine of these TP sizes, over shm."""
    with ExitStack() as stack:
        server = stack.enter_context(BootstrapServer(PROTOCOL, REFERENCE, port=0))
        share = {"monitored": True}
        prefills, decodes = [], []
        for tp in range(prefill_tp):
            layout = replace(WHOLE, tp_rank=tp, tp_size=prefill_tp)
            given = Settings(
                layout,
                bootstrap=server.address,
                sizes=Sizes(tp=prefill_tp),
                tp=tp,
                epoch=1,
                **share,
            )
            prefills.append(stack.enter_context(PrefillEndpoint(given)))
        for tp in range(decode_tp):
            layout = replace(WHOLE, tp_rank=tp, tp_size=decode_tp)
            given = Settings(
                layout,
                name="D",
                sizes=Sizes(tp=decode_tp),
                tp=tp,
                epoch=1,
                monitored=True,
                skip_checks=["prompt"],
            )
            decodes.append(stack.enter_context(DecodeEndpoint(given)))
        for endpoint in prefills:
            endpoint.wait_registered(LIMIT_S)
        yield server.address, prefills, decodes


def head(number: int, page: int) -> Any:
    """What every token's vector of one head of one page is."""
    return np.full((WHOLE.page_tokens, WHOLE.head_dim), 16 * number + page, np.uint8)


def serve(
    address: str, prefills: list[PrefillEndpoint], decodes: list[DecodeEndpoint], room: int
) -> bool:
    """One request on all ranks; did every head reach the rank that keeps it?"""
    sources = [endpoint.admit(room) for endpoint in prefills]
    targets = [endpoint.admit(room, address) for endpoint in decodes]
    for target in targets:
        assert target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput, (
            target.failure
        )
        target.publish([2, 3])
    for endpoint, source in zip(prefills, sources, strict=True):
        assert source.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput, (
            source.failure
        )
        layout = endpoint.pool.layout
        for page in (0, 1):
            for plane in layout.planes:
                for own in range(layout.local_heads):
                    view = endpoint.pool.get(*plane, page).reshape(layout.page_shape)
                    view[:, own] = head(layout.first_head + own, page)
        source.send([0, 1], last=True, first_token=room)
    for end in (*targets, *sources):
        assert end.wait(timeout_s=LIMIT_S) == KVPoll.Success, end.failure
    assert all(
        (said := target.aux()) is not None and said.first_token == room for target in targets
    )
    right = all(
        (
            endpoint.pool.get(*plane, page + 2).reshape(endpoint.pool.layout.page_shape)[:, own]
            == head(endpoint.pool.layout.first_head + own, page)
        ).all()
        for endpoint in decodes
        for plane in WHOLE.planes
        for page in (0, 1)
        for own in range(endpoint.pool.layout.local_heads)
    )
    for end in (*targets, *sources):
        end.release()
        assert end.wait_pages_returned(LIMIT_S)
    return right


def test_two_prefill_ranks_fill_the_heads_of_one_decode_rank() -> None:
    with engines(2, 1) as (address, prefills, decodes):
        assert serve(address, prefills, decodes, 1) and serve(address, prefills, decodes, 2)
        assert [endpoint.violations for endpoint in (*prefills, *decodes)] == [[]] * 3


def test_a_rank_that_drains_leaves_its_siblings_the_requests_that_it_has_served() -> None:
    """Its Goodbye ended what the other rank had still to send."""
    with engines(2, 1) as (address, prefills, (decode,)):
        target, sources = decode.admit(1, address), [endpoint.admit(1) for endpoint in prefills]
        assert target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput, (
            target.failure
        )
        target.publish([2])
        for endpoint, source in zip(prefills, sources, strict=True):
            assert (
                source.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput
            ), source.failure
            source.send([0], last=True)
            assert source.wait(timeout_s=LIMIT_S) == KVPoll.Success, source.failure
            over(source)
            assert endpoint.drain(LIMIT_S)
            endpoint.close()
            until(
                lambda gone=endpoint.node: gone not in decode.rank.peers.watched,
                "decode hearing the Goodbye",
            )
        assert target.wait(timeout_s=LIMIT_S) == KVPoll.Success, target.failure
        over(target)
        assert decode.violations == []


def test_one_prefill_rank_fills_four_decode_ranks() -> None:
    with engines(1, 4) as (address, prefills, decodes):
        assert serve(address, prefills, decodes, 1)
        assert [endpoint.violations for endpoint in (*prefills, *decodes)] == [[]] * 5


def step(lives: list[dict[str, Any]]) -> None:
    """One scheduler iteration of every rank, with the collective in the middle (see
    docs/embedding.md).
    """
    everyone = [
        {rid: Report(int(t.poll()), t.failure) for rid, t in live.items()} for live in lives
    ]
    for live in lives:
        for rid, merged in merge_by_request(everyone).items():
            decision = decide_transfer(rid, merged)
            if decision is not None and rid in live:
                transfer = live.pop(rid)
                if decision.outcome == "conclude":
                    transfer.commit()
                else:
                    transfer.abort(decision.cause or "peer rank")
                transfer.release()


def test_ranks_conclude_together_and_give_up_together() -> None:
    """Rank 1 gives up one of two requests: rank 0 hears it by the merge, drops it, and concludes
    the other.
    """
    with engines(2, 2) as (address, prefills, decodes):
        sources = {room: [endpoint.admit(room) for endpoint in prefills] for room in (7, 8)}
        lives: list[dict[str, Any]] = [
            {str(room): end.admit(room, address) for room in (7, 8)} for end in decodes
        ]
        for live in lives:
            for row, transfer in enumerate(live.values()):
                assert (
                    transfer.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
                    == KVPoll.WaitingForInput
                )
                transfer.publish([row])
        ends = [transfer for live in lives for transfer in live.values()]
        lives[1]["7"].abort("no memory on rank 1")
        assert lives[1]["7"].wait(timeout_s=LIMIT_S) == KVPoll.Failed
        for source in sources[8]:
            assert source.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput
            source.send([8], last=True)
        for live in lives:
            assert live["8"].wait(timeout_s=LIMIT_S) == KVPoll.Success
        step(lives)
        assert lives == [{}, {}]
        until(lambda: all(end.is_over for end in ends), "all pages of both ranks being back")
        assert {end.failure for end in ends if end.rid == "7/0"} == {"no memory on rank 1"}
        for source in (*sources[7], *sources[8]):
            source.release()
            assert source.wait_pages_returned(LIMIT_S)
        assert [endpoint.violations for endpoint in (*prefills, *decodes)] == [[]] * 4


@pytest.mark.parametrize("follows_room", [True, False])
def test_requests_find_the_data_parallel_rank_that_runs_them(follows_room: bool) -> None:
    """By the room number, or where prefill balances by load, by what the rank told the bootstrap
    server; also when a router's retry brings a number to another rank, which has not counted the
    first try.
    """
    with ExitStack() as stack:
        server = stack.enter_context(BootstrapServer(PROTOCOL, REFERENCE, port=0))
        given = Settings(
            WHOLE, bootstrap=server.address, sizes=Sizes(dp=2), epoch=1, follows_room=follows_room
        )
        prefills = [stack.enter_context(PrefillEndpoint(replace(given, dp=dp))) for dp in (0, 1)]
        decode = stack.enter_context(DecodeEndpoint(Settings(WHOLE, skip_checks=["prompt"])))
        for endpoint in prefills:
            endpoint.wait_registered(LIMIT_S)
        for number, room in enumerate((4, 5, 5)):
            rank = prefills[room % 2 if follows_room else number % 2]
            target = decode.admit(room, server.address)
            source = rank.admit(room)
            assert (
                target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput
            ), target.failure
            target.publish([room])
            assert (
                source.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput
            ), source.failure
            source.send([1], last=True)
            assert (
                target.wait(timeout_s=LIMIT_S) == source.wait(timeout_s=LIMIT_S) == KVPoll.Success
            )
            over(source, target)
        if follows_room:
            wrong = prefills[0].admit(7)
            assert wrong.wait(timeout_s=LIMIT_S) == KVPoll.Failed and "dp" in (
                wrong.failure or ""
            ), wrong.failure


@pytest.mark.parametrize(
    ("order", "teller", "heard"), [((0, 1), 1, 42), ((1, 0), 1, 42), ((0, 1), 0, None)]
)
def test_stages_of_a_pipeline_send_their_own_layers(
    order: tuple[int, int], teller: int, heard: int | None
) -> None:
    """Prefill PP 2, decode PP 1: each stage fills the planes of its layers; Success needs both. The
    first token is the last stage's to tell, whichever sends last: the other once wrote a 0 over it.
    Where it tells none, decode read 0 too.
    """
    with ExitStack() as stack:
        server = stack.enter_context(BootstrapServer(PROTOCOL, REFERENCE, port=0))
        prefills = [
            stack.enter_context(
                PrefillEndpoint(
                    Settings(
                        replace(WHOLE, layers=(pp,)),
                        bootstrap=server.address,
                        sizes=Sizes(pp=2),
                        pp=pp,
                        epoch=1,
                    )
                )
            )
            for pp in (0, 1)
        ]
        decode = stack.enter_context(
            DecodeEndpoint(Settings(WHOLE, monitored=True, skip_checks=["prompt"]))
        )
        for endpoint in prefills:
            endpoint.wait_registered(LIMIT_S)
        sources = [endpoint.admit(1) for endpoint in prefills]
        target = decode.admit(1, server.address)
        assert target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput, (
            target.failure
        )
        target.publish([5])
        for layer in order:
            assert (
                sources[layer].wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
                == KVPoll.WaitingForInput
            )
            for part in ("k", "v"):
                prefills[layer].pool.get(layer, part, 0)[:] = 10 + layer
            assert target.poll() == KVPoll.WaitingForInput
            sources[layer].send([0], last=True, first_token=42 if layer == teller else None)
            assert sources[layer].wait(timeout_s=LIMIT_S) == KVPoll.Success
        assert target.wait(timeout_s=LIMIT_S) == KVPoll.Success
        said = target.aux()
        assert said is not None and (said.first_token, said.writer) == (heard, 1)
        assert [int(decode.pool.get(layer, "v", 5).max()) for layer in (0, 1)] == [10, 11]
        for end in (target, *sources):
            end.release()
            assert end.wait_pages_returned(LIMIT_S)
        assert decode.violations == []


def test_the_death_of_one_prefill_rank_proves_nothing_of_its_siblings() -> None:
    """Both ranks are writing when one process ends: the request fails, the pages wait for the other
    (S1).
    """
    fabric = Fabric(choose=lambda count: count - 1)  # the youngest write moves: that of rank 1
    memory: dict[str, Any] = {
        "transport": MemoryTransport,
        "options": {"fabric": fabric},
        "epoch": 1,
        "monitored": True,
    }
    with ManualClock() as clock, ExitStack() as stack:
        server = stack.enter_context(BootstrapServer(PROTOCOL, REFERENCE, port=0))
        sources = []
        for tp in (0, 1):
            layout = replace(WHOLE, tp_rank=tp, tp_size=2)
            given = Settings(layout, bootstrap=server.address, sizes=Sizes(tp=2), tp=tp, **memory)
            endpoint = stack.enter_context(PrefillEndpoint(given))
            sources.append(endpoint.admit(1))
        clock.settle()
        quick = {"drain_timeout_s": 0.2}
        decode = stack.enter_context(
            DecodeEndpoint(
                Settings(WHOLE, name="D", numbers=quick, skip_checks=["prompt"], **memory)
            )
        )
        target = decode.admit(1, server.address)
        assert target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput, (
            target.failure
        )
        target.publish([2])
        for number, source in enumerate(sources, 1):
            assert source.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput
            source.send([0], last=True)
            until(lambda number=number: fabric.under_way == number, "its write")
        sources[0].endpoint.do(lambda: (fabric.step(), fabric.kill(sources[0].endpoint.node)))
        clock.advance_until(lambda: target.poll() == KVPoll.Failed)
        assert target.failure == "prefill_lost"
        target.release()
        clock.advance(1.0)
        assert not target.has_returned_pages and decode.health()["quarantined_pages"] == 1
        until(lambda: sources[1].poll() == KVPoll.Failed, "the sibling hearing of it")
        sources[1].endpoint.do(fabric.run)
        assert target.wait_pages_returned(LIMIT_S), "the sibling has acknowledged"
        assert decode.violations == []


def test_memory_of_an_engine_in_two_groups_is_sent_in_chunks() -> None:
    """Prefill has a tensor a layer, decode whole blocks outermost in memory of its own making;
    states have other pages.
    """
    torch = pytest.importorskip("torch")
    caches = Layout(
        (0, 1),
        pages=8,
        page_tokens=4,
        heads=4,
        head_dim=8,
        dtype="uint8",
        kind="kv",
        order="HND",
        rows=4,
        weights="test",
    )
    states = Layout((2,), pages=3, page_tokens=1, heads=4, head_dim=16, dtype="uint8")
    layout = replace(caches, more=(states,))
    apart = {
        plane: torch.zeros((group.pages, *group.page_shape), dtype=torch.uint8)
        for group in (caches, states)
        for plane in group.planes
    }
    region = allocate(caches.pages * caches.page_bytes * 2)
    blocks = as_tensor(region).view(caches.pages, 2, *caches.page_shape)
    rest = allocate(states.kv_bytes)
    halves = as_tensor(rest).view(2, states.pages, *states.page_shape)
    together = dict(
        zip((*caches.planes, *states.planes), (blocks[:, 0], blocks[:, 1], *halves), strict=True)
    )
    pools = KVPool.adopt(layout, apart), KVPool.adopt(layout, together, within=[region, rest])
    shared = {"monitored": True, "skip_checks": ["prompt"]}
    with ExitStack() as stack:
        server = stack.enter_context(BootstrapServer(PROTOCOL, REFERENCE, port=0))
        prefill, decode = (
            stack.enter_context(kind(Settings(pool.layout, pool=pool, bootstrap=address, **shared)))
            for kind, pool, address in (
                (PrefillEndpoint, pools[0], server.address),
                (DecodeEndpoint, pools[1], ""),
            )
        )
        prefill.wait_registered(LIMIT_S)
        target, source = decode.admit(1, server.address), prefill.admit(1)
        assert target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput, (
            target.failure
        )
        target.publish([7, 2, caches.pages + 1])
        assert source.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput, (
            source.failure
        )
        for tensor in apart.values():
            tensor.copy_(torch.arange(1, 1 + len(tensor)).view(-1, 1, 1, 1).expand_as(tensor))
        assert source.wanted == 3 and source.send([4]) and source.send([5])
        source.send([caches.pages], last=True)
        assert target.wait(timeout_s=LIMIT_S) == source.wait(timeout_s=LIMIT_S) == KVPoll.Success, (
            target.failure
        )
        for plane in caches.planes:
            assert [int(page.max()) for page in together[plane]] == [0, 0, 6, 0, 0, 0, 0, 5]
        assert [int(page.max()) for page in together[states.planes[0]]] == [0, 1, 0]
        for end in (source, target):
            end.release()
            assert end.wait_pages_returned(LIMIT_S)
        assert prefill.violations == decode.violations == []


@pytest.mark.parametrize(
    ("transport", "kind"), [(ShmTransport, "cuda"), (ShmTransport, "host"), ("shm", "host")]
)
def test_memory_that_no_transport_reaches_is_copied_through_the_host(
    transport: Any, kind: Any, caplog: pytest.LogCaptureFixture
) -> None:
    """Tensors that say they lie on a GPU, or that no other process can map: over shm decode refused
    those of an engine on a CPU, and prefill began. Every page arrives in the tensors themselves,
    and no other is touched.
    """
    torch = pytest.importorskip("torch")
    layout = Layout(
        (0, 1),
        pages=8,
        page_tokens=4,
        heads=4,
        head_dim=8,
        dtype="uint8",
        rows=4,
        row_bytes=96,
        weights="test",
    )
    both = [torch.zeros((4, layout.pages, *layout.page_shape), dtype=torch.uint8) for _ in range(2)]
    pools = [
        KVPool.adopt(
            layout,
            dict(zip(layout.planes, each, strict=True)),
            [Region(each.data_ptr(), each.nbytes, kind, each)],
        )
        for each in both
    ]
    with ExitStack() as stack:
        server = stack.enter_context(BootstrapServer(PROTOCOL, REFERENCE, port=0))
        prefill, decode = (
            stack.enter_context(
                end(
                    Settings(
                        pool.layout,
                        pool=pool,
                        bootstrap=address,
                        transport=transport,
                        skip_checks=["prompt"],
                    )
                )
            )
            for end, pool, address in (
                (PrefillEndpoint, pools[0], server.address),
                (DecodeEndpoint, pools[1], ""),
            )
        )
        assert (f"does not reach this {kind} memory" in caplog.text) == (transport != "shm"), (
            "only a user's class"
        )
        assert decode.transport.name == ("tcp" if transport == "shm" else "shm")
        prefill.wait_registered(LIMIT_S)
        target, source = decode.admit(1, server.address), prefill.admit(1)
        assert target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput, (
            target.failure
        )
        target.publish([7, 2])
        assert source.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput, (
            source.failure
        )
        both[0][:] = torch.arange(1, 9, dtype=torch.uint8).view(1, -1, 1, 1, 1)
        source.send([4])
        source.send([5], last=True, payload=b"first token")
        assert target.wait(timeout_s=LIMIT_S) == KVPoll.Success, target.failure
        assert both[1].flatten(2).amax(2).tolist() == [[0, 0, 6, 0, 0, 0, 0, 5]] * 4
        said = target.aux()
        assert said is not None and said.payload == b"first token"


def test_who_runs_the_processes_says_that_an_engine_has_ended() -> None:
    """No transport sees the end of a pod on another host, and its successor's word is none: pages
    were kept for good.
    """
    with engines(2, 1) as (address, prefills, (decode,)), engines(1, 1) as (other, others, _):
        target, sources, is_over = (
            decode.admit(7, address),
            [each.admit(7) for each in prefills],
            threading.Event(),
        )
        assert target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput, (
            target.failure
        )
        target.publish([2, 3])
        for each, source in zip(prefills, sources, strict=True):
            assert (
                source.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput
            ), source.failure
            each.do(is_over.wait, LIMIT_S)  # it does nothing any more
        target.abort("the router gives up")
        assert not target.wait_pages_returned(0.3)
        decode.declare_dead(address, prefills[0].epoch)
        assert target.wait_pages_returned(LIMIT_S) and not is_over.is_set()
        assert serve(other, others, [decode], 8) and not decode.violations
        is_over.set()


def test_blocks_that_lie_outermost_go_through_a_copy_too() -> None:
    """Decode did not start with them over shm: the copy was to have a whole block for
    each plane.
    """
    torch = pytest.importorskip("torch")
    blocks = torch.zeros(LAYOUT.pages, len(LAYOUT.planes), *LAYOUT.page_shape, dtype=torch.bfloat16)
    pool = KVPool.adopt(
        LAYOUT, {plane: blocks[:, place] for place, plane in enumerate(LAYOUT.planes)}
    )
    with Stage(transport="shm", decode={"layout": pool.layout, "pool": pool}) as stage:
        stage.served((5, 63))
        for place, plane in enumerate(LAYOUT.planes):
            assert np.array_equal(
                blocks[63, place].view(torch.uint8).flatten(), stage.prefill.pool.get(*plane, 63)
            )


def test_memory_whose_bytes_would_land_elsewhere_is_refused() -> None:
    """Success came, with page 10 in the engine's block 8 where pages were padded, or with a plane
    left empty.
    """
    torch = pytest.importorskip("torch")
    padded = {
        plane: torch.zeros(LAYOUT.pages, 160, dtype=torch.bfloat16) for plane in LAYOUT.planes
    }
    with pytest.raises(BadInput, match="give a view of just these"):
        KVPool.adopt(LAYOUT, padded)
    assert (
        KVPool.adopt(LAYOUT, {plane: each[:, :128] for plane, each in padded.items()}).layout.stride
        == 320
    )
    with pytest.raises(BadInput, match="two groups have the same layer"):
        replace(LAYOUT, more=(LAYOUT,))
    with pytest.raises(BadInput, match="an aux row has 64 bytes or more"):
        DecodeEndpoint(Settings(replace(LAYOUT, row_bytes=8)))
