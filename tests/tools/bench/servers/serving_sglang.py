"""SGLang's servers and client for ``serving``. Both backends use Mooncake, SGLang's default."""

import json
import os
import runpy
import sys
from importlib.machinery import ModuleSpec
from types import SimpleNamespace

from tools.day.sglang_fleet import SGLangFleet

from kvpoll.harness.servers.server import Command
from kvpoll.harness.servers.sglang import CPU, MODES, serve
from kvpoll.harness.workers.ports import free_port

CLIENT_FLAGS = [
    *("--backend", "sglang"),
    # Prompts of 32 to 96 tokens and answers of 6 to 18, as for vLLM. These lengths are the maxima.
    *("--dataset-name", "random-ids"),
    *("--random-input-len", "96"),
    *("--random-output-len", "18"),
    *("--random-range-ratio", "0.34"),
    *("--warmup-requests", "0"),
    "--output-details",
]


def serve_over_mooncake(arguments: list[str]) -> None:
    """The main process of a server. Only kvpoll's backend reads the variable."""
    options = {"transport": "mooncake", "options": {"protocol": "tcp"}}
    os.environ["KVPOLL_OPTIONS"] = json.dumps(options)
    serve(arguments, mistake="")


class Deployment(SGLangFleet):
    """One prefill and one decode server behind sglang-router."""

    def launch(self, side: str, name: str, source: str) -> Command:
        bootstrap_port = free_port()
        flags = [
            *("--model-path", str(self.models.first)),
            *("--port", str(free_port())),
            *CPU,
            *MODES[side],
            "--skip-server-warmup",
            *("--disaggregation-transfer-backend", self.connector),
            *("--disaggregation-bootstrap-port", str(bootstrap_port)),
        ]
        server = Command(name, self.folder, serve_over_mooncake, flags)
        server.urls = [server.url]
        server.bootstrap_port = bootstrap_port
        return server

    @staticmethod
    def benchmark(arguments: list[str], result_file: str) -> None:
        """Run ``python -m sglang.bench_serving``."""
        # It imports the package ``datasets``, which is not installed. Random prompts do not use it.
        spec = ModuleSpec("datasets", None)
        sys.modules["datasets"] = SimpleNamespace(load_dataset=None, __spec__=spec)
        sys.argv[1:] = [*arguments, *CLIENT_FLAGS, "--output-file", result_file]
        runpy.run_module("sglang.bench_serving", run_name="__main__")

    def check_transfers(self, count: int) -> None:
        """Check the logs for failed transfers.

        SGLang's decode cannot compute a prompt, so a real answer proves a transfer. But the client
        also counts a stream that ends with an error as complete.
        """
        for server in self.servers:
            log = server.log.read_text()
            assert " failed for request" not in log, log[-2000:]
