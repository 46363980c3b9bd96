"""vLLM behind vllm-router. Prefill has two DP ranks under vLLM's supervisor, which needs a model
with experts.
"""

from typing import ClassVar

from support.waiting import until
from tools.day import launch
from tools.day.fleet import LIMIT_S, SIDES, SLOTS, Fleet
from tools.day.models import ADAPTER

from kvpoll.harness.servers.server import IMPORTER, Launch
from kvpoll.harness.servers.vllm import IMPORTED, ROLES, VLLM
from kvpoll.harness.workers.ports import free_port

FLAGS = [
    "--num-gpu-blocks-override", "200", "--max-num-batched-tokens", "256",
    "--shutdown-timeout", "600", "--enable-sleep-mode", "--enable-lora", "--max-lora-rank", "8",
    "--lora-target-modules", "qkv_proj",
]  # fmt: skip
SUPERVISED = [
    launch.SUPERVISED, "--data-parallel-size", "2", "--data-parallel-size-local", "2", "--enable-expert-parallel",
    "--dp-sync-interval", "2",
]  # fmt: skip
VARIABLES = {
    "VLLM_SERVER_DEV_MODE": "1", "VLLM_ALLOW_RUNTIME_LORA_UPDATING": "1", "UCX_TLS": "tcp,self", "UCX_NET_DEVICES": "lo",
}  # fmt: skip
NIXL = {"num_threads": 0, "enforce_handshake_compat": False}
"""With its check, NixlConnector refuses a replica that is started from another folder than the
updated servers.
"""

CONNECTORS = {
    "nixl": {
        "kv_connector": "NixlConnector",
        "kv_buffer_device": "cpu",
        "kv_connector_extra_config": NIXL,
    },
    "kvpoll": {
        "kv_connector": "KvpollConnector",
        "kv_connector_module_path": "kvpoll.engines.vllm",
    },
}

# Importing kvpoll's connector changes vLLM's routes, so only the servers that use it may do that.
PRELOADED = [each for each in IMPORTED if not each.startswith("kvpoll.engines")]
IMPORTER.set_forkserver_preload([*PRELOADED, "vllm.model_executor.models.qwen3_moe"])


class Replica(VLLM):
    """A server of a fleet. With two DP ranks, each has an API server, and ``url`` is that of their
    supervisor.
    """

    bootstrap_port = None

    def __init__(self, source, name, model, folder, transfer, more, main=launch.vllm):
        self.supervisor = None
        if launch.SUPERVISED in more:
            port = free_port()
            self.supervisor = f"http://127.0.0.1:{port}"
            more = [
                *more,
                "--data-parallel-supervisor-port",
                str(port),
                "--data-parallel-rpc-port",
                str(free_port()),
            ]
        super().__init__(name, model, folder, transfer, more, Launch(main, VARIABLES, source))
        self.urls = [self.url]
        if self.supervisor:
            self.urls.append(f"http://127.0.0.1:{self.port + 1}")
            self.url = self.supervisor


class VLLMFleet(Fleet):
    ENGINE = "vllm"
    BUILT_IN = "nixl"
    MODEL: ClassVar = {
        "kind": "qwen3_moe",
        "num_experts": 4,
        "num_experts_per_tok": 2,
        "moe_intermediate_size": 128,
    }
    PAUSES: ClassVar = {"keep": "keep", "drain": "wait", "abort": "abort"}
    REJECTED: ClassVar = {"by both": (2100, 4), "by one side": (1030, 4)}
    """The lengths of prompt and answer. Decode has the shorter context, so it alone rejects the
    second.
    """

    PATIENCE_S = 120

    def launch(self, side, name, source):
        transfer = {
            **CONNECTORS[self.connector],
            "kv_role": ROLES[side],
            "kv_load_failure_policy": "fail",
        }
        if (self.connector, side) == ("kvpoll", "prefill"):
            transfer["kv_connector_extra_config"] = {"bootstrap": "127.0.0.1:0"}
        more = (
            SUPERVISED
            if side == "prefill"
            else ["--max-num-seqs", str(SLOTS), "--max-model-len", "1024"]
        )
        return Replica(source, name, self.checkpoints[-1], self.folder, transfer, [*FLAGS, *more])

    def route(self, removed=None):
        """With prefill and decode, this router's API adds and removes no servers. So a new router
        takes over.
        """
        former = self.router
        self.start_router()
        # it gets a request only when prefill has answered
        if removed is not None and removed.side == "decode":
            until(lambda: not former.workers()[removed.url]["load"], limit_s=LIMIT_S)

    def probed(self, server):
        return super().probed(server) + (
            [f"{server.supervisor}/health"] if server.supervisor else []
        )

    def request(self, prompt, tokens, adapter, sampling):
        body = {
            "model": ADAPTER if adapter else "tiny",
            "prompt": prompt,
            "max_tokens": tokens,
            "temperature": 0,
        }
        return "/v1/completions", body | {"ignore_eos": True, "return_token_ids": True} | sampling

    def answer(self, body):
        (choice,) = body["choices"]
        return None if choice["finish_reason"] == "abort" else choice["token_ids"]

    def pause(self, mode, sides=SIDES):
        """With any connector, vLLM cannot clear its cache while it keeps a request that
        is loading.
        """
        self.post(f"pause?mode={mode}&clear_cache={mode != 'keep'}", sides)

    def resume(self, sides=SIDES):
        self.post("resume", sides)

    def train(self, checkpoint):
        with self.timed("stop the rollouts"):
            self.pause("wait")
        with self.timed("sleep and wake up"):
            self.post("sleep?level=1&mode=keep")
            self.post("wake_up?tags=weights")
        with self.timed("load the weights"):
            self.post(
                "collective_rpc", method="reload_weights", kwargs={"weights_path": str(checkpoint)}
            )
        self.checkpoints.append(checkpoint)
        self.post("wake_up?tags=kv_cache")
        self.resume()

    def load_adapter(self):
        self.post("v1/load_lora_adapter", lora_name=ADAPTER, lora_path=str(self.models.adapter))

    def unload_adapter(self):
        self.post("v1/unload_lora_adapter", lora_name=ADAPTER)
