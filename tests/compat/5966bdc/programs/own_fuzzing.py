"""A search with a driver of one's own, whose prefill serves only if the bootstrap server was up when it started."""

import socket
from pathlib import Path

from kvpoll.testing import fuzz, replay
from kvpoll.testing.fuzzing.cluster import Cluster

SERVER = ("127.0.0.1", 8998)


class Process:
    def __init__(self, side):
        self.server = socket.create_server(SERVER) if side == "bootstrap" else None
        with socket.socket() as client:
            self.works = side != "prefill" or client.connect_ex(SERVER) == 0

    def serve(self):
        return self.works


class Driver(Cluster):
    invariants = ("L4",)

    def make(self, node):
        return Process(node.side)

    def submit(self, side, job):
        process = self.processes[self.case.topology.ranks(side)[0].name]
        if not process.is_paused:
            process.call("serve")
            self.processes.settle()
        self.ended.append((side, job, None if process.is_paused or process.answer else "not registered"))

    def abort(self, side, job):
        pass

    def turn(self):
        pass

    def forget(self, side):
        pass


report = fuzz(Driver, budget_s=500, seed=0, until=lambda finding: True)
(finding,) = report.findings
assert report.runs >= report.cases > 0 and not report.interrupted
assert finding.broken == ["L4"] and finding.is_shrunk and finding.summary()["case"]["steps"]
finding.save(Path("finding.jsonl"))
assert [each.invariant for each in replay(Driver, "finding.jsonl").violations] == ["L4"]
assert replay(Driver, finding.case).broken == ["L4"]
