"""vLLM's servers and client for ``serving``. Both connectors use NIXL."""

from engines.sglang.support.legs import metric
from support.waiting import until
from tools.day.launch import vllm_without_spinning
from tools.day.vllm_fleet import CONNECTORS, PRELOADED, Replica, VLLMFleet

from kvpoll.harness.servers.server import IMPORTER
from kvpoll.harness.servers.vllm import EXTRA, ROLES

# The client is forked from the same process as the servers, and would import its module every time.
IMPORTER.set_forkserver_preload(
    [*PRELOADED, "vllm.model_executor.models.qwen3_moe", "vllm.benchmarks.serve"]
)

SERVER_FLAGS = ["--max-num-batched-tokens", "256"]

CLIENT_FLAGS = [
    *("--served-model-name", "tiny"),
    # Prompts of 32 to 96 tokens and answers of 6 to 18, as for SGLang. These lengths are the means.
    *("--dataset-name", "random"),
    *("--random-input-len", "64"),
    *("--random-output-len", "12"),
    *("--random-range-ratio", "0.5"),
    "--ignore-eos",
    *("--temperature", "0"),
    "--save-result",
    "--save-detailed",
]

TRANSFER_METRICS = {
    "kvpoll": 'kvpoll_transfers_total{cause="ok"',
    "nixl": "vllm:nixl_bytes_transferred_count",
}
"""The beginning of the series that counts each connector's successful transfers."""


class Deployment(VLLMFleet):
    """One prefill and one decode server behind vllm-router."""

    def launch(self, side: str, name: str, source: str) -> Replica:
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
            SERVER_FLAGS,
            vllm_without_spinning,
        )

    @staticmethod
    def benchmark(arguments: list[str], result_file: str) -> None:
        """Run ``vllm bench serve``. The command itself fails in the CPU package."""
        from vllm.benchmarks import serve
        from vllm.utils.argparse_utils import FlexibleArgumentParser

        parser = FlexibleArgumentParser()
        serve.add_cli_args(parser)
        serve.main(parser.parse_args([*arguments, *CLIENT_FLAGS, "--result-filename", result_file]))

    def check_transfers(self, count: int) -> None:
        """Check decode's counter. Without transfers it would compute the prompts, and not fail."""
        _, decode = self.servers
        until(lambda: metric(decode.url, TRANSFER_METRICS[self.connector]) >= count)
