"""Turns what the virtual processes have sent to each other into the events of a trace."""

from __future__ import annotations

import contextlib
import re
from collections import Counter
from operator import attrgetter
from typing import Final

from kvpoll.fuzzing.checks.calls import NOBODY
from kvpoll.fuzzing.playing.cluster import Job
from kvpoll.fuzzing.playing.engine_cluster import EngineCluster
from kvpoll.runtime.control.messages import MalformedMessage, decode
from kvpoll.spec import trace

REPEATS_MAX: Final = 12
"""How many messages with the same ends, name and request are kept.

Without a limit, heartbeats would fill the trace.
"""

_HTTP: Final = re.compile(rb"HTTP/1\.\d \d+|[A-Z]+ /[\w/]*")
_WORD: Final = re.compile(rb"[A-Za-z][A-Za-z_]{3,30}")


def with_messages(cluster: EngineCluster, jobs: list[Job]) -> list[trace.Event]:
    """Return the cluster's events and its messages, in order of time."""
    events = list(cluster.events)
    admitted_t = {event.pair: event.t for event in events if isinstance(event, trace.Admitted)}
    repeats: Counter[object] = Counter()
    for sender, receiver, frames, sent_t, arrived_t in cluster.kernel.messages:
        admitted = [job for job in jobs if admitted_t[job.pair] <= sent_t]
        for name, text in _contents(cluster, frames):
            # Its format is unknown, so it belongs to the latest request whose room it mentions.
            mentioned = (job.incarnation for job in reversed(admitted) if b"%d" % job.room in text)
            request = next(mentioned, NOBODY)
            repeats[sender, receiver, name, request] += 1
            if repeats[sender, receiver, name, request] > REPEATS_MAX:
                continue
            serial = len(events)
            events.append(trace.Sent(sent_t, sender, receiver, name, request, serial))
            if arrived_t is None:
                events.append(trace.Lost(sent_t, receiver, sender, name, request, serial))
            else:
                events.append(trace.Delivered(arrived_t, receiver, sender, name, request, serial))
    return sorted(events, key=attrgetter("t"))


def _contents(cluster: EngineCluster, frames: tuple[bytes, ...]) -> list[tuple[str, bytes]]:
    """Return the name and the text of each message in some frames that belongs in a trace."""
    text = b" ".join(frames)
    if first_line := _HTTP.match(text):
        return [(first_line[0].decode(), text)]
    with contextlib.suppress(MalformedMessage):
        return _kvpoll_contents(frames[0])
    name = cluster.name_message(frames)
    if name is None:
        first_word = _WORD.search(text)
        name = first_word[0].decode() if first_word else "message"
    return [(name, text)] if name else []


def _kvpoll_contents(frame: bytes) -> list[tuple[str, bytes]]:
    """Decode a frame of kvpoll's own adapters. Raises MalformedMessage for any other."""
    messages = decode(frame)[1]
    named = [(type(message).__name__, repr(message).encode()) for message in messages]
    return [(name, text) for name, text in named if name not in ("Ping", "Pong")]
