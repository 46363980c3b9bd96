"""Hides AMX and AVX-512 BF16 from an engine, so that it runs as on a CPU without them.

Import this before the engine.

Both engines choose their kernels by asking ``torch.cpu``. Some kernels for these instructions take
only 16-bit floats, such as vLLM's ``causal_conv1d``, and the test servers compute in float32. The
rest of AVX-512 stays visible, because vLLM needs it for an FP8 KV cache.
"""

from __future__ import annotations

import torch


def _is_unsupported() -> bool:
    return False


for _name in dir(torch.cpu):
    if _name.startswith(("_is_amx", "_is_avx512_bf16")):
        setattr(torch.cpu, _name, _is_unsupported)
