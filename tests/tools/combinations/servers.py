"""A row's two servers behind the engine's router, and what is checked on them besides
the answers.
"""

import json
import time
from abc import ABC, abstractmethod
from collections import Counter
from contextlib import suppress
from typing import ClassVar

import requests
from engines.support.asking import is_free
from engines.support.page_probe import recorded, rooms_in
from engines.support.routers import start_router
from tools.combinations.cases import CASES
from tools.combinations.results import KVPOLL
from tools.combinations.table import SIDES

from kvpoll.harness.servers.server import Refused, ServerGroup
from kvpoll.harness.workers.ports import free_port


class Deployment(ServerGroup, ABC):
    """contender: one of ``results.CONTENDERS``. source: the folder of its kvpoll, if not today's.

    CASES: the requests to the router. PROXY_CASES: those that take the router's place. Each is a
    function of the deployment, a client and the fields of a completion, with those fields.
    """

    CASES: ClassVar = CASES
    PROXY_CASES: ClassVar = {}

    def __init__(self, row, contender, model, folder, source=""):
        super().__init__()
        folder.mkdir(parents=True)
        self.row, self.contender, self.model, self.folder, self.source = (
            row,
            contender,
            model,
            folder,
            source,
        )
        self.servers, self.bootstrap_port = {}, free_port()

    @abstractmethod
    def launch(self, name, features, variables):
        """Start "prefill", "decode" or "single"."""

    @abstractmethod
    def host_copies(self, side):
        """The lines of ``host_caches`` that show that a side's features were used."""

    def start(self, name, features=()):
        (metrics := self.folder / f"{name}-metrics").mkdir()
        variables = {"PROMETHEUS_MULTIPROC_DIR": str(metrics)}
        variables |= {"RECORDS_PAGES": "1"} if self.contender == KVPOLL else {}
        self.servers[name] = self.adopt(self.launch(name, features, variables))
        return self.servers[name]

    def open(self):
        """Start everything, and return the router's URL. Its retries are off, because they would
        hide failures.
        """
        prefill, decode = (self.start(side, self.row.features(side)) for side in SIDES)
        self.wait_ready()
        prefills = {prefill.url: self.bootstrap_port if self.row.engine == "sglang" else None}
        flags = ["--disable-retries", "--disable-circuit-breaker"]
        return start_router(self, self.row.engine, self.folder, prefills, [decode.url], *flags).url

    # -- each of these raises Refused

    def check_memory(self):
        """Sooner than any timeout would free it."""
        for side, server in self.servers.items():
            if not is_free(server, 10):
                raise Refused(f"held on {side}: {server.held()} tokens")

    def check_bytes(self):
        pieces = [recorded(self.folder, room) for room in rooms_in(self.folder)]
        are_equal = [sent == received for sent, received in pieces if received]
        if not all(are_equal) or len(are_equal) < len(self.CASES):
            raise Refused(f"too few equal transfers: {sum(are_equal)} of {len(are_equal)}")

    def check_counters(self):
        """Each rank counts the transfers that its probe has seen."""
        lines = (
            line for file in self.folder.glob("*.pieces") for line in file.read_text().splitlines()
        )
        seen, counted = Counter(json.loads(line)[1] for line in lines), {}
        for _ in range(20):
            with suppress(requests.RequestException):
                counted = {side: server.transfers()["ok"] for side, server in self.servers.items()}
            if counted == seen:
                return
            time.sleep(0.5)
        raise Refused(f"miscounted: {counted} instead of {dict(seen)}")

    def check_host_caches(self):
        for side, server in self.servers.items():
            if missing := [
                each for each in self.host_copies(side) if each not in server.log.read_text()
            ]:
                raise Refused(f"unused on {side}: {missing}")


CHECKS = {
    "All KV memory is freed": Deployment.check_memory,
    "Decode gets prefill's bytes": Deployment.check_bytes,
    "Each transfer is counted once": Deployment.check_counters,
    "The host caches are used": Deployment.check_host_caches,
}
"""kvpoll must pass these whatever the others do."""
