"""A small engine on one host of ``host_network``. It starts as docs/deployment.md says, and checks every byte.

A page holds its request's room and its place in the prompt. A free page holds ``FREE``, which is checked before its
next use and at the end, so a byte that lands late is seen.
"""

import ctypes
import os
import re
import sys
import threading
from collections import deque
from multiprocessing.connection import Connection
from pathlib import Path

import numpy as np

from kvpoll.runtime import KVPoll, Layout
from kvpoll.runtime.pools.pool import bytes_of

GUIDE = (Path(__file__).parents[2] / "docs" / "deployment.md").read_text(encoding="utf-8")
LAYOUT = Layout((0, 1), pages=2048, page_tokens=16, heads=2, head_dim=64, rows=48)
FREE = -1


def from_guide(title):
    [code] = [code for code in re.findall(r"```python\n(.*?)```", GUIDE, re.DOTALL) if code.startswith(f"# {title}")]
    return code


def guide_settings(transport, nic=None):
    """The names that the guide's code defines on both hosts. nic: an RDMA device to use."""
    names = {"transport": transport, "nic": nic}
    exec(from_guide("On both hosts"), names)
    if nic is not None:
        exec(from_guide("For RDMA"), names)
    return names


class Request:
    def __init__(self, transfer, count, is_held):
        self.transfer, self.count, self.is_held = transfer, count, is_held
        self.pages, self.is_reported = None, False

    @property
    def contents(self):
        return (self.transfer.pair[0] << 16 | np.arange(self.count))[None, :, None]


class Engine:
    layout = LAYOUT

    def start(self, side, transport, settings):
        self.is_prefill = side == "prefill"
        self.bootstrap = settings.pop("bootstrap", "10.0.0.1:8998")
        layout = self.layout
        names = guide_settings(transport, settings.pop("nic", None)) | {"layout": layout}
        names["common"] |= settings | {"options": names["common"].get("options", {}) | settings.get("options", {})}
        code = from_guide(f"On the {side} host").replace("10.0.0.1:8998", self.bootstrap)
        exec(code.replace("0.0.0.0", names["common"]["host"]), names)
        self.endpoint = names[side]
        self.memory = (
            bytes_of(self.endpoint.pool.regions()[0])[: layout.kv_bytes].view(np.int64).reshape(4, layout.pages, -1)
        )
        self.memory[:] = FREE
        self.free = deque(np.random.default_rng(0).permutation(layout.pages).tolist())
        self.requests, self.ended, self.wrong_pages = {}, {}, 0
        return self.endpoint.name, self.endpoint.epoch

    def admit(self, rooms, is_held=False):
        """rooms: room -> pages. is_held: prefill does not send before ``go``."""
        for room, count in rooms.items():
            transfer = self.endpoint.admit(room) if self.is_prefill else self.endpoint.admit(room, self.bootstrap)
            self.requests[room] = Request(transfer, count, is_held)

    def go(self, room):
        self.requests[room].is_held = False

    def abort(self, rooms):
        for room in rooms & self.requests.keys():
            self.requests[room].transfer.abort()

    def step(self):
        for room, request in list(self.requests.items()):
            transfer, poll = request.transfer, request.transfer.poll()
            if (
                poll is KVPoll.WaitingForInput
                and request.pages is None
                and not request.is_held
                and len(self.free) >= request.count
            ):
                self._begin(request)
            elif poll in (KVPoll.Success, KVPoll.Failed) and not request.is_reported:
                if poll is KVPoll.Success:
                    self.wrong_pages += int((self.memory[:, request.pages] != request.contents).any(axis=(0, 2)).sum())
                self.ended[room], request.is_reported = transfer.failure or "ok", True
                transfer.release()
            elif request.is_reported and transfer.pages_free:
                self.memory[:, request.pages or []] = FREE
                self.free += request.pages or []
                del self.requests[room]

    def _begin(self, request):
        request.pages = [self.free.popleft() for _ in range(request.count)]
        self.wrong_pages += self._dirty(request.pages)
        if self.is_prefill:
            self.memory[:, request.pages] = request.contents
            request.transfer.send(request.pages, last=True)
        else:
            request.transfer.publish(request.pages)

    def _dirty(self, pages):
        return int((self.memory[:, pages] != FREE).any(axis=(0, 2)).sum())

    def collect(self):
        """How the requests have ended since the last call."""
        ended, self.ended = self.ended, {}
        return ended

    def poll(self, room):
        return self.requests[room].transfer.poll().name

    def arrived(self, room):
        """How many pages of a request some bytes have reached."""
        return self._dirty(self.requests[room].pages or [])

    def account(self):
        """What is wrong with the pages: nothing but zeros on an idle engine."""
        health = self.endpoint.health()
        return {
            "wrong": self.wrong_pages + self._dirty(list(self.free)),
            "held": self.layout.pages - len(self.free),
            "quarantined": health["quarantined_pages"],
            "aux_rows": self.endpoint.rank.kept().get("aux_rows", 0),
            "writes": len(self.endpoint.host.writes),
            "defects": len(health["defects"]) + len(self.endpoint.violations),
        }

    def counts(self):
        """Writes in flight, and pages that were seen to be wrong. Quicker than ``account``."""
        return len(self.endpoint.host.writes), self.wrong_pages

    def health(self):
        return self.endpoint.health()

    def generation(self):
        """Of decode's newest agent."""
        return self.endpoint.rank.generations.current

    def declare_dead(self, name, epoch):
        self.endpoint.declare_dead(name, epoch)

    def hold_the_gil(self, seconds):
        threading.Thread(target=ctypes.PyDLL(None).sleep, args=(seconds,)).start()


def serve(pipe, engine, pause_s=0.002):
    """Run the engine, and the calls that come through the pipe."""
    while True:
        if pipe.poll(pause_s):
            try:
                method, arguments = pipe.recv()
            except EOFError:
                os._exit(0)
            try:
                pipe.send(getattr(engine, method)(*arguments))
            except Exception as error:
                pipe.send(RuntimeError(f"{method}: {error!r}"))
        if hasattr(engine, "requests"):
            engine.step()


if __name__ == "__main__":
    serve(Connection(int(sys.argv[1])), Engine())
