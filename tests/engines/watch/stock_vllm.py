"""A pair of vLLM servers with NixlConnector and the watcher.

Files beside the servers' logs set faults off:

* stall: no read of NIXL starts until this is removed.
* slow: each one starts 0.5 s late.
* lose: the end of a read is not reported until this is removed.
"""

import os
import time
from importlib import import_module
from pathlib import Path

# sets the environment of vLLM's import
from kvpoll.harness.servers.vllm import BEHIND_RUST, VLLM, VLLMPair, serve

# isort: split
import kvpoll
from kvpoll.harness.servers.server import DELAY, Launch

FLAGS = ("--max-num-batched-tokens", "32", "--num-gpu-blocks-override", "200")


def serve_with_nixl(arguments):
    import_module("tools.confirm.nixl_on_cpu")
    add_faults(import_module("nixl._api").nixl_agent, Path(os.environ[DELAY]).parent)
    serve(arguments)


def add_faults(agent, folder):
    transfer, check = agent.transfer, agent.check_xfer_state
    starts_s = {}

    def transfer_later(self, handle, *more):
        if not (folder / "stall").exists() and not (folder / "slow").exists():
            return transfer(self, handle, *more)
        starts_s[id(handle)] = time.monotonic() + 0.5
        return "PROC"

    def check_later(self, handle):
        if id(handle) in starts_s:
            if (folder / "stall").exists() or time.monotonic() < starts_s[id(handle)]:
                return "PROC"
            del starts_s[id(handle)]
            transfer(self, handle)
        state = check(self, handle)
        return "PROC" if (folder / "lose").exists() else state

    agent.transfer, agent.check_xfer_state = transfer_later, check_later


class StockPair(VLLMPair):
    """recordings: the folder of KVPOLL_WATCH."""

    def __init__(self, model, folder, arguments=None, rust=(), recordings=None):
        self.recordings = recordings or folder / "watch"
        super().__init__(model, folder, "nixl", None, "fail", arguments, rust=rust)

    def start(self, name, *more):
        variables = {"KVPOLL_WATCH": str(self.recordings), "VLLM_SERVER_DEV_MODE": "1"}
        # vLLM 0.36 wants a NUMA node for each DP rank, unless this has any value.
        variables["VLLM_CPU_SIM_MULTI_NUMA"] = "0"
        if name in self.rust:
            variables |= BEHIND_RUST.variables
        arguments = [*FLAGS, *self.arguments.get(name, ()), *more]
        # The fork server has loaded vLLM's plugins and kvpoll's connector, so each gets a new process.
        launch = Launch(serve_with_nixl, variables, source=str(Path(kvpoll.__file__).parents[1]))
        config = self.transfer_config(name)
        return self.adopt(VLLM(name, self.model, self.folder, config, arguments, launch))
