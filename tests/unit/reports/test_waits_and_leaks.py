"""A figure shows a hang, a leak and a step backwards without its captions."""

from itertools import combinations

import pytest

from kvpoll.reports.drawing import style
from kvpoll.reports.drawing.reading import story
from kvpoll.reports.drawing.spacetime import Panel, compose
from kvpoll.reports.drawing.time_axis import time_axes, waits_of
from kvpoll.reports.drawing.timeline import Timeline
from kvpoll.sim.campaigns.plan import Plan, prepare


def timeline_of(fix, side="before"):
    events = []
    prepared = prepare(Plan(f"sglang-{fix}", f"{side}-sglang-{fix}"))
    prepared.run(0, listen=lambda stream: stream.subscribe_all(events.append))()
    return Timeline(sorted(events, key=lambda event: event.t))


@pytest.mark.parametrize("by_order", [True, False])
def test_a_hang_takes_a_third_of_the_axis(by_order):
    timeline = timeline_of(27028)
    told = story(timeline.events, timeline.focus)
    (axis,) = time_axes([told], by_order)
    begin_s, end_s = waits_of(told)[-1]
    assert end_s - begin_s > 400
    assert axis(end_s) - axis(begin_s) > 1 / 3
    assert axis(end_s) == pytest.approx(1)


def test_only_a_leak_counts_as_never_released():
    leaky = timeline_of(27028)
    assert story(leaky.events, leaky.focus).unreleased == ("P0/pp2", "P0/pp3")
    assert timeline_of(27028, "after").unreleased == []
    assert Timeline([event for event in leaky.events if event.t < 3]).unreleased == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fix", "label"),
    [
        (24772, "Failed → WaitingForInput"),
        (27028, "request never released"),
        (22901, "Bootstrapping for 300 s"),
        (25125, "Bootstrapping for 300 s"),
        (21299, "enters collective: preallocation (1)"),
    ],
)
def test_the_fault_has_a_label_and_no_labels_overlap(fix, label):
    timeline = timeline_of(fix)
    with style.dressed():
        figure = compose(
            [Panel("", "", timeline.events, timeline.focus)], "", by_order=True, captions=False
        )
        boxes = [(text.get_text(), text.get_window_extent()) for text in figure.axes[0].texts]
    assert label in dict(boxes)
    for (one, box), (other, other_box) in combinations(boxes, 2):
        assert not box.overlaps(other_box), (one, other)
