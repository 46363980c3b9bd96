"""Page pools run out, hand the newest free page out first, and remember what was written to each
page.
"""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st
from support.sim_stage import A, B, Stage

from kvpoll.sim.schedulers.memory import KVMemory
from kvpoll.spec.trace import PageTag, Released, Reserved, Violated
from kvpoll.spec.vocabulary import Incarnation


def pool(size: int) -> tuple[Stage, KVMemory]:
    stage = Stage()
    return stage, KVMemory(stage.world, "D0", size)


def test_a_pool_runs_out_and_then_hands_out_nothing() -> None:
    stage, pages = pool(5)
    assert pages.reserve(A, 3) == (2, 3, 4)
    assert pages.reserve(B, 3) is None
    assert (pages.free, pages.held) == ([0, 1], {A.pair: (2, 3, 4)})
    assert pages.reserve(B, 2) == (0, 1)
    assert pages.free == []
    assert [(event.incarnation, event.pages) for event in stage.of(Reserved)] == [
        (A, (2, 3, 4)),
        (B, (0, 1)),
    ]


def test_what_is_freed_last_is_handed_out_first() -> None:
    """LIFO, so that a page is soon someone else's: reuse bugs show within a request, not within an
    hour.
    """
    stage, pages = pool(6)
    pages.reserve(A, 2)
    pages.reserve(B, 2)
    pages.release(A)
    assert pages.reserve(Incarnation(9, 0, 0), 2) == (4, 5)
    pages.release(B)
    assert pages.reserve(Incarnation(9, 1, 0), 3) == (1, 2, 3)
    assert [(event.pages, event.free) for event in stage.of(Released)] == [((4, 5), 4), ((2, 3), 4)]


def test_a_second_release_is_seen() -> None:
    """It was silent, so nobody could see that a holder had released twice (S8)."""
    stage, pages = pool(8)
    pages.reserve(A, 2)
    pages.reserve(B, 3)
    pages.release(A)
    assert stage.of(Violated) == []
    pages.release(A)
    assert [(event.pages, event.free) for event in stage.of(Released)] == [((6, 7), 5), ((), 5)]
    assert [(event.invariant, event.pair) for event in stage.of(Violated)] == [("S8", A.pair)]


def test_pages_belong_to_an_attempt_whatever_the_epoch() -> None:
    """A pool lives as long as its process; what it holds is asked for by (room, attempt)."""
    _, pages = pool(4)
    pages.reserve(A, 1)
    pages.release(A._replace(attempt=1))
    assert A.pair in pages.held
    pages.release(A._replace(epoch=3))
    assert pages.held == {}


def test_a_fault_makes_the_next_reservations_fail_and_says_so() -> None:
    _, pages = pool(4)
    told: list[str] = []
    pages.fail_next = [lambda: told.append("failed")] * 2
    assert [pages.reserve(A, 1), pages.reserve(A, 1)] == [None, None]
    assert pages.reserve(A, 1) == (3,)
    assert told == ["failed", "failed"]


def test_contents_outlive_their_owner() -> None:
    """That is how a stale page is seen as data: what the last owner's writers placed is still
    there.
    """
    _, pages = pool(2)
    (page,) = pages.reserve(A, 1) or ()
    pages.place("P0", A.pair, 0, 0, (page,))
    pages.release(A)
    assert pages.reserve(B, 1) == (page,)
    assert pages.read((page,), ("P0", "P1")) == {
        "P0": (PageTag(A.pair, "P0", 0, 0),),
        "P1": (None,),
    }


WRITES = st.lists(
    st.tuples(st.integers(0, 3), st.lists(st.integers(0, 9), min_size=1, unique=True)), max_size=8
)


@given(WRITES, st.permutations(range(10)))
def test_what_pages_hold_is_what_was_written_last_however_writes_overlap(
    writes: list[tuple[int, list[int]]], wanted: list[int]
) -> None:
    _, pages = pool(10)
    last: dict[int, tuple[int, int]] = {}
    for chunk, (first, places) in enumerate(writes):
        pages.place("P0", A.pair, chunk, first, tuple(places))
        last |= {page: (chunk, first + number) for number, page in enumerate(places)}
    told: list[tuple[int, int] | None] = []
    for tag in pages.read(tuple(wanted), ("P0",))["P0"]:
        told += (
            [None]
            if tag is None
            else [(tag.chunk, tag.part + number) for number in range(tag.length)]
        )
    assert told == [last.get(page) for page in wanted]
