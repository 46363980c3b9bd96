"""The engine on one host of ``host_network``. It starts its endpoint with the code in
docs/deployment.md.
"""

import ctypes
import re
import threading
from pathlib import Path

import numpy as np

from kvpoll.harness.workers.engine import Ended, Engine, Script
from kvpoll.runtime import Layout
from support import libfabric

GUIDE = (Path(__file__).parents[2] / "docs" / "deployment.md").read_text(encoding="utf-8")
LAYOUT = Layout((0, 1), pages=2048, page_tokens=16, heads=2, head_dim=64, rows=48)


def from_guide(title):
    [code] = [
        code
        for code in re.findall(r"```python\n(.*?)```", GUIDE, re.DOTALL)
        if code.startswith(f"# {title}")
    ]
    return code


def guide_settings(transport, nic=None):
    """The names that the guide's code defines on both hosts. nic: an RDMA device to use."""
    names = {"transport": transport, "nic": nic}
    exec(from_guide("On both hosts"), names)
    if nic is not None:
        exec(from_guide("For RDMA"), names)
    return names


class HostEngine(Engine):
    """Its requests have no attempt numbers and are known by their rooms. Its first report is its
    name and epoch.
    """

    layout = LAYOUT

    def __init__(self, report, side, transport, settings):
        self.bootstrap = settings.pop("bootstrap", "10.0.0.1:8998")
        if transport == "libfabric":
            libfabric.load()
            transport = "nixl"
            settings["options"] = libfabric.OPTIONS | settings.get("options", {})
        names = guide_settings(transport, settings.pop("nic", None)) | {"layout": self.layout}
        names["common"] |= settings | {
            "options": names["common"].get("options", {}) | settings.get("options", {})
        }
        code = from_guide(f"On the {side} host").replace("10.0.0.1:8998", self.bootstrap)
        code = code.replace("port=8998", f"port={self.bootstrap.rpartition(':')[2]}")
        exec(code.replace("0.0.0.0", names["common"]["host"]), names)
        self.names, self.ended = names, {}  # the names keep the guide's bootstrap server alive
        super().__init__(
            names[side],
            self._note,
            np.random.default_rng(0).permutation(self.layout.pages).tolist(),
        )
        report((self.endpoint.name, self.endpoint.epoch))

    def _note(self, event):
        if isinstance(event, Ended):
            self.ended[event.pair[0]] = event.failure or "ok"

    def admit(self, rooms, is_held=False):
        """rooms: room -> pages. is_held: the requests never get pages."""
        for room, count in rooms.items():
            self.admit_request(room, None, self.bootstrap, Script(count, is_held=is_held))

    def abort(self, rooms):
        for room in rooms:
            self.abort_request((room, 0))

    def collect(self):
        """How the requests have ended since the last call."""
        ended, self.ended = self.ended, {}
        return ended

    def poll(self, room):
        return self.requests[room, 0].transfer.poll().name

    def arrived(self, room):
        """How many pages of a request some bytes have reached."""
        return self.pages.written(self.requests[room, 0].pages)

    def account(self):
        """What is wrong with the pages: nothing but zeros on an idle engine."""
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
        """Writes in flight, and pages that were seen to be wrong. Quicker than ``account``."""
        return len(self.endpoint.host.writes), self.wrong_pages

    def health(self):
        return self.endpoint.health()

    def generation(self):
        """Of decode's newest agent."""
        return self.endpoint.rank.generations.current

    def protections(self):
        """Of the paths from the prefill ranks that decode has looked up."""
        host = self.endpoint.host
        return {host.data_path(*each).protection for each in list(host.lookups.features)}

    def ways(self):
        """How KV has been observed to arrive at decode over NIXL or Mooncake."""
        return {each["way"] for each in self.health()["paths"].values()}

    def declare_dead(self, name, epoch):
        self.endpoint.declare_dead(name, epoch)

    def hold_the_gil(self, seconds):
        threading.Thread(target=ctypes.PyDLL(None).sleep, args=(seconds,)).start()
