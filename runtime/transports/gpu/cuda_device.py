"""The GPU of a transport, through torch: selecting it, viewing its memory, and queueing copies.

All copies run on the transport's own stream, so they neither wait for the model nor delay it.
torch is optional, and is imported only when a region is on a GPU.
"""

from __future__ import annotations

import ctypes
import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from typing import TYPE_CHECKING, Any, NamedTuple

from numpy.typing import NDArray

from kvpoll.runtime.system import graph_capture, threads
from kvpoll.runtime.system.streams import own_stream
from kvpoll.runtime.transports.interface import Region, TransportError
from kvpoll.runtime.transports.plans.ranges import Space
from kvpoll.spec.source import BadInput

if TYPE_CHECKING:
    from torch import Tensor, UntypedStorage
    from torch import device as Device  # noqa: N812
    from torch.cuda import Event

Wait = Callable[[], None]
"""Waits for some queued copies, and for no later ones."""


class Mapped(NamedTuple):
    """Memory of one region as this process sees it. ``tensor`` is its uint8 tensor on a GPU."""

    address: int
    nbytes: int
    keep: Any
    tensor: Any = None


class Staged(NamedTuple):
    """Two uint8 tensors of one size: pinned host memory or None, and scratch memory on the GPU."""

    pinned: Any
    scratch: Tensor


def space_of(regions: Sequence[Mapped]) -> Space:
    """Return the offset space of these regions."""
    return Space(
        sizes=[each.nbytes for each in regions],
        addresses=[each.address for each in regions],
        on_device=[index for index, each in enumerate(regions) if each.tensor is not None],
    )


def torch_with_cuda(user: str) -> Any:
    """The module torch. Raises BadInput, which names ``user``, unless it has a GPU."""
    try:
        import torch
    except ImportError:
        raise BadInput(f"{user} needs torch with CUDA; pip install torch") from None
    if not torch.cuda.is_available():
        build = (
            f"has CUDA {torch.version.cuda}, check nvidia-smi"
            if torch.version.cuda
            else "is built without CUDA"
        )
        raise BadInput(f"{user} finds no GPU: torch {torch.__version__} {build}")
    return torch


class CudaDevice:
    """One GPU, through torch; ``index`` is its number in this process, None for the current one."""

    kind = "cuda"

    def __init__(self, index: int | None = None, user: str = "the transport cuda_ipc") -> None:
        self.torch = torch_with_cuda(user)
        self.index: int = self.torch.cuda.current_device() if index is None else index
        self.device: Device = self.torch.device("cuda", self.index)
        self.stream: Any = own_stream(self.torch, self.index)

    def byte_view(
        self, storage: UntypedStorage, device: Device, offset: int, nbytes: int
    ) -> Tensor:
        """View a part of a storage as a uint8 tensor."""
        empty = self.torch.empty(0, dtype=self.torch.uint8, device=device)
        view: Tensor = empty.set_(storage, offset, (nbytes,))
        return view

    def own(self, regions: Sequence[Region]) -> list[Mapped]:
        """View this process's GPU regions as uint8 tensors. Raises TransportError."""
        found = []
        for index, region in enumerate(regions):
            tensor = region.keep
            if region.kind == "host":
                found.append(Mapped(region.address, region.nbytes, tensor))
                continue
            if not (isinstance(tensor, self.torch.Tensor) and tensor.device == self.device):
                raise TransportError(
                    f"region {index} must keep the tensor on {self.device} whose memory it is"
                )
            storage = tensor.untyped_storage()
            offset = region.address - storage.data_ptr()
            if offset < 0 or offset + region.nbytes > storage.nbytes():
                raise TransportError(
                    f"region {index} reaches beyond the storage of the tensor that it keeps"
                )
            whole = self.byte_view(storage, self.device, offset, region.nbytes)
            found.append(Mapped(region.address, region.nbytes, tensor, whole))
        return found

    def buffers(self, nbytes: int, is_pinned: bool) -> Staged:
        """Allocate one bounce buffer, with or without its half on the host."""
        with self.until_done():
            scratch = self.torch.empty(nbytes, dtype=self.torch.uint8, device=self.device)
            pinned = None
            if is_pinned:
                pinned = self.torch.empty(
                    nbytes, dtype=self.torch.uint8, device="cpu", pin_memory=True
                )
            return Staged(pinned=pinned, scratch=scratch)

    def start_download(self, gather: Callable[[], None], staged: Staged, nbytes: int) -> Wait:
        """Queue the kernels that fill the scratch memory, and one copy to the pinned memory."""
        with self.queued() as event:
            gather()
            staged.pinned[:nbytes].copy_(staged.scratch[:nbytes], non_blocking=True)
        return partial(event.synchronize)

    def start_upload(self, scatter: Callable[[], None], staged: Staged, nbytes: int) -> Wait:
        """Queue one copy from the pinned to the scratch memory, and the kernels that empty that."""
        with self.queued() as event:
            staged.scratch[:nbytes].copy_(staged.pinned[:nbytes], non_blocking=True)
            scatter()
        return partial(event.synchronize)

    @contextmanager
    def until_done(self) -> Iterator[None]:
        """Queue the block's work on the transport's stream, and wait for it, also on an error."""
        with self.queued() as event:
            yield
        event.synchronize()

    @contextmanager
    def queued(self) -> Iterator[Event]:
        """Queue the block's work on the transport's stream. Yields the event that follows it."""
        cuda = self.torch.cuda
        # An engine makes its cache in inference mode, and torch refuses to write to such a tensor
        # outside it. The mode is per thread.
        with cuda.device(self.device), cuda.stream(self.stream), self.torch.inference_mode():
            # A wait for an ordinary event spins, which would starve the engine's own threads.
            event = cuda.Event(blocking=True)
            try:
                yield event
            except BaseException:
                # The caller will report that nothing moves, so what was queued has to end first.
                event.record(self.stream)
                event.synchronize()
                raise
            event.record(self.stream)


def index_of(regions: Sequence[Region]) -> int | None:
    """Return the number of the regions' GPU, or None if none of them keeps a tensor on a GPU."""
    for region in regions:
        if region.kind == "cuda":
            device = getattr(region.keep, "device", None)
            if device is not None and str(device) != "cpu":
                return int(device.index or 0)
    return None


def selector(regions: Sequence[Region]) -> Callable[[], None] | None:
    """Return the function that prepares a new thread for the regions' GPU; None for host memory.

    A new thread starts on GPU 0, and its first event query or library call would open a context
    there. It also starts in a mode in which such a call would invalidate the engine's graph
    capture.
    """
    index = index_of(regions)
    if index is None:
        return None
    select_device = partial(torch_with_cuda("CUDA memory").cuda.set_device, index)

    def prepare_thread() -> None:
        select_device()
        if not graph_capture.relax_this_thread():
            _warn_of_capture_mode()

    return prepare_thread


@cache
def _warn_of_capture_mode() -> None:
    logging.getLogger("kvpoll.runtime").warning(
        "kvpoll cannot relax the capture mode of its threads, "
        "so a transfer can invalidate a CUDA graph capture; "
        'capture before serving, or with capture_error_mode="thread_local"'
    )


@contextmanager
def selected(regions: Sequence[Region]) -> Iterator[None]:
    """Select the regions' GPU during the block, and for good in the threads that it starts."""
    with ExitStack() as stack:
        if (index := index_of(regions)) is not None:
            stack.enter_context(torch_with_cuda("CUDA memory").cuda.device(index))
            stack.enter_context(threads.starting_with(selector(regions)))
        yield


def device_of(regions: Sequence[Region]) -> CudaDevice | None:
    """The GPU that holds these regions; None for host memory."""
    on_device = any(region.kind == "cuda" for region in regions)
    return CudaDevice(index_of(regions), "CUDA memory") if on_device else None


def peek(pieces: Sequence[Region], device: CudaDevice | None) -> bytes:
    """Return some short pieces of memory, end to end. It waits only for the transport's stream."""
    if device is None:
        return b"".join(ctypes.string_at(each.address, each.nbytes) for each in pieces)
    contents = []
    with device.until_done():
        for piece in device.own(pieces):
            if piece.tensor is None:
                contents.append(ctypes.string_at(piece.address, piece.nbytes))
            else:
                contents.append(piece.tensor.cpu().numpy().tobytes())
    return b"".join(contents)


def uploaded(numbers: NDArray[Any], device: Device) -> Tensor:
    """Return an array as a tensor on a device."""
    import torch

    tensor = torch.from_numpy(numbers)
    if device.type != "cuda":
        return tensor
    # A copy from pageable memory would wait for all the work that is under way.
    return tensor.pin_memory().to(device, non_blocking=True)
