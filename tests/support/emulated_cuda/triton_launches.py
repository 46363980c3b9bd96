"""Triton on the emulated GPUs: a launch of kvpoll's kernel is one queued operation.

Triton's own interpreter then runs the kernel's source. Its loads and stores go through the GPU's
address space, so a pointer outside that GPU's memory is an error.
"""

from __future__ import annotations

import threading
from functools import partial
from typing import Any

import numpy as np
import triton
from triton.runtime import interpreter

from support.emulated_cuda import memory
from support.emulated_cuda.streams import current_stream

BLOCK_WORDS = 1 << 15
"""The interpreter pays for each step of a block, and hardly for its size."""

_interpreting = threading.Lock()  # It patches ``triton.language`` meanwhile.


def install() -> None:
    """Queue kvpoll's launches from now on. Those of an engine are left alone."""
    run = triton.JITFunction.run

    def run_or_queue(kernel: Any, *arguments: Any, **named: Any) -> Any:
        if not kernel.fn.__module__.startswith("kvpoll."):
            return run(kernel, *arguments, **named)
        return _queue(kernel, *arguments, **named)

    triton.JITFunction.run = run_or_queue


def _queue(kernel: Any, table: Any, *, grid: tuple[int], **named: Any) -> None:
    stream = current_stream()
    if table.device != stream.device:
        raise RuntimeError(f"the table is on {table.device}, and the launch on {stream.device}")
    stream.gpu.launches.append(grid[0])
    # As with torch's allocator, memory that is freed now stays until this stream has got here.
    reached = memory.allocations_of(stream.gpu.index)
    stream.launch(partial(_interpret, kernel.fn, table, named["WORD"], grid, reached))


def _interpret(
    source: Any, table: Any, word_bytes: int, grid: tuple[int], reached: list[memory.Allocation]
) -> None:
    on_host = memory.backing(table).clone()
    spans = [(on_host.data_ptr(), on_host.nbytes, 0)]
    spans += [(each.address, each.nbytes, each.half) for each in reached]
    starts, sizes, shifts = np.array(sorted(spans), np.uint64).T

    def translated(access: Any, pointers: Any, *rest: Any, **named: Any) -> Any:
        which = np.searchsorted(starts, pointers.data, side="right") - 1
        if (pointers.data - starts[which] >= sizes[which]).any():
            raise RuntimeError("CUDA error: an illegal memory access was encountered")
        on_bus = interpreter.TensorHandle(pointers.data + shifts[which], pointers.dtype)
        return access(on_bus, *rest, **named)

    builder = interpreter.interpreter_builder
    with _interpreting:
        for name in ("create_masked_load", "create_masked_store"):
            setattr(builder, name, partial(translated, getattr(builder, name)))
        try:
            words = min(BLOCK_WORDS, triton.next_power_of_2(int(on_host[:4].prod())))
            blocks = min(grid[0], 2)
            interpreter.InterpretedFunction(source)[(blocks,)](on_host, word_bytes, words)
        finally:
            del builder.create_masked_load, builder.create_masked_store
