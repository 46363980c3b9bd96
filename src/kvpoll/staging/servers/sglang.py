"""Two real SGLang servers on loopback, prefill and decode, and a client that asks both at once.

The client does what SGLang's router does: the same request goes to both, with one room. A third server answers alone.
"""

from __future__ import annotations

import asyncio
import json
import multiprocessing
import os
import random
from collections.abc import Mapping
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any, ClassVar, Final

import kvpoll.staging.servers.cpu_stubs  # noqa: F401  # before SGLang is imported, here or there
from kvpoll.staging.cluster.launcher import free_port
from kvpoll.staging.servers.server import IMPORTER, Pair, Refused, Server, Tokens, Unreached

IMPORTED: Final = [
    "kvpoll.staging.servers.cpu_stubs", "sglang.srt.entrypoints.http_server", "sglang.srt.managers.scheduler",
    "sglang.srt.models.llama", "sglang.srt.disaggregation.decode", "sglang.srt.managers.detokenizer_manager",
    "kvpoll.engines.sglang",
]  # fmt: skip
"""In this order, once."""

QUIET: Final = {
    "SGLANG_USE_CPU_ENGINE": "1", "SGLANG_HOST_IP": "127.0.0.1", "GLOO_SOCKET_IFNAME": "lo", "HF_HUB_OFFLINE": "1",
    "OMP_NUM_THREADS": "1", "MKL_NUM_THREADS": "1", "CUDA_VISIBLE_DEVICES": "", "PYTHONWARNINGS": "ignore",
    "MC_FORCE_TCP": "1", "MC_LOG_LEVEL": "ERROR",
}  # fmt: skip
"""One thread for each server, and no word to anybody outside."""

PAGE_TOKENS: Final = 16
MODES: Final = {
    "single": ["--disaggregation-mode", "null"],
    "prefill": ["--disaggregation-mode", "prefill", "--chunked-prefill-size", "128"],
    "decode": ["--disaggregation-mode", "decode", "--disaggregation-decode-retraction-backup", "cpu_tensor"],
}
"""What decode would do else with requests that it takes back needs a GPU."""

MODELS: Final = Path(getattr(find_spec("sglang"), "origin", "")).parent / "srt" / "models"
UNUSED: Final = sorted({each.stem for each in MODELS.glob("*.py")} - {"llama", "registry", "utils", "__init__"})
os.environ.update(QUIET, SGLANG_DISABLED_MODEL_ARCHS=",".join(UNUSED))  # before SGLang is imported

IMPORTER.set_forkserver_preload(IMPORTED)


def serve(arguments: list[str], mistake: str) -> None:
    """The main process of a server. mistake: a module that makes one in what it imports."""
    if "--tp-size" in arguments:  # else there may be no more ranks than sockets
        os.environ["SGLANG_CPU_OMP_THREADS_BIND"] = "|".join(["0-1"] * int(arguments[arguments.index("--tp-size") + 1]))
    if mistake:
        import_module(mistake)
    from sglang.launch_server import run_server
    from sglang.srt.plugins import load_plugins
    from sglang.srt.server_args import prepare_server_args
    from sglang.srt.utils.common import kill_itself_when_parent_died, kill_process_tree

    kill_itself_when_parent_died()
    multiprocessing.set_start_method("fork", force=True)
    multiprocessing.set_start_method = lambda *_, **__: None
    load_plugins()
    if "mooncake" in arguments:  # it copies page numbers through pinned memory, which a CPU has not
        from sglang.srt.disaggregation.mooncake.conn import MooncakeKVSender

        MooncakeKVSender.supports_host_tensor_indices = False
    try:
        run_server(prepare_server_args(arguments))
    finally:  # as SGLang's own main does; an error would wait for the end of the others, and never be told
        kill_process_tree(os.getpid(), include_parent=False)


class SGLang(Server):
    """One SGLang server. name: "prefill", "decode", or "single" for one that does both. more: arguments.
    variables: added to its environment.
    """

    LOADS: ClassVar = "/v1/loads"

    def __init__(
        self, name: str, model: Path, folder: Path, more: list[str], options: Mapping[str, Any], mistake: str = "",
        variables: Mapping[str, str] | None = None,
    ) -> None:  # fmt: skip
        super().__init__(name, folder)
        arguments = [
            "--model-path", str(model), "--device", "cpu", "--dtype", "float32", "--skip-tokenizer-init",
            "--host", "127.0.0.1", "--port", str(self.port), "--page-size", str(PAGE_TOKENS),
            "--max-total-tokens", "4096", "--max-running-requests", "8", "--attention-backend", "torch_native",
            "--sampling-backend", "pytorch", "--grammar-backend", "none", "--disable-cuda-graph",
            "--disable-overlap-schedule", "--skip-server-warmup", "--sleep-on-idle", *MODES[name], *more,
        ]  # fmt: skip
        self.start(serve, arguments, {"KVPOLL_OPTIONS": json.dumps(options), **(variables or {})}, mistake)

    def read_held(self, text: str) -> int:
        return int(json.loads(text)["loads"][0]["num_used_tokens"])

    async def complete(self, prompt: Tokens, count: int, **more: Any) -> dict[str, Any]:
        """What /generate answers. Raises Refused."""
        sampling = {"temperature": 0, "max_new_tokens": count, "ignore_eos": True}
        found: dict[str, Any] = await self.post("/generate", {"input_ids": prompt, "sampling_params": sampling, **more})
        return found


class SGLangPair(Pair):
    """connector: one of CONNECTORS. options: of kvpoll. mistake: a module that all import. variables: added to the
    environment of every server.
    """

    CONNECTORS: ClassVar = ("kvpoll", "mooncake", "nixl")
    LONGEST: ClassVar = 3500
    CAN_ABORT: ClassVar = True

    def __init__(
        self, model: Path, folder: Path, connector: str = "kvpoll", options: Mapping[str, Any] | None = None,
        mistake: str = "", variables: Mapping[str, str] | None = None,
    ) -> None:  # fmt: skip
        super().__init__()
        self.variables = variables
        self.model, self.folder, self.options, self.mistake = model, folder, options or {}, mistake
        port = free_port()
        self.bootstrap = f"127.0.0.1:{port}"
        self.backend = [
            "--disaggregation-transfer-backend", connector, "--disaggregation-bootstrap-port", str(port)
        ]  # fmt: skip
        self.third, self.prefill, self.decode = self.start("single"), self.start("prefill"), self.start("decode")
        self._others: set[asyncio.Task[Any]] = set()

    @property
    def servers(self) -> list[Server]:
        return [self.third, *super().servers]

    def start(self, name: str, *more: str) -> SGLang:
        """more: arguments of SGLang."""
        own = {"name": "D0"} if name == "decode" else {}
        options = {**own, "trace": str(self.folder / f"{name}.jsonl"), **self.options}
        return SGLang(name, self.model, self.folder, [*self.backend, *more], options, self.mistake, self.variables)

    async def single(self, prompt: Tokens, count: int) -> Tokens:
        return self.tokens(await self.third.complete(prompt, count))

    def meeting(self, room: int | None = None) -> dict[str, Any]:
        """What a request tells both sides, so that they find each other."""
        host, _, port = self.bootstrap.partition(":")
        number = random.getrandbits(62) if room is None else room
        return {"bootstrap_host": host, "bootstrap_port": int(port), "bootstrap_room": number}

    async def answer(self, prompt: Tokens, count: int, room: int | None = None, **more: Any) -> dict[str, Any]:
        """Decode answers; what prefill says is not waited for. If prefill was not reached nobody waits for decode."""
        assert isinstance(self.prefill, SGLang) and isinstance(self.decode, SGLang)
        sides, more = (self.prefill, self.decode), {**more, **self.meeting(room)}
        other, answer = (asyncio.create_task(side.complete(prompt, count, **more)) for side in sides)
        self._others.add(other)  # nobody else keeps it
        other.add_done_callback(self._forget)
        try:
            await asyncio.wait((other, answer), return_when=asyncio.FIRST_COMPLETED)
            if other.done() and isinstance(error := other.exception(), Unreached):
                answer.cancel()
                raise error
            return await answer
        except asyncio.CancelledError:
            other.cancel()
            answer.cancel()
            raise

    def _forget(self, other: asyncio.Task[Any]) -> None:
        """Whatever prefill has said."""
        self._others.discard(other)
        if not other.cancelled():
            other.exception()

    async def abort(self, name: str, rid: str) -> None:
        server = self.prefill if name == "prefill" else self.decode
        await server.post("/abort_request", {"rid": rid})

    def tokens(self, answer: dict[str, Any]) -> Tokens:
        if answer["meta_info"]["finish_reason"]["type"] == "abort":
            raise Refused(answer["meta_info"]["finish_reason"]["message"].rpartition("): ")[2])
        return list(answer["output_ids"])
