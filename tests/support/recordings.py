"""Writes recordings as the watcher does, at chosen times, and edits copies of them."""

import json

import numpy as np

from kvpoll.engines.watch.checks import Recordings
from kvpoll.engines.watch.checks.files import Source, read_header
from kvpoll.engines.watch.recorder.events import Sample
from kvpoll.engines.watch.recorder.files import Files
from kvpoll.engines.watch.recorder.sglang_events import SglangEvents
from kvpoll.engines.watch.recorder.vllm_events import VllmEvents
from kvpoll.engines.watch.recording import Header
from kvpoll.spec.vocabulary import POLL_NUMBERS

STARTED = 1_800_000_000.0
THREAD = 1
ABORT = "Aborted by AbortReq."
DEAD_SESSION = "Decode instance could be dead, remote mooncake session 10.0.0.2:15408 is not alive"


def checked(*folders, since=None):
    return Recordings(list(map(str, folders)), since=since).finish()


def events_in(folder):
    """Return the events of the only process in a folder."""
    paths = sorted(folder.glob("*.jsonl*"))
    source = Source(read_header(paths[0]))
    for path in paths:
        source.add(path, read_header(path))
    return list(source.events())


class Recorded:
    """One rank. A story gives true times, and the rank records them on its own clock.

    began_t: the true time at which its clock is 0. speed: of that clock.
    state: what its scheduler does, or None if that is not recorded.
    """

    def __init__(self, folder, role, events, began_t=0.0, speed=1.0, **header):
        fields = {
            "node": events.node,
            "role": role,
            "engine": "Engine 1.0",
            "connector": "Stock",
            "server": events.node,
            "instance": f"{abs(hash((events.node, began_t))) % 16**8:08x}",
            "started": STARTED + began_t,
        }
        self.files = Files(folder, Header(**fields | header))
        self.events = events
        self.state = None
        self._began_t = began_t
        self._speed = speed
        self._beat_t = began_t

    def at(self, t):
        """Return the rank's events at this time, after the batches that it has written until then."""
        while self._beat_t + 0.5 <= t:
            self._beat_t += 0.5
            self.events.advance((self._beat_t - self._began_t) * self._speed)
            if self.state:
                steps = 0 if self.state == "long_step" else int(2 * self._beat_t)
                is_running = self.state in ("computing", "long_step")
                self.events.sampled(Sample(steps, is_running, self.state == "paused"))
            self.events.alive()
            self.files.write(self.events.take())
        self.events.advance((t - self._began_t) * self._speed)
        return self.events

    def resume(self, t):
        """It was suspended, and has written nothing until this time."""
        self._beat_t = t - 0.5
        self.at(t)


class SglangStory:
    """A prefill and a decode rank of SGLang. A request's name is its id, and its room is its key."""

    def __init__(self, folder, **prefill):
        self.folder = folder
        self.prefill = Recorded(folder, "prefill", SglangEvents("p:1", "sender"), **prefill)
        self.decode = Recorded(folder, "decode", SglangEvents("d:1", "receiver"), began_t=-7.0)

    def open(self, t, name, room, pages):
        """Both sides open a request, and decode's pages take 1 ms to reach prefill."""
        self.prefill.at(t).opened(room, POLL_NUMBERS["Bootstrapping"], room, name, "")
        self.decode.at(t).opened(room, POLL_NUMBERS["WaitingForInput"], room, name, "p:0")
        self.decode.at(t).published(room, np.array(pages), room, [("p", 1)])
        self.prefill.at(t + 0.001).addressed(room, [("d", 1, room)])

    def post(self, t, room):
        self.prefill.at(t).dequeued(THREAD + room, room, [("d", 1, room)])
        self.prefill.events.posted(THREAD + room)

    def settle(self, t, room, is_complete=True):
        self.prefill.at(t).settled(THREAD + room, is_complete)

    def end(self, t, room, poll, cause=None):
        for rank in (self.prefill, self.decode):
            rank.at(t).stored(room, POLL_NUMBERS[poll], cause)
            rank.events.cleared(room)

    def release(self, t, room):
        self.decode.at(t).released(room)

    def serve(self, t, name, room, pages):
        """A healthy request, which has its KV after 0.1 s and keeps its pages."""
        self.open(t, name, room, pages)
        self.post(t + 0.05, room)
        self.settle(t + 0.1, room)
        self.end(t + 0.1001, room, "Success")

    def answer(self, t, room):
        """A healthy request, which has returned its page after 0.2 s."""
        self.serve(t, f"r{room}", room, [room])
        self.release(t + 0.2, room)

    def fail(self, t, room, cause):
        """A request ends on both sides after 0.1 s."""
        self.open(t, f"r{room}", room, [room])
        self.end(t + 0.1, room, "Failed", cause)
        self.release(t + 0.2, room)

    def until(self, t):
        self.prefill.at(t)
        self.decode.at(t)
        return self.folder


class VllmStory:
    """A prefill and two decode engines of vLLM."""

    def __init__(self, folder):
        self.folder = folder
        self.prefill = Recorded(folder, "prefill", VllmEvents("p"), pulls=True)
        self.decodes = [
            Recorded(folder, "decode", VllmEvents(f"d{number}"), began_t=-number, pulls=True)
            for number in range(2)
        ]

    def read(self, t, end_t, name, lease, decode=0):
        """A decode gets a request, reads from ``t`` to ``end_t``, and runs it."""
        rank = self.decodes[decode]
        rank.at(t).arrived(name, "p", lease)
        rank.events.reads(name)
        rank.at(end_t).read(name, is_complete=True)
        rank.events.runs(name, None, "")

    def answer(self, t, name, decode=0):
        """A healthy request."""
        self.prefill.at(t).leased(name)
        self.read(t + 0.01, t + 0.1, name, name, decode)
        self.prefill.at(t + 0.1).lease_ended(name, has_expired=False)

    def until(self, t):
        for rank in (self.prefill, *self.decodes):
            rank.at(t)
        return self.folder


def late_write(folder, settled_t=40.0, **prefill):
    """Decode aborts "stalled", and frees its pages at 31 s. "victim" gets one of them at 32 s."""
    story = SglangStory(folder, **prefill)
    story.open(1.0, "stalled", 1, [1, 2])
    story.post(1.1, 1)
    story.end(1.2, 1, "Failed", ABORT)
    if settled_t < 31.0:
        story.settle(settled_t, 1)
    story.release(31.0, 1)
    story.serve(32.0, "victim", 2, [1])
    story.serve(33.0, "bystander", 3, [7])
    if settled_t >= 31.0:
        story.settle(settled_t, 1)
    return story


def copy_with_skew(folder, target, **skew_s):
    """Copy recordings as if the wall clock of each role had been ahead by so many seconds."""
    target.mkdir(exist_ok=True)
    for path in folder.glob("*.jsonl"):
        first, _, rest = path.read_text().partition("\n")
        header = json.loads(first)
        header["started"] += skew_s.get(header["role"], 0.0)
        (target / path.name).write_text(f"{json.dumps(header)}\n{rest}")
    return target
