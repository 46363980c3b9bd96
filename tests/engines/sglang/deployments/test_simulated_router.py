"""One kill behind sglang-router and behind the simulated router (docs/scenarios.md, "The router")."""

from __future__ import annotations

import threading
import time
from collections import Counter
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
import requests
from engines.support.routers import start_router

from kvpoll import sim
from kvpoll.harness.servers.server import ServerGroup
from kvpoll.harness.workers.ports import free_port

ARRIVALS_S = [(number + 0.5) / 4 for number in range(360)]
KILLED_S = 5
RESTARTED_S = 25

CAUSES = {200: "ok", 502: "connection_refused", 503: "no_worker"}
"""The simulator's name for each status of the real router."""


class AnswersAtOnce(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        body = b'{"model_path": "m", "text": "x", "meta_info": {}}'
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def do_POST(self) -> None:
        self.do_GET()

    def log_message(self, *arguments: object) -> None:
        """Stay quiet."""


def start_worker(stack: ExitStack, port: int) -> None:
    server = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", port), AnswersAtOnce))
    threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
    stack.callback(server.shutdown)


def real_outcomes(prefills: int, folder: Path) -> Counter[str]:
    decode_port, *ports = (free_port() for _ in range(1 + prefills))
    outcomes = Counter[str]()
    with ExitStack() as lasting, ExitStack() as victim:
        start_worker(victim, ports[0])
        for port in (decode_port, *ports[1:]):
            start_worker(lasting, port)
        group = ServerGroup()
        lasting.callback(group.close)
        urls = {f"http://127.0.0.1:{port}": free_port() for port in ports}
        decodes = [f"http://127.0.0.1:{decode_port}"]
        router = start_router(group, "sglang", folder, urls, decodes, "--disable-retries")
        changes = {KILLED_S: victim.close, RESTARTED_S: lambda: start_worker(lasting, ports[0])}
        began_s = time.monotonic()
        for at_s in ARRIVALS_S:
            time.sleep(max(0.0, began_s + at_s - time.monotonic()))
            changes.pop(int(at_s), lambda: None)()
            response = requests.post(f"{router.url}/generate", json={"text": "a"}, timeout=60)
            outcomes[CAUSES[response.status_code]] += 1
    return outcomes


@pytest.mark.long
@pytest.mark.parametrize("prefills", [1, 2])
def test_a_kill_fails_as_many_requests_in_the_simulator(prefills: int, tmp_path: Path) -> None:
    listed = [{"at_s": at_s, "input_tokens": 512, "output_tokens": 2} for at_s in ARRIVALS_S]
    kill = {"kind": "rank_crash", "target": "P0", "at_s": KILLED_S, "for_s": RESTARTED_S - KILLED_S}
    scenario = {
        "format": 5,
        "topology": {"prefill": {"count": prefills}},
        "workload": {"kind": "requests", "requests": listed},
        "timing": {"hostile_s": 90, "probes": 0},
        "fault": [kill],
    }
    simulated = sim.run(scenario).outcome.causes
    real = real_outcomes(prefills, tmp_path)
    assert real["connection_refused"] == simulated["connection_refused"]
    # The circuit closes at the very moment at which a request arrives.
    assert real["no_worker"] == pytest.approx(simulated.get("no_worker", 0), rel=0.02)
