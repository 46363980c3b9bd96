"""The transports over the real Mooncake and NIXL, in processes that are paused and killed.

Mooncake runs in a network namespace with only lo, because it listens on every interface.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import pytest
from integration.engine_processes.stage import Rank, Stage
from support.waiting import until

from kvpoll.testing import TransportConformance

ENVIRONMENT = {
    "mooncake": {"MC_TCP_STATUS_TIMEOUT_SEC": "3", "MC_TCP_PROGRESS_TIMEOUT_SEC": "3"},
    "nixl": {"UCX_NET_DEVICES": "lo", "UCX_TLS": "tcp"},
}
"""Mooncake's timeouts are shortened from 30 s, so that the tests need not wait for them."""

SEED = 5
LIMIT_S = 50.0
CLOSE_LIMIT_S = TransportConformance.close_limit_s


class Work(NamedTuple):
    """The size of a pool, and the byte offsets of the pages that a write copies."""

    pages: int
    page_bytes: int
    source: list[int]
    target: list[int]

    @classmethod
    def draw(cls, pages: int, moved: int, page_bytes: int) -> Work:
        """Choose ``moved`` random pages on each side."""
        rng = random.Random(SEED)
        source = rng.sample(range(pages), moved)
        target = rng.sample(range(pages), moved)
        return cls(
            pages,
            page_bytes,
            [at * page_bytes for at in source],
            [at * page_bytes for at in target],
        )


SMALL = Work.draw(64, 32, 4096)
LARGE = Work.draw(2048, 2000, 32768)
"""62 MiB: far more than the sockets of a paused process can hold, in two batches."""

ABORTED = {"state": "failed", "reason": "aborted by its user"}

pytestmark = pytest.mark.engines


@pytest.fixture(params=ENVIRONMENT)
def engine(request: pytest.FixtureRequest) -> str:
    name: str = request.param
    return name


@pytest.fixture
def stage(engine: str) -> Iterator[Stage]:
    with Stage(isolated=engine == "mooncake", **ENVIRONMENT[engine]) as stage:
        yield stage


def start_owner(
    stage: Stage, engine: str, work: Work, epoch: int = 0, regions: int = 1
) -> tuple[Rank, str]:
    rank = stage.rank()
    started = rank.ask(
        "start",
        name=engine,
        node="decode0",
        epoch=epoch,
        pages=work.pages,
        page_bytes=work.page_bytes,
        regions=regions,
    )
    assert "descriptor" in started, started
    return rank, started["descriptor"]


def start_writer(stage: Stage, engine: str, work: Work, regions: int = 1, **options: Any) -> Rank:
    rank = stage.rank()
    started = rank.ask(
        "start",
        name=engine,
        node="prefill0",
        epoch=0,
        pages=work.pages,
        page_bytes=work.page_bytes,
        regions=regions,
        seed=SEED,
        **options,
    )
    assert "descriptor" in started, started
    return rank


def start_pair(stage: Stage, engine: str, work: Work, **options: Any) -> tuple[Rank, Rank]:
    owner, descriptor = start_owner(stage, engine, work)
    writer = start_writer(stage, engine, work, **options)
    writer.ask("connect", descriptor=descriptor, node="decode0", epoch=0)
    # One page first, so that the connection exists before the test begins.
    assert await_end(writer, post(writer, work, only=1))["state"] == "done"
    owner.ask("zero")
    return owner, writer


def post(writer: Rank, work: Work, epoch: int = 0, only: int | None = None) -> int:
    posted = writer.ask(
        "post",
        peer=f"decode0#{epoch}",
        source=work.source[:only],
        target=work.target[:only],
        nbytes=work.page_bytes,
    )
    handle: int = posted["handle"]
    return handle


def post_to_paused_owner(owner: Rank, writer: Rank) -> int:
    """Pause the owner, and return the handle of a write that has begun but cannot end."""
    owner.pause()
    handle = post(writer, LARGE)
    assert writer.ask("await_begun", limit_s=LIMIT_S)["begun"]
    return handle


def await_end(
    writer: Rank, handle: int, drained: bool = False, limit_s: float = LIMIT_S
) -> dict[str, Any]:
    return writer.ask("wait", handle=handle, limit_s=limit_s, drained=drained)


def wrong_bytes(owner: Rank, work: Work) -> int:
    """Count the owner's wrong bytes after a write, also in the pages that it must not change."""
    answer = owner.ask(
        "check", seed=SEED, source=work.source, target=work.target, nbytes=work.page_bytes
    )
    wrong: int = answer["wrong"]
    return wrong


# --- when all goes well ---------------------------------------------------------------------------


def test_pages_arrive_byte_by_byte_and_nothing_else_changes(stage: Stage, engine: str) -> None:
    owner, descriptor = start_owner(stage, engine, SMALL, regions=4)
    writer = start_writer(stage, engine, SMALL, regions=2)
    writer.ask("connect", descriptor=descriptor, node="decode0", epoch=0)
    assert await_end(writer, post(writer, SMALL)) == {
        "state": "done",
        "drained": True,
        "reason": None,
    }
    assert wrong_bytes(owner, SMALL) == 0
    assert writer.ask("close")["took_s"] < CLOSE_LIMIT_S
    assert owner.ask("close")["took_s"] < CLOSE_LIMIT_S


def test_ranges_of_different_lengths_arrive(stage: Stage, engine: str) -> None:
    """They include adjacent ranges and odd lengths, and none is a page of the prepared lists."""
    owner, writer = start_pair(stage, engine, SMALL)
    source = [0, 5000, 5100, 9001]
    target = [70000, 100, 200, 131072]
    nbytes = [4096, 100, 50, 12345]
    posted = writer.ask("post", peer="decode0#0", source=source, target=target, nbytes=nbytes)
    assert await_end(writer, posted["handle"])["state"] == "done"
    for start, end, length in zip(source, target, nbytes, strict=True):
        # A check of one range expects zeros elsewhere, so only the other three count as wrong.
        checked = owner.ask("check", seed=SEED, source=[start], target=[end], nbytes=length)
        assert 0 < checked["wrong"] <= sum(nbytes) - length


def test_8192_ranges_are_not_too_many(stage: Stage, engine: str) -> None:
    """Mooncake takes some 2000 ranges at once; with more it failed, kept writing, and hung."""
    work = Work.draw(8192 * 2, 8192, 4096)
    owner, writer = start_pair(stage, engine, work)
    for _ in range(3):
        assert await_end(writer, post(writer, work))["state"] == "done"
    assert wrong_bytes(owner, work) == 0


def test_a_range_outside_the_memory_is_refused_before_a_byte_is_sent(
    stage: Stage, engine: str
) -> None:
    owner, writer = start_pair(stage, engine, SMALL)
    whole = SMALL.pages * SMALL.page_bytes
    for source, target in ((whole - 100, 0), (0, whole - 100), (-4096, 0), (0, 1 << 62)):
        posted = writer.ask(
            "post", peer="decode0#0", source=[0, source], target=[0, target], nbytes=4096
        )
        seen = writer.ask("poll", handle=posted["handle"])
        assert seen["state"] == "failed"
        assert seen["drained"] is True
        assert "range 1" in seen["reason"]
    assert owner.ask("touched")["pages"] == 0
    assert await_end(writer, post(writer, SMALL))["state"] == "done"


# --- an owner that is killed ----------------------------------------------------------------------


def test_a_killed_owner_fails_the_write_and_its_successor_can_be_written_to(
    stage: Stage, engine: str
) -> None:
    owner, writer = start_pair(stage, engine, LARGE)
    handle = post_to_paused_owner(owner, writer)
    owner.kill()
    failed = await_end(writer, handle)
    assert failed["state"] == "failed"
    assert failed["drained"] is False  # Neither library confirms that the write has stopped.
    late = await_end(writer, post(writer, LARGE, only=1))
    assert late["state"] == "failed"

    owner, descriptor = start_owner(stage, engine, LARGE, epoch=1)
    writer.ask("connect", descriptor=descriptor, node="decode0", epoch=1)
    assert await_end(writer, post(writer, LARGE, epoch=1))["state"] == "done"
    assert wrong_bytes(owner, LARGE) == 0

    writer.ask("disconnect", node="decode0", epoch=0)
    over = writer.ask("poll", handle=post(writer, LARGE, epoch=0))
    assert over["state"] == "failed"
    assert over["drained"] is True
    assert "was disconnected" in over["reason"]


def test_an_owner_that_died_before_the_connection_fails_the_write(
    stage: Stage, engine: str
) -> None:
    owner, descriptor = start_owner(stage, engine, SMALL)
    owner.kill()
    writer = start_writer(stage, engine, SMALL)
    writer.ask("connect", descriptor=descriptor, node="decode0", epoch=0)
    assert await_end(writer, post(writer, SMALL))["state"] == "failed"
    assert writer.ask("close")["took_s"] < CLOSE_LIMIT_S


# --- an owner that is paused, and a write that is aborted -----------------------------------------


def assert_no_more_bytes_arrive(owner: Rank, for_s: float) -> None:
    owner.ask("zero")
    time.sleep(for_s)
    assert owner.ask("touched")["pages"] == 0


@pytest.mark.parametrize("engine", ["nixl"])
def test_an_aborted_write_of_nixl_drains_only_after_its_last_byte(
    stage: Stage, engine: str
) -> None:
    """The rule of release: once a write has drained, its pages may go to another request."""
    owner, writer = start_pair(stage, engine, LARGE)
    handle = post_to_paused_owner(owner, writer)
    assert writer.ask("abort", handle=handle) == {**ABORTED, "drained": False}
    assert await_end(writer, handle, drained=True, limit_s=1.0)["drained"] is False

    owner.resume()
    assert await_end(writer, handle, drained=True)["drained"] is True
    assert_no_more_bytes_arrive(owner, for_s=1.0)

    assert await_end(writer, post(writer, LARGE))["state"] == "done"
    assert wrong_bytes(owner, LARGE) == 0


@pytest.mark.parametrize("engine", ["mooncake"])
def test_an_aborted_write_that_mooncake_has_timed_out_never_drains(
    stage: Stage, engine: str
) -> None:
    """Mooncake abandons the batch without knowing what may still arrive, so the pages are kept."""
    owner, writer = start_pair(stage, engine, LARGE)
    handle = post_to_paused_owner(owner, writer)
    assert writer.ask("abort", handle=handle) == {**ABORTED, "drained": False}
    # Mooncake times out after 3 s.
    assert await_end(writer, handle, drained=True, limit_s=4.0)["drained"] is False

    owner.resume()
    assert await_end(writer, handle, drained=True, limit_s=2.0)["drained"] is False


def test_an_abort_ends_a_write_between_its_parts_and_drains(stage: Stage, engine: str) -> None:
    """A queued write drains at once, and a running one when its current batch has arrived."""
    owner, writer = start_pair(stage, engine, LARGE)
    running = post_to_paused_owner(owner, writer)
    queued = [post(writer, LARGE) for _ in range(3)]
    last = queued.pop()
    assert writer.ask("abort", handle=last) == {**ABORTED, "drained": True}
    assert writer.ask("abort", handle=running) == {**ABORTED, "drained": False}

    owner.resume()
    for handle in (running, *queued):
        writer.ask("abort", handle=handle)
        assert await_end(writer, handle, drained=True)["drained"] is True
    assert_no_more_bytes_arrive(owner, for_s=0.5)

    # The owner has to wait for that, because it cannot fence these libraries.
    assert owner.ask("revoke") == {"proven": False}


# --- a writer that is paused ----------------------------------------------------------------------


def pause_writer_midway(owner: Rank, writer: Rank) -> int:
    """Return the handle of a write whose writer is paused after 50 pages or more have arrived.

    The two processes take turns. A turn moves only what their sockets hold, so the write cannot
    finish first.
    """
    handle = post_to_paused_owner(owner, writer)

    def owners_turn() -> bool:
        writer.pause()
        owner.resume()
        return owner.ask("await_touched", pages=50, limit_s=0.05)["pages"] >= 50

    def writers_turn(for_s: float) -> None:
        owner.pause()
        writer.resume()
        time.sleep(for_s)

    until(owners_turn, "the first pages arrive", LIMIT_S, pause=writers_turn)
    time.sleep(0.3)  # The owner empties its sockets.
    assert owner.ask("touched")["pages"] < len(LARGE.target)
    return handle


def test_a_resumed_writer_overwrites_pages_that_were_released_before_it_drained(
    stage: Stage, engine: str, record_property: Callable[[str, object], None]
) -> None:
    """This is why the rule of release exists.

    The owner reuses the pages of a paused writer, as SGLang does after 30 s. The writer then puts
    the rest of its bytes into them, and NIXL even reports success.
    """
    # On a busy machine, the shortened timeouts could end the write while its writer is paused.
    stage.environment.update(dict.fromkeys(ENVIRONMENT["mooncake"], "30"))
    owner, writer = start_pair(stage, engine, LARGE)
    handle = pause_writer_midway(owner, writer)
    owner.ask("zero")

    writer.resume()
    progress = await_end(writer, handle, drained=True)
    overwritten = owner.ask("touched")["pages"]
    record_property("pages_overwritten", overwritten)
    assert overwritten > 0
    if engine == "nixl":
        assert progress["state"] == "done"


def test_a_resumed_writer_leaves_pages_alone_that_were_released_after_it_drained(
    stage: Stage, engine: str
) -> None:
    owner, writer = start_pair(stage, engine, LARGE)
    handle = pause_writer_midway(owner, writer)
    writer.resume()
    writer.ask("abort", handle=handle)
    progress = await_end(writer, handle, drained=True, limit_s=10.0)
    if progress["drained"]:
        assert_no_more_bytes_arrive(owner, for_s=0.5)
    else:
        # Mooncake may have abandoned the batch, and then the pages are never released.
        assert engine == "mooncake"
        assert progress["state"] == "failed"
