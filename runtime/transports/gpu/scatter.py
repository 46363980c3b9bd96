"""A scatter into a strided GPU tensor that touches only the given pages, also under deterministic
algorithms.

With ``torch.use_deterministic_algorithms(True)``, ``index_copy_`` and indexed assignment copy a
target that is not contiguous, change the copy, and write all of it back
(``index_put_with_sort_kernel``). That would undo what the model has written to other pages
meanwhile. A contiguous target is changed in place.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

import numpy as np

from kvpoll.runtime.transports.gpu.cuda_device import uploaded
from kvpoll.runtime.transports.plans.ranges import Integers

if TYPE_CHECKING:
    import torch


def scatter_as_rows(plane: torch.Tensor, pages: Integers, values: torch.Tensor) -> None:
    """Queue ``plane[pages] = values`` on the current stream. The plane's last axis must be
    contiguous.

    The memory that the plane spans is viewed as one contiguous table, whose row length divides all
    strides.
    """
    *sizes, width = plane.shape
    strides = plane.stride()[:-1]
    row_length = math.gcd(width, *strides)
    span = width + sum((size - 1) * stride for size, stride in zip(sizes, strides, strict=True))
    table = plane.as_strided(size=(span // row_length, row_length), stride=(row_length, 1))

    starts = pages.astype(np.int64) * strides[0]
    for size, stride in zip(sizes[1:], strides[1:], strict=True):
        starts = np.add.outer(starts, np.arange(size) * stride)
    rows = np.add.outer(starts // row_length, np.arange(width // row_length))
    table.index_copy_(0, uploaded(rows.ravel(), plane.device), values.reshape(-1, row_length))
