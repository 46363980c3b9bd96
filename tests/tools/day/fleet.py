"""The servers of one connector behind a router, and what an operator can do to them on either
engine.
"""

import os
import signal
import time
from abc import ABC, abstractmethod
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import count

import requests
from engines.sglang.support.legs import ADMIN_KEY
from engines.support.routers import start_router
from support.waiting import until

from kvpoll.harness.servers.server import ServerGroup

SIDES = ("prefill", "decode")
SLOTS = 4
"""How many requests a decode server runs at once."""

LIMIT_S = 300


def at_once(function, items):
    with ThreadPoolExecutor(len(items)) as pool:
        return list(pool.map(function, items))


class Fleet(ServerGroup, ABC):
    """servers: those behind the router. Each has ``side``, ``bootstrap_port``, and in ``urls`` its
        API servers.
    checkpoints: every one that the servers have had, in order. took: the seconds of each operation.
    """

    def __init__(self, connector, models, folder):
        super().__init__()
        folder.mkdir(parents=True)
        self.connector, self.models, self.folder = connector, models, folder
        self.servers, self.checkpoints, self.took, self.aborts = [], [models.first], {}, []
        self.router = None
        self._numbers = count()

    @abstractmethod
    def launch(self, side, name, source):
        """Start a server from the latest checkpoint. source: where to import kvpoll from, or ""."""

    @abstractmethod
    def request(self, prompt, tokens, adapter, sampling):
        """The route and the body of a request."""

    @abstractmethod
    def answer(self, body):
        """The tokens of a response, or None if it was aborted."""

    @abstractmethod
    def pause(self, mode, sides=SIDES): ...

    @abstractmethod
    def resume(self, sides=SIDES): ...

    @abstractmethod
    def train(self, checkpoint):
        """One step of reinforcement learning: stop the rollouts, load these weights, and go on."""

    @abstractmethod
    def route(self, removed=None):
        """Have the router use ``servers`` from now on."""

    def open(self, source=""):
        self.servers = at_once(lambda side: self.start(side, source), SIDES)
        self.start_router()

    def start_router(self):
        """Clients use the new one as soon as it knows all servers."""
        prefills = {
            url: each.bootstrap_port
            for each in self.servers
            if each.side == "prefill"
            for url in each.urls
        }
        self.router = start_router(self, self.ENGINE, self.folder, prefills, self.urls(["decode"]))

    def urls(self, sides=SIDES):
        """Return the URLs of the API servers of these sides."""
        return [url for server in self.servers if server.side in sides for url in server.urls]

    def start(self, side, source=""):
        server = self.adopt(self.launch(side, f"{side}{next(self._numbers)}", source))
        server.side = side
        server.wait_ready()
        return server

    def add(self, side):
        """Start a server, and have the router use it."""
        with self.timed(f"start a {side}"):
            server = self.start(side)
        self.servers = [*self.servers, server]
        self.route()
        return server

    def remove(self, server):
        """As in the guides: take it out of the router, and send SIGTERM to its main process."""
        self.servers = [each for each in self.servers if each is not server]
        self.route(server)
        time.sleep(2)  # for the requests that the router has already assigned to it
        with self.timed(f"drain a {server.side}"):
            os.kill(server.pid, signal.SIGTERM)
            until(server.has_ended, limit_s=LIMIT_S)

    def post(self, route, sides=SIDES, **body):
        """To every API server of these sides at once. Raises HTTPError."""

        def post(url):
            key = {"Authorization": f"Bearer {ADMIN_KEY[1]}"}
            answer = requests.post(f"{url}/{route}", json=body, headers=key, timeout=LIMIT_S)
            if not answer.ok:
                raise requests.HTTPError(f"{route}: {answer.status_code} {answer.text[:200]}")

        at_once(post, self.urls(sides))

    def slow_down(self, side, step_s):
        for server in self.servers:
            if server.side == side:
                server.slow_down(step_s)

    def recover(self):
        """After an operation has failed, so that the open requests end and the day can go on."""
        for side in SIDES:
            self.slow_down(side, 0)
        with suppress(requests.RequestException):
            self.resume()

    def probed(self, server):
        """The URLs that Kubernetes would probe."""
        return [f"{url}{route}" for url in server.urls for route in ("/health", "/ready")]

    def held(self):
        """The tokens of KV cache that requests hold on all servers."""
        pages = (
            (server, requests.get(url + server.LOADS, timeout=60))
            for server in self.servers
            for url in server.urls
        )
        return sum(server.read_held(page.text) for server, page in pages)

    @contextmanager
    def timed(self, operation):
        begun_s = time.monotonic()
        yield
        self.took[operation] = round(time.monotonic() - begun_s, 1)

    @contextmanager
    def aborting(self):
        """Around an operation that is meant to abort requests. aborts: when each began
        and ended.
        """
        begun_s = time.monotonic()
        yield
        self.aborts.append((begun_s, time.monotonic()))
