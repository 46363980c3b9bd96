"""No Python loop runs over the pages of a request."""

import sys
import threading
from collections import Counter
from contextlib import contextmanager
from dataclasses import replace

import pytest
from support.endpoint_stage import LIMIT_S, Stage, over
from support.nixl_double import OPTIONS, Library

from kvpoll.runtime import KVPoll, Layout
from kvpoll.runtime.pools.page_list import TUPLE_PAGES_MAX, page_list, shifted
from kvpoll.runtime.pools.plan import FEW_PAGES

ONE_GROUP = Layout(range(4), pages=4096, page_tokens=1, heads=1, head_dim=8, rows=8, weights="test")
TWO_GROUPS = replace(ONE_GROUP, more=(replace(ONE_GROUP, layers=(4, 5), name="window", rows=0),))
SHORT = 16
LONG = (TUPLE_PAGES_MAX, FEW_PAGES, 2048)
"""The longest request of each way to hold and check pages."""


@contextmanager
def counted_lines():
    """Count how often each line of kvpoll runs, in this thread and in those that
    start meanwhile.
    """
    counts = Counter()

    def trace(frame, event, argument):
        module = frame.f_globals.get("__name__", "")
        if not module.startswith("kvpoll."):
            return None
        counts[module, frame.f_lineno] += event == "line"
        return trace

    former_here = sys.gettrace()
    former_elsewhere = threading.gettrace()
    threading.settrace(trace)
    sys.settrace(trace)
    try:
        yield counts
    finally:
        sys.settrace(former_here)
        threading.settrace(former_elsewhere)


def lines_of_request(stage, counts, length):
    """Return each line's least count in several requests, which leaves out heartbeats and most
    polls.
    """
    first, _ = stage.prefill.pool.layout.groups[-1]
    least = None
    for _ in range(4):
        counts.clear()
        pages = shifted(page_list(list(range(0, 2 * length, 2))), first)
        sender, receiver = stage.ready(pages)
        sender.send(pages, last=True)
        assert receiver.wait(timeout_s=LIMIT_S) is KVPoll.Success, receiver.failure
        over(sender, receiver)
        least = counts.copy() if least is None else least & counts.copy()
    return least


@pytest.mark.parametrize("layout", [ONE_GROUP, TWO_GROUPS], ids=["one group", "two groups"])
@pytest.mark.parametrize("transport", ["shm", "tcp", "nixl"])
def test_no_line_runs_once_for_each_page(monkeypatch, transport, layout):
    Library(monkeypatch)
    options = OPTIONS if transport == "nixl" else {}
    with (
        counted_lines() as counts,
        Stage(transport=transport, options=options, layout=layout) as stage,
    ):
        short = lines_of_request(stage, counts, SHORT)
        assert "kvpoll.runtime.pools.plan" in {module for module, _ in short}
        for length in LONG:
            growth = lines_of_request(stage, counts, length) - short
            assert {line: count for line, count in growth.items() if count > length // 2} == {}
