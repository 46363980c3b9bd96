"""The servers of one connector behind a router, and what an operator can do to them on either engine."""

import os
import signal
import time
from abc import ABC, abstractmethod
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import count

import psutil
import requests
from guides import Command, run_router
from sglang_legs import ADMIN_KEY, until

from kvpoll.staging.harness.ports import free_port

SIDES = ("prefill", "decode")
SLOTS = 4
"""How many requests a decode server runs at once."""

LIMIT_S = 300


def at_once(function, items):
    with ThreadPoolExecutor(len(items)) as pool:
        return list(pool.map(function, items))


class Fleet(ABC):
    """servers: those behind the router. Each has ``side``, and in ``urls`` its API servers.
    checkpoints: every one that the servers have had, in order. took: the seconds of each operation.
    """

    def __init__(self, connector, models, folder):
        folder.mkdir(parents=True)
        self.connector, self.models, self.folder = connector, models, folder
        self.servers, self.checkpoints, self.took, self.aborts = [], [models.first], {}, []
        self.router, self._started, self._numbers = None, [], count()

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
        arguments = ["--port", str(free_port()), "--worker-startup-check-interval", "1", self.ROUTER_MODE]
        for server in self.servers:
            for url in server.urls:
                arguments += [f"--{server.side}", url, *map(str, self.worker(server).values())]
        router = Command("router", self.folder, run_router, arguments, self.ROUTER)
        self._started.append(router)
        router.wait_ready()
        self.wait_routed(router)
        self.router = router

    def worker(self, server):
        """What the router must know of a server, beside its URL and its side."""
        return {}

    def start(self, side, source=""):
        server = self.launch(side, f"{side}{next(self._numbers)}", source)
        self._started.append(server)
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
            until(server.has_ended, LIMIT_S)

    def routed(self, router):
        return {each["url"]: each for each in requests.get(f"{router.url}/workers", timeout=60).json()["workers"]}

    def wait_routed(self, router):
        wanted = {url: True for server in self.servers for url in server.urls}
        until(lambda: {url: each["is_healthy"] for url, each in self.routed(router).items()} == wanted, 60)

    def post(self, route, sides=SIDES, **body):
        """To every API server of these sides at once. Raises HTTPError."""

        def post(url):
            key = {"Authorization": f"Bearer {ADMIN_KEY[1]}"}
            answer = requests.post(f"{url}/{route}", json=body, headers=key, timeout=LIMIT_S)
            if not answer.ok:
                raise requests.HTTPError(f"{route}: {answer.status_code} {answer.text[:200]}")

        at_once(post, [url for server in self.servers if server.side in sides for url in server.urls])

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
            (server, requests.get(url + server.LOADS, timeout=60)) for server in self.servers for url in server.urls
        )
        return sum(server.read_held(page.text) for server, page in pages)

    @contextmanager
    def timed(self, operation):
        begun_s = time.monotonic()
        yield
        self.took[operation] = round(time.monotonic() - begun_s, 1)

    @contextmanager
    def aborting(self):
        """Around an operation that is meant to abort requests. aborts: when each began and ended."""
        begun_s = time.monotonic()
        yield
        self.aborts.append((begun_s, time.monotonic()))

    def close(self):
        """The ranks under vLLM's supervisor have process groups of their own."""
        for server in self._started:
            with suppress(psutil.Error):
                for process in () if server.has_ended() else psutil.Process(server.pid).children(True):
                    with suppress(psutil.Error):
                        process.kill()
            server.close()
