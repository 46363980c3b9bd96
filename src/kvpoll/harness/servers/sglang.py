"""A prefill and a decode server of SGLang, and a client that asks both at once.

The client does what SGLang's router does: the same request goes to both, with one room. A third
server answers alone.
"""

from __future__ import annotations

import asyncio
import json
import math
import multiprocessing
import os
import random
import sys
from collections.abc import Collection, Mapping, Sequence
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any, ClassVar, Final

import kvpoll.harness.servers.cpu_stubs  # noqa: F401  # Before SGLang is imported, here or there.
from kvpoll.harness.servers.server import (
    IMPORTER,
    USUAL,
    Launch,
    Pair,
    Refused,
    Rejected,
    Server,
    Tokens,
    Unreached,
    delayed,
    flag,
    on_node,
    without_request_ids,
)
from kvpoll.harness.workers.ports import free_port
from kvpoll.statemachine.mapping import Sizes

IMPORTED: Final = [
    "kvpoll.harness.servers.cpu_stubs",
    "kvpoll.harness.servers.plain_cpu",
    "sglang.srt.entrypoints.http_server",
    "sglang.srt.managers.scheduler",
    "sglang.srt.models.llama",
    "sglang.srt.disaggregation.decode",
    "sglang.srt.managers.detokenizer_manager",
    "kvpoll.engines.sglang.backend",
]
"""The modules that the fork server imports, in this order."""

QUIET: Final = {
    "SGLANG_USE_CPU_ENGINE": "1",
    "SGLANG_HOST_IP": "127.0.0.1",
    "GLOO_SOCKET_IFNAME": "lo",
    "HF_HUB_OFFLINE": "1",
    "OMP_NUM_THREADS": "1",
    "MKL_NUM_THREADS": "1",
    "CUDA_VISIBLE_DEVICES": "",
    "PYTHONWARNINGS": "ignore",
    "MC_FORCE_TCP": "1",
    "MC_LOG_LEVEL": "ERROR",
    "TORCHDYNAMO_DISABLE": "1",
}
"""The environment: one thread for each server, and no outside network access."""

BEHIND_RUST: Final = Launch(variables={"SGLANG_RUST_SERVER": "1"})
"""That frontend needs a tokenizer. With DP attention, rank r listens on ``--port`` + r."""

PAGE_TOKENS: Final = 16
CPU: Final = [
    *("--device", "cpu"),
    *("--dtype", "float32"),
    *("--host", "127.0.0.1"),
    *("--page-size", str(PAGE_TOKENS)),
    *("--max-total-tokens", "4096"),
    *("--max-running-requests", "8"),
    *("--attention-backend", "torch_native"),
    *("--sampling-backend", "pytorch"),
    *("--grammar-backend", "none"),
    *("--cuda-graph-backend-decode", "disabled"),
    *("--cuda-graph-backend-prefill", "disabled"),
    "--sleep-on-idle",
]
"""The flags of a small server on any CPU."""

MODES: Final = {
    "single": ["--disaggregation-mode", "null"],
    "prefill": ["--disaggregation-mode", "prefill", "--chunked-prefill-size", "128"],
    "decode": [
        "--disaggregation-mode",
        "decode",
        "--disaggregation-decode-retraction-backup",
        "cpu_tensor",
    ],
}
"""The flags of each mode. Decode's default backup of retracted requests needs a GPU."""

MODELS: Final = Path(getattr(find_spec("sglang"), "origin", "")).parent / "srt" / "models"
USED: Final = {
    "llama",
    "llama_eagle",
    "qwen3",
    "deepseek_v2",
    "deepseek_nextn",
    "lfm2",
    "gemma2",
    "gpt_oss",
    "registry",
    "utils",
    "__init__",
}
UNUSED: Final = sorted({path.stem for path in MODELS.glob("*.py")} - USED)
"""SGLang would import these model files too, which slows its start."""
os.environ.update(QUIET, SGLANG_DISABLED_MODEL_ARCHS=",".join(UNUSED))  # Before SGLang is imported.

IMPORTER.set_forkserver_preload(IMPORTED)


def serve(arguments: list[str], mistake: str) -> None:
    """The main process of a server.

    mistake: the name of a module that injects a defect when it is imported.
    """
    ranks = math.prod(flag(arguments, f"--{name}-size") for name in ("tp", "pp", "dp"))
    if ranks > 1:  # Without a binding, SGLang allows only one rank for each CPU socket.
        os.environ["SGLANG_CPU_OMP_THREADS_BIND"] = "|".join(["0-1"] * ranks)
    model = Path(arguments[arguments.index("--model-path") + 1])
    import_module("kvpoll.harness.servers.cpu_kernels").install(model, arguments)
    options = json.loads(os.environ.get("KVPOLL_OPTIONS", "{}"))
    if "stage" in options:
        from kvpoll.engines.sglang.backend import CLASSES
        from kvpoll.harness.servers.bootstrap import Controlled

        CLASSES["bootstrap_server"] = Controlled.through(Path(options["trace"]).parent)
    if mistake:
        import_module(mistake)
    from sglang.launch_server import kill_process_tree, run_server
    from sglang.srt.managers.scheduler import Scheduler, kill_itself_when_parent_died
    from sglang.srt.plugins import load_plugins
    from sglang.srt.server_args import prepare_server_args

    Scheduler.run_batch = delayed(Scheduler.run_batch)
    kill_itself_when_parent_died()
    # The stdin that multiprocessing has put in its place does not exist in uvicorn's workers.
    sys.stdin = os.fdopen(0, closefd=False)
    multiprocessing.set_start_method("fork", force=True)
    multiprocessing.set_start_method = lambda *_, **__: None
    load_plugins()
    if "mooncake" in arguments:  # It copies page numbers through pinned memory, which needs a GPU.
        from sglang.srt.disaggregation.mooncake.conn import MooncakeKVSender

        MooncakeKVSender.supports_host_tensor_indices = False
    try:
        run_server(prepare_server_args(arguments))
    finally:
        # SGLang's own main does this too. Otherwise an error would wait for the children, and never
        # be printed.
        kill_process_tree(os.getpid(), include_parent=False)


class SGLang(Server):
    """One SGLang server.

    * name: "prefill", "decode", or "single" for one that does both.
    * more: further arguments of SGLang.
    * options: kvpoll's options.
    * mistake: a module that the server imports, to inject a defect.
    * variables: added to its environment.
    * has_tokenizer: whether it takes text as well as tokens.
    * port: of its API; by default a free one.
    """

    LOADS: ClassVar = "/v1/loads"

    def __init__(
        self,
        name: str,
        model: Path,
        folder: Path,
        more: list[str],
        options: Mapping[str, Any],
        mistake: str = "",
        variables: Mapping[str, str] | None = None,
        launch: Launch = USUAL,
        has_tokenizer: bool = False,
        port: int | None = None,
    ) -> None:
        super().__init__(name, folder, launch, port)
        arguments = [
            "--model-path",
            str(model),
            "--port",
            str(self.port),
            *CPU,
            *([] if has_tokenizer else ["--skip-tokenizer-init"]),
            "--skip-server-warmup",
            *MODES[name],
            *more,
        ]
        node = flag(more, "--node-rank", 0)
        node_count = flag(more, "--nnodes")
        if node_count > 1 and node == 0:
            rendezvous = ["--dist-init-addr", f"127.0.0.1:{free_port()}"]
            arguments += rendezvous
            same = (options, mistake, variables, launch, has_tokenizer)
            for rank in range(1, node_count):
                of_node = [*more, *rendezvous, "--node-rank", str(rank)]
                self.nodes.append(SGLang(name, model, folder, of_node, *same))
        environment = {"KVPOLL_OPTIONS": json.dumps(on_node(options, node)), **(variables or {})}
        self.start(serve, arguments, environment, mistake)

    def read_held(self, text: str) -> int:
        return sum(int(load["num_used_tokens"]) for load in json.loads(text)["loads"])

    async def complete(self, prompt: Tokens, count: int, **more: Any) -> dict[str, Any]:
        """POST to ``/generate``, and return the response. Raises Refused."""
        sampling = {"temperature": 0, "max_new_tokens": count, "ignore_eos": True}
        response: dict[str, Any] = await self.post(
            "/generate", {"input_ids": prompt, "sampling_params": sampling, **more}
        )
        return response


class SGLangPair(Pair):
    """A pair of SGLang servers.

    * connector: one of ``CONNECTORS``.
    * options: kvpoll's options.
    * mistake: a module that every server imports, to inject a defect.
    * variables: added to the environment of every server.
    * arguments: further engine arguments for "prefill", "decode" and "single".
    * has_single: whether to start the reference server without disaggregation.
    * rust: which of "prefill" and "decode" run behind SGLang's Rust frontend. If any does, all
      servers have a tokenizer.
    """

    CONNECTORS: ClassVar = ("kvpoll", "mooncake", "nixl")
    LONGEST: ClassVar = 3500
    CAN_ABORT: ClassVar = True
    CAN_DISTURB_BOOTSTRAP: ClassVar = True

    def __init__(
        self,
        model: Path,
        folder: Path,
        connector: str = "kvpoll",
        options: Mapping[str, Any] | None = None,
        mistake: str = "",
        variables: Mapping[str, str] | None = None,
        arguments: Mapping[str, Sequence[str]] | None = None,
        has_single: bool = True,
        rust: Collection[str] = (),
    ) -> None:
        super().__init__()
        self.variables = variables
        self.arguments = arguments or {}
        self.has_single = has_single
        self.model = model
        self.folder = folder
        self.options = options or {}
        self.mistake = mistake
        self.rust = rust
        port = free_port()
        self.bootstrap = f"127.0.0.1:{port}"
        self.backend = [
            "--disaggregation-transfer-backend",
            connector,
            "--disaggregation-bootstrap-port",
            str(port),
        ]
        # The Rust frontend serves the registry of a built-in backend on its own port.
        is_shared = "prefill" in rust and connector != "kvpoll"
        self._ports = {"prefill": port} if is_shared else {}
        if has_single:
            self.third = self.start("single")
        self.prefill = self.start("prefill")
        self.decode = self.start("decode")
        self._prefill_legs: set[asyncio.Task[Any]] = set()

    @classmethod
    def arguments_for(
        cls, prefill: Sizes, decode: Sizes, load_balance: str
    ) -> dict[str, list[str]] | None:
        """At most two ranks in each dimension. DP ranks are plain replicas of one TP rank."""
        arguments = {"prefill": ["--load-balance-method", load_balance], "decode": []}
        for side, sizes in (("prefill", prefill), ("decode", decode)):
            if sizes.cp > 1 or (sizes.dp > 1 and sizes.pp > 1):
                return None
            if sizes.dp > 1:
                arguments[side] += ["--dp-size", "2"]
                continue
            if sizes.pp > 1:
                arguments[side] += ["--pp-size", "2"]
            if sizes.tp > 1:
                arguments[side] += ["--tp-size", "2"]
        return arguments

    @property
    def servers(self) -> list[Server]:
        return [self.third, *super().servers] if self.has_single else super().servers

    def start(self, name: str, *more: str) -> SGLang:
        """Start one server. ``more`` are further arguments of SGLang."""
        own = {"name": "D0"} if name == "decode" else {}
        options = {**own, "trace": str(self.folder / f"{name}.jsonl"), **self.options}
        arguments = [*self.backend, *self.arguments.get(name, ()), *more]
        server = SGLang(
            name,
            self.model,
            self.folder,
            arguments,
            options,
            self.mistake,
            self.variables,
            launch=BEHIND_RUST if name in self.rust else USUAL,
            has_tokenizer=bool(self.rust),
            port=self._ports.get(name),
        )
        return self.adopt(server)

    async def single(self, prompt: Tokens, count: int) -> Tokens:
        return self.tokens(await self.third.complete(prompt, count))

    def meeting(self, room: int | None = None) -> dict[str, Any]:
        """The bootstrap fields of a request, by which its two sides find each leg."""
        host, _, port = self.bootstrap.partition(":")
        number = random.getrandbits(62) if room is None else room
        return {"bootstrap_host": host, "bootstrap_port": int(port), "bootstrap_room": number}

    async def answer(
        self, prompt: Tokens, count: int, room: int | None = None, **more: Any
    ) -> dict[str, Any]:
        """Return decode's response, without waiting for prefill's.

        If prefill is unreachable or rejects the request, raise at once. ``routed_dp_rank`` goes
        only to prefill.
        """
        assert isinstance(self.prefill, SGLang)
        assert isinstance(self.decode, SGLang)
        fields = more | self.meeting(room)
        decode_fields = fields | {"routed_dp_rank": None}
        prefill_leg = asyncio.create_task(self.prefill.complete(prompt, count, **fields))
        decode_leg = asyncio.create_task(self.decode.complete(prompt, count, **decode_fields))
        self._prefill_legs.add(prefill_leg)  # The event loop keeps only a weak reference.
        prefill_leg.add_done_callback(self._forget)
        try:
            await asyncio.wait((prefill_leg, decode_leg), return_when=asyncio.FIRST_COMPLETED)
            error = prefill_leg.exception() if prefill_leg.done() else None
            if not isinstance(error, Unreached | Rejected):
                return await decode_leg
            if isinstance(error, Rejected) and "dp_conflict" in str(error) and "rid" in fields:
                # Decode waits for another DP rank, so only the router can notify it.
                await self.abort("decode", fields["rid"])
            decode_leg.cancel()
            raise error
        except asyncio.CancelledError:
            prefill_leg.cancel()
            decode_leg.cancel()
            raise

    def _forget(self, leg: asyncio.Task[Any]) -> None:
        """Drop a finished request to prefill, and ignore its outcome."""
        self._prefill_legs.discard(leg)
        if not leg.cancelled():
            leg.exception()

    async def abort(self, name: str, rid: str) -> None:
        server = self.prefill if name == "prefill" else self.decode
        await server.post("/abort_request", {"rid": rid})

    def tokens(self, answer: dict[str, Any]) -> Tokens:
        finish_reason = answer["meta_info"]["finish_reason"]
        if finish_reason["type"] == "abort":
            raise Refused(without_request_ids(finish_reason["message"]))
        return list(answer["output_ids"])
