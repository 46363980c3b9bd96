"""A pair of vLLM servers with NixlConnector and the watcher."""

from importlib import import_module
from pathlib import Path

# sets the environment of vLLM's import
from kvpoll.harness.servers.vllm import BEHIND_RUST, VLLM, VLLMPair, serve

# isort: split
import kvpoll
from kvpoll.harness.servers.server import Launch

FLAGS = ("--max-num-batched-tokens", "32", "--num-gpu-blocks-override", "200")


def serve_with_nixl(arguments):
    import_module("tools.confirm.nixl_on_cpu")
    serve(arguments)


class StockPair(VLLMPair):
    """recordings: the folder of KVPOLL_WATCH."""

    def __init__(self, model, folder, arguments=None, rust=(), recordings=None):
        self.recordings = recordings or folder / "watch"
        super().__init__(model, folder, "nixl", None, "fail", arguments, rust=rust)

    def start(self, name, *more):
        variables = {"KVPOLL_WATCH": str(self.recordings)}
        # vLLM 0.36 wants a NUMA node for each DP rank, unless this has any value.
        variables["VLLM_CPU_SIM_MULTI_NUMA"] = "0"
        if name in self.rust:
            variables |= BEHIND_RUST.variables
        arguments = [*FLAGS, *self.arguments.get(name, ()), *more]
        # The fork server has loaded vLLM's plugins and kvpoll's connector, so each gets a new process.
        launch = Launch(serve_with_nixl, variables, source=str(Path(kvpoll.__file__).parents[1]))
        config = self.transfer_config(name)
        return self.adopt(VLLM(name, self.model, self.folder, config, arguments, launch))
