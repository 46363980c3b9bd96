"""vLLM's connector, in a server whose BLIP-2 has M-RoPE. vLLM's own models with M-RoPE need
torchvision.
"""

import torch
from vllm.model_executor.models.blip2 import Blip2ForConditionalGeneration

from kvpoll.engines.vllm.connector import KvpollConnector

__all__ = ["KvpollConnector"]

SIDE = 8


def positions(model, input_tokens, mm_features, **more):
    """An image is a square of tokens, which takes as many positions as one of its sides."""
    found = torch.arange(len(input_tokens)).repeat(3, 1)
    for place in (each.mm_position for each in mm_features):
        cells, end = torch.arange(place.length), place.offset + place.length
        found[:, place.offset : end] = found[0, place.offset] + torch.stack(
            [cells * 0, cells // SIDE, cells % SIDE]
        )
        found[:, end:] -= place.length - SIDE
    return found, int(found.max()) + 1 - len(input_tokens)


Blip2ForConditionalGeneration.supports_mrope = True
Blip2ForConditionalGeneration.get_mrope_input_positions = positions
