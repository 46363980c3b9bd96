"""Plays episodes on both fleets under the same traffic, probes every server, and records what came
of it.
"""

import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, closing, contextmanager, suppress
from itertools import count
from pathlib import Path

import requests
from support.equal_cores import require_all_cores
from support.release_source import LAST_COMMIT, LAST_VERSION, unpacked
from tools.day import episodes
from tools.day.comparison import ABORTED, RIGHT, WRONG, Episode
from tools.day.fleet import LIMIT_S, at_once
from tools.day.models import Models

from kvpoll.harness.servers.server import prompt

GAP_S, PROBE_S = 1.0, 1.0
"""Between two requests of the steady traffic, and between two probes of a URL."""


def fleet_class(engine):
    if engine == "vllm":
        from tools.day.vllm_fleet import VLLMFleet

        return VLLMFleet
    from tools.day.sglang_fleet import SGLangFleet

    return SGLangFleet


class Clients:
    """The requests to one fleet in one episode. A request with the same name is the same for both
    fleets.
    """

    def __init__(self, fleet, episode):
        self.fleet, self.episode, self.is_away = fleet, episode, False
        self._pool, self._asked = ThreadPoolExecutor(256), {}
        self.turn = threading.Lock()

    def ask(self, name, **what):
        """Send a request to the router. Returns a future."""
        self._asked[name] = self._pool.submit(self._post, **{"seed": name, **what})
        return self._asked[name]

    def _post(self, seed, length=70, tokens=6, adapter=False, limit_s=LIMIT_S, **sampling):
        """Returns a function that tells what came of it. That needs CPU time, so it runs after the
        episode.
        """
        fleet, asked, begun_s = (
            self.fleet,
            prompt(length, f"{self.episode}/{seed}"),
            time.monotonic(),
        )
        route, body = fleet.request(asked, tokens, adapter, sampling)
        first = len(fleet.checkpoints) - 1
        try:
            response = requests.post(fleet.router.url + route, json=body, timeout=limit_s)
            answer = fleet.answer(response.json()) if response.ok else None
            error = (
                "ended early"
                if response.ok
                else f"HTTP {response.status_code} {response.text[:300]}"
            )
        except requests.RequestException as failure:
            answer, error = None, type(failure).__name__
        checkpoints, ended_s = fleet.checkpoints[first:], time.monotonic()

        def outcome():
            if answer is None:
                return (
                    ABORTED
                    if any(begun_s < end_s and ended_s > at_s for at_s, end_s in fleet.aborts)
                    else error
                )
            is_right = any(
                fleet.models.is_right(each, adapter, (*asked,), (*answer,)) for each in checkpoints
            )
            return RIGHT if is_right and len(answer) == tokens else WRONG

        return outcome

    @contextmanager
    def away(self):
        """Stop the steady traffic, and wait for its answers."""
        with self.turn:
            self.is_away = True
        wait([*self._asked.values()])
        yield
        self.is_away = False

    def wait(self):
        self._pool.shutdown()

    def outcomes(self):
        return {name: each.result()() for name, each in self._asked.items()}


class Probes:
    """Probes the servers that are behind the router until ``close``. failed: how often,
    by route.
    """

    def __init__(self, fleet):
        self.fleet, self.failed, self.count = fleet, Counter(), 0
        self._closed, self._threads = threading.Event(), {}

    def follow(self):
        for server in self.fleet.servers:
            for url in set(self.fleet.probed(server)) - self._threads.keys():
                self._threads[url] = threading.Thread(target=self._probe, args=(server, url))
                self._threads[url].start()

    def _probe(self, server, url):
        while not self._closed.wait(PROBE_S):
            status = None
            with suppress(requests.RequestException):
                status = requests.get(url, timeout=30).status_code
            if server not in self.fleet.servers:
                return
            self.count += 1
            if status not in (200, 404):  # vLLM itself has no /ready
                self.failed[f"/{url.rpartition('/')[2]}"] += 1

    def close(self):
        self._closed.set()
        for thread in self._threads.values():
            thread.join()


def play_episode(name, episode, fleets):
    """Returns its record on each fleet."""
    clients, probes = [Clients(each, name) for each in fleets], [Probes(each) for each in fleets]
    with ExitStack() as stack:
        # not waited for: after an interrupt, the servers must be stopped first
        pool = ThreadPoolExecutor(len(fleets))
        for fleet, probing in zip(fleets, probes, strict=True):
            fleet.took = {}
            stack.enter_context(closing(probing))
        acts = [pool.submit(episode, each.fleet, each) for each in clients]
        for number in count():
            for each, probing, act in zip(clients, probes, acts, strict=True):
                probing.follow()
                with each.turn:
                    if not each.is_away and not act.done():
                        each.ask(f"steady {number}")
            if all(act.done() for act in acts):
                break
            time.sleep(GAP_S)
        for fleet, act in zip(fleets, acts, strict=True):
            if act.exception():
                fleet.recover()
        at_once(Clients.wait, clients)
    return [
        Episode(
            name,
            each.fleet.connector,
            each.outcomes(),
            each.fleet.took,
            probing.count,
            dict(probing.failed),
            [server.name for server in each.fleet.servers if server.has_ended()],
            repr(act.exception()) if act.exception() else "",
        )
        for each, probing, act in zip(clients, probes, acts, strict=True)
    ]


def play(engine, folder, names=()):
    """Yields the records of each episode, kvpoll's and the built-in connector's. names: by default
    all episodes.
    """
    made = fleet_class(engine)
    chosen = {name: episodes.of(made)[name] for name in names} or episodes.of(made)
    models = Models(folder, **made.MODEL)
    sources = {}
    if "upgrade" in chosen:
        (folder / LAST_COMMIT).mkdir()
        sources["kvpoll"] = str(unpacked(LAST_COMMIT, folder / LAST_COMMIT) / "src")
        # A server with a source is not forked, and takes longer to exit, so the other fleet needs
        # one too. It gets this checkout, whose harness keeps NixlConnector from pinning its
        # servers.
        sources[made.BUILT_IN] = str(Path(__file__).parents[3] / "src")
    with ExitStack() as stack:
        fleets = [
            stack.enter_context(made(each, models, folder / each))
            for each in ("kvpoll", made.BUILT_IN)
        ]
        at_once(lambda fleet: fleet.open(sources.get(fleet.connector, "")), fleets)
        require_all_cores([server for fleet in fleets for server in fleet.servers])
        assert not sources or all(
            each.log.read_text().startswith(f"kvpoll {LAST_VERSION}") for each in fleets[0].servers
        )
        for name, episode in chosen.items():
            yield play_episode(name, episode, fleets)
