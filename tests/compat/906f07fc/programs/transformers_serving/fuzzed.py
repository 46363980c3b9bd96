"""Runs handover.py and engine.py under the fuzzer: kvpoll fuzz fuzzed.py:Example

The scheduler and the paged cache of transformers are real. The fuzzer's model takes the place of
the forward pass.
"""

import contextvars
import tempfile
from typing import Any

import handover
import torch
import transformers
from engine import Engine

from kvpoll.fuzzing.api import Job, Node, OwnEngine
from kvpoll.runtime import BootstrapServer, DecodeEndpoint, PrefillEndpoint, Settings

PORT = 8998
BOOTSTRAP = f"127.0.0.1:{PORT}"
JOB = contextvars.ContextVar[Job]("job")


class Example(OwnEngine):
    title = "the transformers example"
    routes = ("prefill_lost", "decode_lost")
    options = (("reads",),)
    model: str

    @classmethod
    def prepare(cls) -> None:
        """A model with one layer gives the cache its shape."""
        library: Any = transformers
        torch.set_num_threads(1)
        sizes = {
            "hidden_size": 8,
            "intermediate_size": 8,
            "num_attention_heads": 1,
            "num_hidden_layers": 1,
        }
        cls.model = tempfile.mkdtemp()
        library.LlamaForCausalLM(library.LlamaConfig(vocab_size=1024, **sizes)).save_pretrained(
            cls.model
        )

    def create(self, node: Node) -> "Server":
        return Server(self, node.side)


class CheckedEngine(Engine):
    def __init__(self, driver: Example, side: str) -> None:
        super().__init__(driver.model, driver.case.setup.pages(side))
        self.memory, self.jobs = driver.memory, dict[str, Job]()
        self.batch.model_runner.compute_batch = self.compute
        pages = self.allocator.cache_tensor.view(-1, 2, 16, 8).view(torch.int64).numpy()
        self.memory.watch("kv", self.holders, [(pages.ctypes.data, pages.strides[0], len(pages))])
        self.words = pages.swapaxes(1, 2)

    def request(self, prompt: list[int]) -> Any:
        request = super().request(prompt)
        self.jobs[request.request_id] = JOB.get()
        return request

    def holders(self, page: int) -> list[Job] | None:
        return [
            self.jobs[name] for name, pages in self.allocator.block_table.items() if page in pages
        ] or None

    def compute(self, *_: object) -> None:
        tensors, tokens = self.batch.inputs_and_outputs, []
        for each in tensors.requests_in_batch:
            name, end = each.state.request_id, each.state.position_offset
            pages = self.allocator.block_table[name]
            token = self.memory.attend(
                self.jobs[name], self.words, pages, end - each.query_length, end
            )
            tokens += [token] * each.has_new_token
        tensors.output_ids[0, : len(tokens)] = torch.tensor(tokens)


class Server:
    """server.py without HTTP, over NIXL."""

    endpoint: PrefillEndpoint | DecodeEndpoint

    def __init__(self, driver: Example, side: str) -> None:
        self.engine, self.memory = CheckedEngine(driver, side), driver.memory
        pool, case = self.engine.pool(), driver.case
        timeouts = {"bootstrap_timeout_s": case.timeout_s, "waiting_timeout_s": case.timeout_s}
        own: dict[str, Any] = {
            "transport": "nixl",
            "options": {"reads": "reads" in case.setup.options},
        }
        own |= {
            "secret": b"only-for-virtual-processes",
            "numbers": timeouts | {"admission_timeout_s": case.timeout_s - 1},
        }
        if side == "prefill":
            BootstrapServer(port=PORT).start()
            self.endpoint = PrefillEndpoint(
                Settings(pool.layout, pool=pool, bootstrap=BOOTSTRAP, **own)
            )
            self.endpoint.wait_registered(timeout_s=30)
        else:
            self.endpoint = DecodeEndpoint(Settings(pool.layout, pool=pool, **own))

    async def run(self) -> None:
        await self.engine.run(self.endpoint.progressed)

    async def generate(self, job: Job) -> str | None:
        JOB.set(job)
        engine, endpoint, prompt = self.engine, self.endpoint, self.memory.prompt(job)
        try:
            if isinstance(endpoint, PrefillEndpoint):
                await handover.prefill(engine, endpoint, job.room, prompt)
            else:
                tokens = await handover.decode(
                    engine, endpoint, job.room, BOOTSTRAP, prompt, job.request.answer
                )
                self.memory.check_output(job, tokens)
        except handover.TransferFailed as error:
            return str(error)
        return None

    def held(self) -> dict[str, int]:
        return {
            "pages": self.engine.pages_in_use(),
            "transfers": self.endpoint.health()["transfers"],
        }
