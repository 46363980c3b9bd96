"""Each invariant as short stories: traces that break it, and near misses that do not."""

from __future__ import annotations

import io

import pytest
from unit.spec.invariants import (
    stories_leaks,
    stories_liveness,
    stories_memory,
    stories_ranks,
    stories_rooms,
)
from unit.spec.invariants.invariant_traces import BOUNDS, Story, found

from kvpoll.spec import trace
from kvpoll.spec.invariants import INVARIANTS, judge

MODULES = (stories_memory, stories_rooms, stories_ranks, stories_liveness, stories_leaks)
STORIES = {ident: stories for module in MODULES for ident, stories in module.STORIES.items()}
ALL = [
    pytest.param(ident, story, id=f"{ident}-{story.name}")
    for ident, stories in STORIES.items()
    for story in stories
]


@pytest.mark.parametrize(("ident", "story"), ALL)
def test_an_invariant_finds_exactly_the_violations_of_its_story(ident: str, story: Story) -> None:
    """They are compared by id, time, node and pair."""
    watch = judge(story.events, BOUNDS, only=[ident])
    assert found(watch) == [each for each in story.found if each[0] == ident]


@pytest.mark.parametrize(("ident", "story"), ALL)
def test_a_story_has_the_same_violations_when_it_is_read_from_a_file(
    ident: str, story: Story
) -> None:
    lines = "\n".join(['{"kvpoll_trace": 1}', *map(trace.encode, story.events)])
    _, events = trace.read_trace(io.StringIO(lines), "story")
    assert found(judge(events, BOUNDS)) == found(judge(story.events, BOUNDS))


@pytest.mark.parametrize("ident", INVARIANTS)
def test_every_invariant_has_a_story_that_breaks_it_and_one_that_does_not(ident: str) -> None:
    is_broken = [any(each[0] == ident for each in story.found) for story in STORIES[ident]]
    assert True in is_broken
    assert False in is_broken


def test_texts_name_what_was_seen() -> None:
    """The text alone must show an engineer where to look."""
    assert text_of("S5", 0) == (
        "page 1, component P0/tp1: expected room 7 (attempt 0), found page 1 of room 8 (attempt 0) from P0/tp1"
    )
    assert text_of("S1", 0) == (
        "kv page 11 was freed while write 1 of P0 for room 7 (attempt 0) was not settled"
    )
    assert text_of("S6", 0) == "P1 took the pages, the request runs on P0, and D0 has not ended"
    assert text_of("S6", 3) == (
        "P0 in epoch 1 took pages meant for its epoch 0, the request runs on P0, and D0 has not ended"
    )
    assert text_of("L2", 0) == "still live 2 s after it could know that P0 failed"
    assert text_of("O1", 1) == "on an idle node: num_prealloc says 0, counted 1"


def text_of(ident: str, story: int) -> str:
    return judge(STORIES[ident][story].events, BOUNDS).first[ident].text
