"""SGLang's servers and client for ``serving``. Both backends use Mooncake, which is SGLang's
default.
"""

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

CLIENT = [
    "--backend", "sglang", "--dataset-name", "random-ids", "--random-input-len", "96", "--random-output-len", "18",
    "--random-range-ratio", "0.34", "--warmup-requests", "0", "--output-details",
]  # fmt: skip


def serve_over_mooncake(arguments):
    os.environ["KVPOLL_OPTIONS"] = json.dumps(
        {"transport": "mooncake", "options": {"protocol": "tcp"}}
    )
    serve(arguments, "")


class Serving(SGLangFleet):
    def launch(self, side, name, source):
        flags = [
            "--model-path",
            str(self.models.first),
            "--port",
            str(free_port()),
            *CPU,
            *MODES[side],
        ]
        flags += ["--skip-server-warmup", "--disaggregation-transfer-backend", self.connector]
        flags += ["--disaggregation-bootstrap-port", str(port := free_port())]
        server = Command(name, self.folder, serve_over_mooncake, flags)
        server.urls, server.bootstrap_port = [server.url], port
        return server

    @staticmethod
    def benchmark(arguments, result):
        """``python -m sglang.bench_serving``. It imports the package ``datasets``, which random
        prompts do not need.
        """
        sys.modules["datasets"] = SimpleNamespace(
            load_dataset=None, __spec__=ModuleSpec("datasets", None)
        )
        sys.argv[1:] = [*arguments, *CLIENT, "--output-file", result]
        runpy.run_module("sglang.bench_serving", run_name="__main__")

    def check_transfers(self, count):
        """Decode cannot compute a prompt. But the client counts a stream that ends with an error as
        complete.
        """
        for server in self.servers:
            log = server.log.read_text()
            assert " failed for request" not in log, log[-2000:]
