"""A tiny model with random weights and a tokenizer of numbered words, for a laptop's CPU."""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final

import torch
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import AutoConfig, AutoModelForCausalLM, PreTrainedTokenizerFast
from transformers.utils.logging import disable_progress_bar

from kvpoll.harness.servers.server import WORDS, Tokens

SIZES: Final = {
    "vocab_size": WORDS,
    "hidden_size": 256,
    "intermediate_size": 512,
    "num_hidden_layers": 4,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 64,
    "max_position_embeddings": 16384,
    "bos_token_id": 1,
    "eos_token_id": 2,
    "pad_token_id": 0,
    "tie_word_embeddings": False,
    "initializer_range": 0.08,
    "dtype": "float32",
}

STRONGER: Final = {
    "q_proj.weight": 2,
    "k_proj.weight": 2,
    "v_proj.weight": 3,
    "q_norm.weight": 6,
    "conv.conv.weight": 6,
}
"""Factors for the weights whose names end so.

With the usual weights a random model soon repeats one token, and a small error in its KV would go
unseen.
"""

ROUNDING: Final = 1e-3
"""Logits that are closer than this are a tie.

float32 puts them up to 2e-4 off, depending on the batch.
"""


def exact(folder: Path) -> Any:
    """The model in a folder, in float64 and without an engine."""
    return AutoModelForCausalLM.from_pretrained(
        folder, dtype=torch.float64, experts_implementation="eager"
    ).eval()


def shortfall(folder: Path, prompt: Tokens, answer: Tokens) -> float:
    """Return the most by which the logit of an answer's token is below the best one, in float64."""
    return shortfall_in(exact(folder), prompt, answer)


def shortfall_in(model: Any, prompt: Tokens, answer: Tokens) -> float:
    """``shortfall`` for a result of ``exact``."""
    with torch.no_grad():
        # [answer, words]
        logits = model(torch.tensor([prompt + answer[:-1]])).logits[0, len(prompt) - 1 :]
    return float((logits.amax(1) - logits[range(len(answer)), answer]).max())


def make(folder: Path, seed: int = 11, kind: str = "llama", **settings: Any) -> None:
    """Write a model to a folder. By default it has ``SIZES``, which gives 2.9 million weights.

    * kind: a ``model_type`` of transformers.
    * settings: overrides of its configuration.
    """
    disable_progress_bar()
    torch.manual_seed(seed)
    model = AutoModelForCausalLM.from_config(AutoConfig.for_model(kind, **SIZES | settings)).eval()
    with torch.no_grad():
        for name, weights in model.named_parameters():
            factors = [factor for end, factor in STRONGER.items() if name.endswith(end)]
            if factors:
                weights.mul_(factors[0])
    model.save_pretrained(folder)
    words = {"<pad>": 0, "<s>": 1, "</s>": 2, "<unk>": 3}
    words |= {f"w{number}": number for number in range(4, WORDS)}
    tokenizer = Tokenizer(models.WordLevel(words, unk_token="<unk>"))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    special = {"bos_token": "<s>", "eos_token": "</s>", "unk_token": "<unk>", "pad_token": "<pad>"}
    PreTrainedTokenizerFast(tokenizer_object=tokenizer, **special).save_pretrained(folder)
