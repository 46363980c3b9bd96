"""Small GPU operations on a pool that must not wait for the model's kernels."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from kvpoll.runtime.system.streams import own_stream


class SideStream:
    """A CUDA stream on the GPU of ``tensor``. For anything that is not on a GPU, it does nothing.

    A thread starts on the default stream, which an engine may use for its model. A copy from or to
    the host there would block the thread until the forward pass has ended.
    """

    def __init__(self, tensor: Any) -> None:
        self._stream: Any = None
        if getattr(tensor, "is_cuda", False):
            import torch

            self._cuda: Any = torch.cuda
            self._stream = own_stream(torch, tensor.device.index)

    @contextmanager
    def until_done(self) -> Iterator[None]:
        """Run the block's GPU work on this stream, and wait for it. No other stream may be using
        the same bytes.
        """
        if self._stream is None:
            yield
            return
        with self._cuda.device(self._stream.device), self._cuda.stream(self._stream):
            try:
                yield
            finally:
                self._stream.synchronize()
