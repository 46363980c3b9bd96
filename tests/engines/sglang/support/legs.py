"""Drives the two legs of an SGLang request separately, and slows a server down."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psutil
import requests
from support.waiting import until

from kvpoll.harness.servers.server import Pair, Refused, Server, Tokens

ADMIN_KEY = ["--admin-api-key", "sesame"]
"""SGLang 1.0 pauses only with a key."""


def administer(server: Server, route: str, **body: Any) -> None:
    """Post to a server that was started with ADMIN_KEY."""
    key = {"Authorization": f"Bearer {ADMIN_KEY[1]}"}
    answer = requests.post(f"{server.url}/{route}", json=body, headers=key, timeout=60)
    if not answer.ok:
        raise requests.HTTPError(f"{route}: {answer.status_code} {answer.text}")


def load(server: Server) -> dict[str, Any]:
    """The load of a server's first DP rank."""
    return requests.get(f"{server.url}/v1/loads", timeout=30).json()["loads"][0]


def leg(pair: Pair, server: Any, asked: Tokens, count: int, **more: Any) -> Tokens | str:
    """Send a request to one server. Returns its tokens or its error."""
    try:
        return pair.tokens(asyncio.run(server.complete(asked, count, **more)))
    except Refused as error:
        return str(error)


def traced(folder: Path, side: str, event: str) -> list[dict[str, Any]]:
    """Return the events of one kind from all ranks and restarts of "prefill" or "decode"."""
    events = []
    for file in folder.glob(f"{side}*.jsonl"):
        *complete_lines, _unfinished = file.read_text().split("\n")
        events.extend(map(json.loads, complete_lines))
    return [fields for fields in events if fields.get("event") == event]


def has_traced(folder: Path, side: str, room: int) -> bool:
    """Return whether a side's traces mention a room. A short number could match by chance."""
    return any(str(room) in file.read_text() for file in folder.glob(f"{side}*.jsonl"))


def listening(server: Server) -> set[int]:
    """Return the TCP ports on which a server's processes listen, on all its nodes."""
    ports = set()
    for node in (server, *server.nodes):
        main = psutil.Process(node.pid)
        for process in (main, *main.children(recursive=True)):
            for connection in process.net_connections():
                if connection.status == psutil.CONN_LISTEN:
                    ports.add(connection.laddr.port)
    return ports


def metric(url: str, begin: str) -> float:
    """The sum of the series in a server's /metrics whose beginning matches a regular expression."""
    lines = requests.get(f"{url}/metrics", timeout=30).text.splitlines()
    return sum(float(line.rpartition(" ")[2]) for line in lines if re.match(begin, line))


@contextmanager
def slow_down(server: Server, step_s: float) -> Iterator[None]:
    """Make every forward pass of a server take this much longer."""
    url = f"{server.url}/slow_down"
    limit_s = 2 * step_s + 30
    requests.post(url, json={"forward_sleep_time": step_s}, timeout=limit_s).raise_for_status()
    try:
        yield
    finally:
        requests.post(url, json={"forward_sleep_time": None}, timeout=limit_s).raise_for_status()


@contextmanager
def half_sent(pair, ask, *args, **kwargs):
    """Yield the future result of ``ask``, once ``gated_send`` has stopped a transfer halfway."""
    gate = pair.folder / "gate"
    held = pair.folder / "held"
    held.unlink(missing_ok=True)
    gate.touch()
    with ThreadPoolExecutor(1) as pool:
        try:
            answer = pool.submit(ask, *args, **kwargs)
            until(held.exists)
            yield answer
        finally:
            gate.unlink()
