"""A tiny Llama with random weights and a tokenizer of numbered words, for engines that must run on a laptop's CPU."""

from __future__ import annotations

from pathlib import Path

import torch
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast
from transformers.utils.logging import disable_progress_bar

from kvpoll.staging.servers.server import WORDS


def make(folder: Path, seed: int = 11) -> None:
    """Write it there: 4 layers, 4 heads, 2 KV heads of 64, 2.9 million weights.

    With the usual weights a random model soon repeats one token, and a small mistake in its KV would go unseen; so the
    attention is made stronger.
    """
    disable_progress_bar()
    torch.manual_seed(seed)
    config = LlamaConfig(
        vocab_size=WORDS, hidden_size=256, intermediate_size=512, num_hidden_layers=4, num_attention_heads=4,
        num_key_value_heads=2, head_dim=64, max_position_embeddings=16384, bos_token_id=1, eos_token_id=2,
        pad_token_id=0, tie_word_embeddings=False, initializer_range=0.08, dtype="float32",
    )  # fmt: skip
    model = LlamaForCausalLM(config).eval()
    with torch.no_grad():
        for layer in model.model.layers:
            for weights, factor in (
                (layer.self_attn.q_proj, 2),
                (layer.self_attn.k_proj, 2),
                (layer.self_attn.v_proj, 3),
            ):
                weights.weight.mul_(factor)
    model.save_pretrained(folder)
    words = {"<pad>": 0, "<s>": 1, "</s>": 2, "<unk>": 3} | {f"w{number}": number for number in range(4, WORDS)}
    tokenizer = Tokenizer(models.WordLevel(words, unk_token="<unk>"))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    special = {"bos_token": "<s>", "eos_token": "</s>", "unk_token": "<unk>", "pad_token": "<pad>"}
    PreTrainedTokenizerFast(tokenizer_object=tokenizer, **special).save_pretrained(folder)
