"""The models, the reference answers and the comparison for both engines' deployment tests."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path
from typing import Any

from engines.support.asking import answered, is_free
from engines.support.page_probe import recorded

from kvpoll.harness.servers.model import make
from kvpoll.harness.servers.server import Pair, Server, Tokens, prompt, running

COUNT = 8
BEGIN = prompt(128, "begin")
PROMPTS = [prompt(5), prompt(127), prompt(301), prompt(64, "a", BEGIN), prompt(37, "b", BEGIN)]
"""Less than a page; one token short of a page; several chunks; and two with the same beginning."""

MLA = {
    "num_key_value_heads": 4, "kv_lora_rank": 512, "q_lora_rank": None, "qk_rope_head_dim": 64, "qk_nope_head_dim": 128,
    "v_head_dim": 128, "first_k_dense_replace": 4, "moe_layer_freq": 1, "n_routed_experts": 8, "num_experts_per_tok": 2, "n_group": 1, "topk_group": 1,
    "rope_parameters": {
        "rope_type": "yarn", "rope_theta": 10000.0, "factor": 4.0, "original_max_position_embeddings": 4096,
        "beta_fast": 32.0, "beta_slow": 1.0, "mscale": 1.0, "mscale_all_dim": 1.0,
    },
}  # fmt: skip
MODELS: dict[str, dict[str, Any]] = {
    "llama": {},
    "one-kv-head": {"num_key_value_heads": 1},
    "draft": {"num_hidden_layers": 1, "num_key_value_heads": 1, "seed": 5},
    "qwen3": {"kind": "qwen3"},
    "mla": {"kind": "deepseek_v3", **MLA},
    "window": {"kind": "mistral", "sliding_window": 64},
    "some-windows": {"sliding_window": 64, "layer_types": ["sliding_attention", "full_attention"] * 2},
    "lfm2": {"kind": "lfm2", "layer_types": ["conv", "full_attention"] * 2, "block_auto_adjust_ff_dim": False},
    "granite": {
        "kind": "granitemoehybrid", "layer_types": ["mamba", "attention"] * 2, "num_local_experts": 0,
        "num_experts_per_tok": 0, "shared_intermediate_size": 512, "mamba_n_heads": 8, "mamba_d_head": 64,
        "mamba_d_state": 16, "mamba_n_groups": 2, "mamba_chunk_size": 64, "position_embedding_type": "rope",
        "attention_multiplier": 0.125,
    },
}  # fmt: skip

ROOMS = count(1001)


class Models:
    """Makes each model once, and asks a single server for its answers once.

    single(model, name): starts that server.
    tokens(response): returns the tokens in its response.
    """

    def __init__(
        self, folder: Path, single: Callable[[Path, str], Server], tokens: Callable[[Any], Tokens]
    ) -> None:
        self.folder = folder
        self._single = single
        self._tokens = tokens
        self._answers: dict[str, list[Tokens]] = {}

    def path(self, name: str) -> Path:
        """Return the folder of a model, which is made at its first use."""
        if not (self.folder / name).exists():
            make(self.folder / name, **MODELS[name])
        return self.folder / name

    def answers(self, name: str) -> list[Tokens]:
        """Return a single server's answers to ``PROMPTS``."""
        if name not in self._answers:
            with running(self._single(self.path(name), name)) as server:
                self._answers[name] = [
                    self._tokens(asyncio.run(server.complete(asked, COUNT))) for asked in PROMPTS
                ]
            for answer in self._answers[name]:
                assert len(set(answer)) > 2, "a model that repeats itself proves nothing"
        return self._answers[name]


def served(pair: Pair, **more: Any) -> list[Tokens | str]:
    """Send all prompts at once, with cold and then with warm caches, and return the answers.

    Asserts that both rounds agree, and that decode has received the bytes that prefill sent. If a
    request fails, its round is returned at once, with the error in place of its tokens.
    """

    def ask(asked: Tokens, room: int) -> Tokens | str:
        return answered(pair, asked, COUNT, room=room, **more)

    rounds = []
    for is_cold in (True, False):
        rooms = [next(ROOMS) for _ in PROMPTS]
        with ThreadPoolExecutor(len(PROMPTS)) as pool:
            answers = list(pool.map(ask, PROMPTS, rooms))
        if any(isinstance(answer, str) for answer in answers):
            return answers
        rounds.append(answers)
        for room in rooms:
            sent, received = recorded(pair.folder, room)
            assert sent == received
            if is_cold:
                assert received
    cold_answers, warm_answers = rounds
    assert is_free(pair.prefill, 20)
    assert is_free(pair.decode, 20)
    assert cold_answers == warm_answers
    return cold_answers
