"""A prefill and a decode server of vLLM, and a client that asks one after the other.

The client does what vLLM's own proxies do: the ``kv_transfer_params`` of prefill's answer go to
decode.
"""

from __future__ import annotations

import json
import logging
import multiprocessing
import os
import re
import time
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, ClassVar, Final

from kvpoll.harness.servers import vllm_on_cpu
from kvpoll.harness.servers.server import (
    IMPORTER,
    USUAL,
    Launch,
    Pair,
    Server,
    Tokens,
    delayed,
    flag,
    on_node,
)
from kvpoll.harness.workers.ports import free_port

QUIET: Final = {
    "OMP_NUM_THREADS": "1",
    "MKL_NUM_THREADS": "1",
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",
    "VLLM_CPU_KVCACHE_SPACE": "1",
    "VLLM_NO_USAGE_STATS": "1",
    "HF_HUB_OFFLINE": "1",
    "VLLM_HOST_IP": "127.0.0.1",
    "VLLM_NIXL_SIDE_CHANNEL_HOST": "127.0.0.1",
    "VLLM_LOGGING_LEVEL": "WARNING",
    "PYTHONWARNINGS": "ignore",
}
"""Gives each server one thread, at most one GiB of KV cache, and no outside network access."""

IMPORTED: Final = [
    __name__,
    "kvpoll.harness.servers.plain_cpu",
    "vllm.entrypoints.launchers.api_server.entry",
    "vllm.v1.engine.core",
    "vllm.v1.worker.cpu_worker",
    "vllm.model_executor.models.llama",
    "vllm.model_executor.layers.quantization.online.base",
    "kvpoll.engines.vllm.connector",
]
"""The modules that the fork server imports, in this order."""

os.environ.update(QUIET)  # Before vLLM is imported.
# This silences what vLLM logs while it is imported.
logging.getLogger("vllm").addHandler(logging.NullHandler())
IMPORTER.set_forkserver_preload(IMPORTED)

ROLES: Final = {"prefill": "kv_producer", "decode": "kv_consumer"}
EXTRA: Final = "kv_connector_extra_config"
BLOCK: Final = 32
"""The tokens in a block of the KV cache."""
CACHE: Final = ("--kv-cache-memory-bytes", str(256 << 20))
"""Zeroing a whole GiB would take a third of the startup."""

EAGER_PIPELINE: Final = (
    "-cc",
    '{"backend": "eager"}',
    "--kernel-config",
    '{"enable_jit_warmup": false}',
)
"""In place of ``--enforce-eager``, which hangs a pipeline on a CPU."""

RUST_VARIABLE: Final = "VLLM_USE_RUST_FRONTEND"
BEHIND_RUST: Final = Launch(variables={RUST_VARIABLE: "1"})
"""Needs the program ``vllm-rs`` in vLLM's package. The GPU wheels have it, the CPU build not."""


def serve(arguments: list[str]) -> None:
    """The main process of a server."""
    from vllm.entrypoints.launchers.api_server import entry

    if CACHE[0] in arguments:
        os.environ.pop("VLLM_CPU_KVCACHE_SPACE", None)  # It would override the flag.
    delay_any_model()
    vllm_on_cpu.install(arguments)
    fork = multiprocessing.get_context("fork")
    multiprocessing.get_context = lambda method=None: fork  # type: ignore[assignment]
    if "--headless" in arguments or os.environ.get(RUST_VARIABLE) == "1":
        # Only ``vllm serve`` starts these, and the command itself fails in the CPU package.
        from vllm.entrypoints.cli.serve import ServeSubcommand
        from vllm.utils.argparse_utils import FlexibleArgumentParser

        parser = FlexibleArgumentParser()
        command = ServeSubcommand()
        command.subparser_init(parser.add_subparsers())
        command.cmd(parser.parse_args(["serve", *arguments[1:]]))
    else:
        entry.main()


def delay_any_model() -> None:
    """Have ``Server.slow_down`` reach the model, whichever class this release serves it with."""
    from vllm.v1.worker.cpu_worker import CPUWorker

    load = CPUWorker.load_model

    def load_and_delay(worker: CPUWorker, *args: object, **kwargs: object) -> None:
        load(worker, *args, **kwargs)
        model_class = type(worker.get_model())
        # ``forward`` may be compiled, and a compiled function cannot sleep.
        model_class.__call__ = delayed(model_class.__call__)

    CPUWorker.load_model = load_and_delay


class VLLM(Server):
    """One vLLM server.

    * transfer: its ``--kv-transfer-config``, if any.
    * more: arguments.
    """

    LOADS: ClassVar = "/metrics"

    def __init__(
        self,
        name: str,
        model: Path,
        folder: Path,
        transfer: Mapping[str, Any],
        more: Sequence[str],
        launch: Launch = USUAL,
    ) -> None:
        super().__init__(name, folder, launch)
        arguments = [
            *("--model", str(model)),
            *("--served-model-name", "tiny"),
            *("--host", "127.0.0.1"),
            *("--port", str(self.port)),
            *("--dtype", "float32"),
            *("--max-model-len", "2048"),
            *("--block-size", str(BLOCK)),
            *("--max-num-seqs", "8"),
            *CACHE,
            *more,
        ]
        is_pipeline = flag(more, "--pipeline-parallel-size") > 1
        node = flag(more, "--node-rank", 0)
        arguments += EAGER_PIPELINE if is_pipeline else ["--enforce-eager"]
        if EXTRA in transfer:
            transfer = {**transfer, EXTRA: on_node(transfer[EXTRA], node)}
        if transfer:
            arguments += ["--kv-transfer-config", json.dumps(transfer)]
        node_count = flag(more, "--nnodes")
        if node_count > 1 and node == 0:
            rendezvous = ["--master-addr", "127.0.0.1", "--master-port", str(free_port())]
            arguments += rendezvous
            for rank in range(1, node_count):
                of_node = [*more, *rendezvous, "--node-rank", str(rank), "--headless"]
                self.nodes.append(VLLM(name, model, folder, transfer, of_node, launch))
        variables = {"VLLM_NIXL_SIDE_CHANNEL_PORT": str(free_port())}
        if flag(more, "--data-parallel-size") > 1:
            # vLLM 0.36 wants a NUMA node for each DP rank, unless this has any value.
            variables["VLLM_CPU_SIM_MULTI_NUMA"] = "0"
        if launch.source:
            # 0.10.0 refuses the plugin of vllm-router, which may share this environment.
            variables["VLLM_PLUGINS"] = "kvpoll"
        self.start(serve, arguments, variables)

    async def complete(
        self, prompt: Tokens, count: int, kv: Any = None, **more: Any
    ) -> dict[str, Any]:
        """POST to ``/v1/completions``, and return the response. Raises Refused."""
        body = {
            "model": "tiny",
            "prompt": prompt,
            "max_tokens": count,
            "temperature": 0,
            "ignore_eos": True,
            "return_token_ids": True,
            "kv_transfer_params": kv,
            **more,
        }
        response: dict[str, Any] = await self.post("/v1/completions", body)
        return response

    def read_held(self, text: str) -> int:
        used = re.findall(r"^vllm:kv_cache_usage_perc\{.*\} (\S+)", text, re.MULTILINE)
        blocks = re.search(r'^vllm:cache_config_info\{.*num_gpu_blocks="(\d+)"', text, re.MULTILINE)
        assert used, "vLLM has renamed its metric of cache usage"
        assert blocks is not None, "vLLM has renamed its metric of the cache's size"
        return round(sum(map(float, used)) * int(blocks[1])) * BLOCK


class VLLMPair(Pair):
    """A pair of vLLM servers.

    * connector: one of ``CONNECTORS``, or "module:class".
    * options: kvpoll's options, on both sides.
    * policy: vLLM's ``kv_load_failure_policy``.
    * arguments: further engine arguments for "prefill" and "decode".
    * role: the ``kv_role`` of both, instead of producer and consumer.
    * rust: which of "prefill" and "decode" run behind vLLM's Rust frontend.
    """

    CONNECTORS: ClassVar = ("kvpoll", "nixl")
    ROOMLESS: ClassVar = ("nixl",)
    LONGEST: ClassVar = 2000
    CAN_ABORT: ClassVar = False

    def __init__(
        self,
        model: Path,
        folder: Path,
        connector: str = "kvpoll",
        options: Mapping[str, Any] | None = None,
        policy: str = "recompute",
        arguments: Mapping[str, Sequence[str]] | None = None,
        role: str = "",
        rust: Collection[str] = (),
    ) -> None:
        super().__init__()
        self.model = model
        self.folder = folder
        self.connector = connector
        self.options = options or {}
        self.policy = policy
        self.arguments = arguments or {}
        self.role = role
        self.rust = rust
        self.bootstrap = f"127.0.0.1:{free_port()}"
        self.prefill = self.start("prefill")
        self.decode = self.start("decode")

    def start(self, name: str, *more: str) -> VLLM:
        arguments = [*self.arguments.get(name, ()), *more]
        launch = BEHIND_RUST if name in self.rust else USUAL
        return self.adopt(
            VLLM(name, self.model, self.folder, self.transfer_config(name), arguments, launch)
        )

    def transfer_config(self, name: str) -> dict[str, Any]:
        """The ``--kv-transfer-config`` of "prefill" or "decode"."""
        role = {"kv_role": self.role or ROLES[name], "kv_load_failure_policy": self.policy}
        if self.connector == "nixl":
            # The threads of NIXL's pool spin, and would take the cores from the model.
            return {
                "kv_connector": "NixlConnector",
                "kv_buffer_device": "cpu",
                **role,
                EXTRA: {"num_threads": 0},
            }
        path = self.connector
        if path == "kvpoll":
            path = "kvpoll.engines.vllm:KvpollConnector"
        module, _, class_name = path.partition(":")
        own = {}
        if not self.role:
            own = {"bootstrap": self.bootstrap} if name == "prefill" else {"name": "D0"}
        return {
            "kv_connector": class_name,
            "kv_connector_module_path": module,
            **role,
            EXTRA: {**own, "trace": str(self.folder / f"{name}.jsonl"), **self.options},
        }

    async def single(self, prompt: Tokens, count: int) -> Tokens:
        """Generate on prefill alone.

        A fresh cache salt keeps this request from sharing a prefix with any other.
        """
        assert isinstance(self.prefill, VLLM)
        return self.tokens(
            await self.prefill.complete(prompt, count, cache_salt=str(time.monotonic_ns()))
        )

    async def first(self, prompt: Tokens, room: int | None = None) -> dict[str, Any]:
        """Run prefill's half of a request, and return the ``kv_transfer_params`` for decode."""
        assert isinstance(self.prefill, VLLM)
        unknown = dict.fromkeys(
            ("remote_engine_id", "remote_block_ids", "remote_host", "remote_port")
        )
        request = unknown | {"do_remote_decode": True, "do_remote_prefill": False, "room": room}
        response = await self.prefill.complete(prompt, 1, request)
        params: dict[str, Any] = response["kv_transfer_params"]
        return params

    async def answer(
        self, prompt: Tokens, count: int, room: int | None = None, **more: Any
    ) -> dict[str, Any]:
        assert isinstance(self.decode, VLLM)
        params = await self.first(prompt, room)
        self.before_decode()
        return await self.decode.complete(prompt, count, params, **more)

    def tokens(self, answer: dict[str, Any]) -> Tokens:
        return list(answer["choices"][0]["token_ids"])
