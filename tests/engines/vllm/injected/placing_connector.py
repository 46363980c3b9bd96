"""vLLM's connector, in a server whose BLIP-2 has M-RoPE. vLLM's M-RoPE models need torchvision."""

import torch
from vllm.model_executor.models.blip2 import Blip2ForConditionalGeneration

from kvpoll.engines.vllm.connector import KvpollConnector

__all__ = ["KvpollConnector"]

SIDE = 8


def positions(model, input_tokens, mm_features, **more):
    """Return the (time, row, column) positions of a prompt, and the offset of later tokens.

    An image is a square of tokens, which takes as many positions as one of its sides.
    """
    by_axis = torch.arange(len(input_tokens)).repeat(3, 1)
    for feature in mm_features:
        image = feature.mm_position
        end = image.offset + image.length
        cells = torch.arange(image.length)
        within_image = torch.stack([cells * 0, cells // SIDE, cells % SIDE])
        by_axis[:, image.offset : end] = by_axis[0, image.offset] + within_image
        by_axis[:, end:] -= image.length - SIDE
    return by_axis, int(by_axis.max()) + 1 - len(input_tokens)


Blip2ForConditionalGeneration.supports_mrope = True
Blip2ForConditionalGeneration.get_mrope_input_positions = positions
