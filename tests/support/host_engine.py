"""The engine on one host of ``host_network``. It starts with the code in docs/deployment.md."""

import ctypes
import faulthandler
import re
import threading
from pathlib import Path
from typing import NamedTuple

import numpy as np

from kvpoll.harness.workers.engine import Ended, Engine, Script
from kvpoll.runtime import Layout
from support import libfabric

GUIDE = (Path(__file__).parents[2] / "docs" / "deployment.md").read_text(encoding="utf-8")
LAYOUT = Layout((0, 1), pages=2048, page_tokens=16, heads=2, head_dim=64, rows=48, weights="test")


class Counts(NamedTuple):
    """An engine's writes in flight, and the pages in which it has found wrong bytes."""

    writes: int
    wrong_pages: int


def from_guide(title):
    """Return the guide's one Python block whose first comment begins with this title."""
    blocks = re.findall(r"```python\n(.*?)```", GUIDE, re.DOTALL)
    [code] = [block for block in blocks if block.startswith(f"# {title}")]
    return code


def guide_settings(transport, nic=None):
    """The names that the guide's code defines on both hosts. nic: an RDMA device to use."""
    names = {"transport": transport, "nic": nic}
    exec(from_guide("On both hosts"), names)
    if nic is not None:
        exec(from_guide("For RDMA"), names)
    return names


class HostEngine(Engine):
    """An engine whose requests have no attempt numbers, and are known by their rooms.

    Its first report is its name and epoch. Tests run its methods through ``Host.call``.
    """

    layout = LAYOUT

    def __init__(self, report, side, transport, settings):
        self.bootstrap = settings.pop("bootstrap", "10.0.0.1:8998")
        skips_check = settings.pop("skips_check", False)
        if transport == "libfabric":
            libfabric.load()
            transport = "nixl"
            settings["options"] = libfabric.OPTIONS | settings.get("options", {})
        if transport == "mooncake":  # Its writes over TCP stand for those over RDMA.
            settings["options"] = {"reads": False} | settings.get("options", {})
        names = guide_settings(transport, settings.pop("nic", None)) | {"layout": self.layout}
        options = names["common"].get("options", {}) | settings.get("options", {})
        # The engine compares every byte with its request's.
        names["common"] |= settings | {"options": options, "skip_checks": ["prompt"]}
        code = from_guide(f"On the {side} host").replace("10.0.0.1:8998", self.bootstrap)
        code = code.replace("port=8998", f"port={self.bootstrap.rpartition(':')[2]}")
        if skips_check:
            code = code.partition("decode.check(")[0]
        exec(code.replace("0.0.0.0", names["common"]["host"]), names)
        self.names = names  # They keep the guide's bootstrap server alive.
        self.ended = {}
        shuffled_pages = np.random.default_rng(0).permutation(self.layout.pages).tolist()
        super().__init__(names[side], self._note, shuffled_pages)
        report((self.endpoint.name, self.endpoint.epoch))

    def _note(self, event):
        if isinstance(event, Ended):
            room, _ = event.pair
            self.ended[room] = event.failure or "ok"

    def admit(self, rooms, is_held=False):
        """Admit requests. rooms: the page count of each room. is_held: they never get pages."""
        for room, count in rooms.items():
            self.admit_request(room, None, self.bootstrap, Script(count, is_held=is_held))

    def send_held(self, room):
        """Begin a request that was admitted as held."""
        self._begin((room, 0), self.requests[room, 0])

    def abort(self, rooms):
        for room in rooms:
            self.abort_request((room, 0))

    def collect(self):
        """Return the outcome of each request that has ended since the last call, by room."""
        ended = self.ended
        self.ended = {}
        return ended

    def poll(self, room):
        return self.requests[room, 0].transfer.poll().name

    def arrived(self, room):
        """Return how many pages of a request have received some bytes."""
        return self.pages.written(self.requests[room, 0].pages)

    def prefills_being_read(self):
        """Return from how many prefill ranks the library is reading a part."""
        generations = self.endpoint.transport.reader._peers.copy().values()
        return sum(peer.holds > 0 for peers in generations for peer in peers.copy().values())

    def account(self):
        """Return what is wrong or still held. Every value is 0 on an idle, healthy engine."""
        health = self.endpoint.health()
        return {
            "wrong": self.wrong_pages + self.pages.written(list(self.pages.free)),
            "held": self.layout.pages - len(self.pages.free),
            "quarantined": health["quarantined_pages"],
            "aux_rows": self.endpoint.rank.kept().get("aux_rows", 0),
            "writes": len(self.endpoint.host.writes),
            "defects": [*health["defects"], *map(str, self.endpoint.violations)] or 0,
        }

    def counts(self):
        """Return the ``Counts``. This is quicker than ``account``, which reads every free page."""
        return Counts(len(self.endpoint.host.writes), self.wrong_pages)

    def health(self):
        return self.endpoint.health()

    def describe(self):
        """Return the health and the open requests as text. The threads' stacks go to the log."""
        faulthandler.dump_traceback()
        transfers = [request.transfer.describe() for request in self.requests.values()]
        return "\n".join([str(self.health()), *transfers])

    def generation(self):
        """Return the generation of decode's newest agent."""
        return self.endpoint.rank.generations.current

    def protections(self):
        """Return the protections of the paths from the prefill ranks that decode has looked up."""
        host = self.endpoint.host
        peers = host.peer_watch.watched.copy()
        return {host.data_path(peer.name, peer.epoch).protection for peer in peers}

    def ways(self):
        """Return the ways in which KV has arrived at decode over NIXL or Mooncake."""
        return {each["way"] for each in self.health()["paths"].values()}

    def declare_dead(self, name, epoch):
        self.endpoint.declare_dead(name, epoch)

    def hold_the_gil(self, seconds):
        """Block all Python threads for a while: ``PyDLL`` keeps the GIL during a call."""
        threading.Thread(target=ctypes.PyDLL(None).sleep, args=(seconds,)).start()
