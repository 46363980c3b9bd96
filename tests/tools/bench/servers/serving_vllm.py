"""vLLM's servers and client for ``serving``. Both connectors use NIXL."""

from engines.sglang.support.legs import metric
from support.waiting import until
from tools.day.vllm_fleet import CONNECTORS, PRELOADED, Replica, VLLMFleet

from kvpoll.harness.servers.server import IMPORTER
from kvpoll.harness.servers.vllm import EXTRA, ROLES

IMPORTER.set_forkserver_preload(
    [*PRELOADED, "vllm.model_executor.models.qwen3_moe", "vllm.benchmarks.serve"]
)

CLIENT = [
    "--served-model-name", "tiny", "--dataset-name", "random", "--random-input-len", "64", "--random-output-len", "12",
    "--random-range-ratio", "0.5", "--ignore-eos", "--temperature", "0", "--save-result", "--save-detailed",
]  # fmt: skip
TRANSFERS = {
    "kvpoll": 'kvpoll_transfers_total{cause="ok"',
    "nixl": "vllm:nixl_bytes_transferred_count",
}


class Serving(VLLMFleet):
    def launch(self, side, name, source):
        transfer = {
            **CONNECTORS[self.connector],
            "kv_role": ROLES[side],
            "kv_load_failure_policy": "fail",
        }
        if self.connector == "kvpoll":
            transfer[EXTRA] = {"transport": "nixl", "bootstrap": "127.0.0.1:0"}
        return Replica(
            source,
            name,
            self.models.first,
            self.folder,
            transfer,
            ["--max-num-batched-tokens", "256"],
        )

    @staticmethod
    def benchmark(arguments, result):
        """``vllm bench serve``. The command itself fails in the CPU package."""
        from vllm.benchmarks import serve
        from vllm.utils.argparse_utils import FlexibleArgumentParser

        serve.add_cli_args(parser := FlexibleArgumentParser())
        serve.main(parser.parse_args([*arguments, *CLIENT, "--result-filename", result]))

    def check_transfers(self, count):
        """Without a transfer, decode would compute the prompts itself, and no request
        would fail.
        """
        until(lambda: metric(self.servers[1].url, TRANSFERS[self.connector]) >= count)
