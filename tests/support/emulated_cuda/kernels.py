"""The CUDA backend of torch's dispatcher: an operator queues its CPU version on a stream."""

from __future__ import annotations

import math
import warnings
import weakref
from functools import partial
from typing import Any

import torch
from torch.utils import _pytree

from support.emulated_cuda import graphs
from support.emulated_cuda.memory import Allocation, backing
from support.emulated_cuda.streams import GPUS, current_gpu, current_stream, index_of

aten = torch.ops.aten

VIEWS = (
    aten.view.default,
    aten.as_strided.default,
    aten._reshape_alias.default,
    aten.unfold.default,
)
TAKE_HOST_INDICES = (aten.index.Tensor_out, aten._index_put_impl_.default)
SCATTERS = (aten.index_copy, aten.index_copy_, aten._index_put_impl_, aten.scatter, aten.scatter_)
RETURN_TO_HOST = (aten._local_scalar_dense.default, aten.equal.default)

_pinned: weakref.WeakSet[torch.UntypedStorage] = weakref.WeakSet()


def register() -> list[torch.library.Library]:
    """Register the kernels. They stay registered as long as the result is kept."""
    specific = torch.library.Library("aten", "IMPL")
    fallback = torch.library.Library("_", "IMPL")
    on_cpu = torch.DispatchKeySet(torch.DispatchKey.CPU)
    table = {}
    for operator in (*VIEWS, aten.set_.source_Storage_storage_offset):
        table[operator] = partial(operator.redispatch, on_cpu)
    for operator in (aten.arange.default, aten.arange.start, aten.arange.start_step):
        table[operator] = partial(_arange, operator)
    table |= {
        aten.empty.memory_format: _empty,
        aten.empty_strided.default: _empty,
        aten.copy_.default: _copy,
        aten.index_select.default: _index_select,
        aten.floor_divide.default: partial(torch.div, rounding_mode="floor"),
    }
    with warnings.catch_warnings(action="ignore"):
        for operator, kernel in table.items():
            specific.impl(operator, kernel, "CUDA")
    fallback.fallback(_launch, "CUDA")
    return [specific, fallback]


def pin(tensor: torch.Tensor) -> torch.Tensor:
    """Mark a CPU tensor's memory as pinned, which takes a context."""
    graphs.check_allocation("cudaHostAlloc")
    current_gpu().use()
    _pinned.add(tensor.untyped_storage())
    return tensor


def _empty(
    size: Any, stride: Any = None, *, dtype: Any = None, device: Any = None, **ignored: Any
) -> torch.Tensor:
    graphs.check_allocation("cudaMalloc")
    dtype = dtype or torch.get_default_dtype()
    stride = stride or [math.prod(size[at + 1 :]) for at in range(len(size))]
    last_element = 0
    if all(size):
        last_element = sum((count - 1) * step for count, step in zip(size, stride, strict=True))
    gpu = GPUS[index_of(device)].use()
    memory = Allocation(gpu.index, (last_element + 1) * dtype.itemsize)
    return memory.tensor(memory.address, memory.nbytes).view(dtype).as_strided(size, stride)


def _arange(
    operator: Any, *bounds: Any, dtype: Any = None, device: Any = None, **ignored: Any
) -> torch.Tensor:
    values = operator(*bounds, dtype=dtype)
    result = _empty(values.shape, dtype=values.dtype, device=device)
    current_stream(device).launch(partial(backing(result).copy_, values))
    return result


def _index_select(source: torch.Tensor, axis: int, index: torch.Tensor) -> torch.Tensor:
    shape = list(source.shape)
    shape[axis] = index.numel()
    return torch.index_select(source, axis, index, out=source.new_empty(shape))


def _copy(target: torch.Tensor, source: torch.Tensor, non_blocking: bool = False) -> torch.Tensor:
    """Queue a copy. It blocks if it involves host memory, unless that is pinned and it need not.

    Between GPUs, torch orders a copy with the current streams of both.
    """
    streams = [current_stream(tensor.device) for tensor in (source, target) if tensor.is_cuda]
    copying = streams[0]
    other = streams[-1]
    if other is not copying:
        copying.wait_stream(other)
    copying.launch(partial(backing(target).copy_, backing(source)), target.nbytes)
    if other is not copying:
        other.wait_stream(copying)
    on_host = [tensor for tensor in (source, target) if not tensor.is_cuda]
    is_asynchronous = all(
        non_blocking and tensor.untyped_storage() in _pinned for tensor in on_host
    )
    if not is_asynchronous:
        copying.synchronize()
    return target


def _launch(operator: Any, *arguments: Any, **named: Any) -> Any:
    """Queue an operator that has no kernel of its own in ``register``.

    torch has allocated its result, and calls the variant that works in place or takes ``out``.
    """
    tensors = [
        each for each in _pytree.tree_leaves((arguments, named)) if isinstance(each, torch.Tensor)
    ]
    devices = {each.device for each in tensors if each.is_cuda or each.ndim}
    stream = current_stream(next(each.device for each in tensors if each.is_cuda))
    if operator in TAKE_HOST_INDICES and torch.device("cpu") in devices:
        devices.remove(torch.device("cpu"))
        stream.synchronize()  # they are copied from pageable memory
    if len(devices) > 1:
        raise RuntimeError(
            f"{operator}: expected all tensors on the same device, found {sorted(map(str, devices))}"
        )
    is_sorting_scatter = (
        operator.overloadpacket in SCATTERS and torch.are_deterministic_algorithms_enabled()
    )
    # see index_put_with_sort_kernel in torch
    if is_sorting_scatter and not arguments[0].is_contiguous():
        raise RuntimeError(
            f"{operator} would write back a copy of its whole target, and undo other streams' writes"
        )
    # An input that is also ``out`` must stay one object, or the CPU's kernel would first copy all
    # of it onto itself.
    operands = {id(each): backing(each) if each.is_cuda else each.clone() for each in tensors}
    host_arguments, host_named = _pytree.tree_map_only(
        torch.Tensor, lambda each: operands[id(each)], (arguments, named)
    )
    # Scalar tensors arrive as numbers, which this overload may refuse, so torch chooses one again.
    kernel = partial(operator.overloadpacket, *host_arguments, **host_named)
    if operator in RETURN_TO_HOST:
        stream.synchronize()
        return kernel()
    if not operator._schema.is_mutable:
        raise NotImplementedError(
            f"the emulated GPU lacks {operator}; add it to the table in register()"
        )
    stream.launch(kernel, getattr(arguments[-1], "nbytes", 0))
    return named.get("out", arguments[0])
