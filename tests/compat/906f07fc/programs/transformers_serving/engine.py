"""The engine: transformers' continuous batching, with its paged cache and scheduler, driven from
asyncio.

It makes no transfers. It offers what any engine must offer for them: its cache as a pool, pages
that are allocated before a request runs and stay until they are freed, and a way to start from KV
that was computed elsewhere.
"""

import asyncio
import itertools
from collections.abc import Callable
from typing import Any

import torch
import transformers
from transformers.generation import continuous_batching

from kvpoll.engines.identity import weights_digest
from kvpoll.runtime import KVPool, Layout

PAGE_TOKENS, PAGES, CHUNK_TOKENS = 16, 256, 32


class Engine:
    def __init__(self, model: str, pages: int = PAGES) -> None:
        library: Any = transformers  # its continuous batching has no complete annotations
        self.model = library.AutoModelForCausalLM.from_pretrained(model, dtype=torch.float32)
        config = library.ContinuousBatchingConfig(
            page_size=PAGE_TOKENS,
            num_blocks=pages,
            max_batch_tokens=CHUNK_TOKENS,
            allow_block_sharing=False,
        )
        manager = self.model.init_continuous_batching(
            library.GenerationConfig(do_sample=False, eos_token_id=-1), config
        )
        manager.warmup()
        self.batch = manager.batch_processor
        if list(self.batch.cache.cache_allocators) != ["full_attention"]:
            raise SystemExit(
                f"{model} has layers without full attention; this example needs a model such as Llama"
            )
        self.allocator = self.batch.cache.cache_allocators["full_attention"]
        stop = self.model.generation_config.eos_token_id
        self.stop_tokens = stop if isinstance(stop, list) else [stop]
        self._ids = itertools.count()
        self._stepped = asyncio.Event()

    def pool(self) -> KVPool:
        """The cache, in place. A block of transformers holds one page of every layer."""
        layers, heads, dim = (
            self.allocator.layer_indices,
            self.allocator.num_key_value_heads,
            self.allocator.head_dim,
        )
        cache = self.allocator.cache_tensor.view(-1, len(layers), 2, PAGE_TOKENS, heads, dim)
        layout = Layout(
            layers,
            len(cache),
            PAGE_TOKENS,
            heads,
            dim,
            "float32",
            rows=32,
            model=self.model.name_or_path,
            weights=weights_digest(self.model.name_or_path),
        )
        return KVPool.adopt(layout, cache, axes="pages layers kv tokens heads dim")

    def request(self, prompt: list[int]) -> Any:
        """A request without a limit or stop token: the scheduler would free its pages if it ever
        finished.
        """
        return continuous_batching.RequestState(str(next(self._ids)), prompt, max_new_tokens=None)

    async def allocate(self, request: Any, new_tokens: int) -> list[int]:
        """Wait for all the pages that a request can need, so that it is never preempted. Returns
        the prompt's.
        """
        length = len(request.initial_tokens)
        while not self.batch.cache.can_store_request_tokens(request, length + new_tokens):
            await self._stepped.wait()
        return list(self.allocator.block_table[request.request_id][: -(-length // PAGE_TOKENS)])

    def free(self, request: Any) -> None:
        self.batch.cache.free_blocks(request.request_id)

    def pages_in_use(self) -> int:
        return sum(map(len, self.allocator.block_table.values()))

    async def compute_chunk(self, request: Any) -> tuple[list[int], int | None]:
        """Compute more of a prompt. Returns the pages that this has completed, and at the end the
        first token.
        """
        first, tokens = request.position_offset // PAGE_TOKENS, request.generated_tokens
        request.status = continuous_batching.RequestStatus.PREFILLING
        await self._run_until(
            request, lambda: tokens or request.position_offset // PAGE_TOKENS > first
        )
        end = (
            -(-len(request.initial_tokens) // PAGE_TOKENS)
            if tokens
            else request.position_offset // PAGE_TOKENS
        )
        return list(self.allocator.block_table[request.request_id][first:end]), tokens[
            0
        ] if tokens else None

    async def generate(
        self, request: Any, new_tokens: int, first_token: int | None = None
    ) -> list[int]:
        """Run a request in the batch. With ``first_token``, its pages already hold the KV of the
        prompt.
        """
        request.status = continuous_batching.RequestStatus.PREFILLING
        if first_token is not None:
            request.status = continuous_batching.RequestStatus.DECODING
            request.position_offset, request.remaining_prefill_tokens = (
                len(request.initial_tokens),
                [],
            )
            request.update_and_check_completion(first_token, None)
        tokens: list[int] = request.generated_tokens
        await self._run_until(
            request,
            lambda: len(tokens) >= new_tokens or (tokens and tokens[-1] in self.stop_tokens),
        )
        return tokens

    async def _run_until(self, request: Any, is_done: Callable[[], object]) -> None:
        self.batch.scheduler.active_requests[request.request_id] = request
        try:
            while not is_done():
                await self._stepped.wait()
        finally:
            del self.batch.scheduler.active_requests[request.request_id]

    async def run(self, on_step: Callable[[], None]) -> None:
        """The scheduler's loop. A step blocks the event loop, so nothing changes the batch while it
        runs.
        """
        tensors = self.batch.inputs_and_outputs
        while True:
            is_busy = self.batch.prepare_next_batch()
            if is_busy:
                with torch.no_grad():
                    self.batch.model_runner.compute_batch(
                        self.model, tensors.get_model_kwargs(use_padding=False)
                    )
                tensors.retrieve_device_outputs()
                self.batch.update_batch()
            on_step()
            self._stepped.set()
            self._stepped.clear()
            await asyncio.sleep(0.001 if is_busy else 0.01)
