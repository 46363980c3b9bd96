"""Turns what the virtual processes have sent to each other into the events of a trace."""

from __future__ import annotations

import contextlib
import re
from collections import Counter
from collections.abc import Iterator
from operator import attrgetter
from typing import Any, Final

from kvpoll.fuzzing.checks.memory import NOBODY
from kvpoll.fuzzing.playing.cluster import Job
from kvpoll.fuzzing.playing.engine_cluster import EngineCluster
from kvpoll.runtime.control.messages import MalformedMessage, decode
from kvpoll.spec import trace

REPEATS_MAX: Final = 12
"""Only so many messages with the same ends, name and request are kept, so that heartbeats do not
fill the trace.
"""

_HTTP: Final = re.compile(rb"HTTP/1\.\d \d+|[A-Z]+ /[\w/]*")
_WORD: Final = re.compile(rb"[A-Za-z][A-Za-z_]{3,30}")


def with_messages(cluster: EngineCluster, jobs: list[Job]) -> list[Any]:
    """The cluster's events and messages in order of time. A message belongs to the request whose
    room it mentions.
    """
    events, counts = list(cluster.events), Counter[Any]()
    admitted_t = {each.pair: each.t for each in events if isinstance(each, trace.Admitted)}
    for sender, receiver, frames, sent_t, arrived_t in cluster.kernel.messages:
        for name, text in _contents(cluster, frames):
            named = [
                job for job in jobs if admitted_t[job.pair] <= sent_t and b"%d" % job.room in text
            ]
            about = name, named[-1].incarnation if named else NOBODY
            counts[sender, receiver, about] += 1
            if name and counts[sender, receiver, about] <= REPEATS_MAX:
                arrival, serial = trace.Lost if arrived_t is None else trace.Delivered, len(events)
                events.append(trace.Sent(sent_t, sender, receiver, *about, serial))
                events.append(arrival(arrived_t or sent_t, receiver, sender, *about, serial))
    return sorted(events, key=attrgetter("t"))


def _contents(cluster: EngineCluster, frames: tuple[bytes, ...]) -> Iterator[tuple[str, bytes]]:
    """The name and the text of each message in some frames."""
    text = b" ".join(frames)
    if head := _HTTP.match(text):
        yield head[0].decode(), text
        return
    with contextlib.suppress(MalformedMessage):
        named = [(type(each).__name__, repr(each).encode()) for each in decode(frames[0])[1]]
        yield from (each for each in named if each[0] not in ("Ping", "Pong"))
        return
    name, word = cluster.name_message(frames), _WORD.search(text)
    yield name if name is not None else word[0].decode() if word else "message", text
