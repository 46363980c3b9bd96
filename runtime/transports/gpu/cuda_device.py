"""The GPU of a transport, through torch: selecting it, sharing its memory, and queueing copies.

All copies run on the transport's own stream, so they neither wait for the model nor delay it.
torch is optional, and is imported only when a region is on a GPU.
"""

from __future__ import annotations

import ctypes
import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec
import numpy as np

from kvpoll.runtime.system import graph_capture, threads
from kvpoll.runtime.system.decoding import decodable
from kvpoll.runtime.system.streams import own_stream
from kvpoll.runtime.transports.interface import Region, TransportError, one_line
from kvpoll.runtime.transports.plans.ranges import Integers, Plan, split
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


@decodable
class CudaExport(msgspec.Struct, array_like=True):
    """What another process needs to map a region.

    The fields between the GPU's ``uuid`` and the region's place within its storage are those that
    ``torch.UntypedStorage._share_cuda_`` returns.
    """

    uuid: str
    handle: bytes
    size_bytes: int
    offset_bytes: int
    counter_handle: bytes
    counter_offset: int
    event_handle: bytes
    event_sync_required: bool
    region_offset: int
    region_bytes: int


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
    """One GPU, through torch; ``index`` is its number in this process, None for the current one.

    torch's private ``_share_cuda_`` and ``_new_shared_cuda`` are what ``torch.multiprocessing``
    itself uses to pass a tensor on. The exporter must outlive what is mapped, and cannot map its
    own.
    """

    kind = "cuda"

    def __init__(self, index: int | None = None, user: str = "the transport cuda_ipc") -> None:
        self.torch = torch_with_cuda(user)
        self.index: int = self.torch.cuda.current_device() if index is None else index
        self.device: Device = self.torch.device("cuda", self.index)
        self.stream: Any = own_stream(self.torch, self.index)

    def _uuid(self, index: int) -> str:
        return str(self.torch.cuda.get_device_properties(index).uuid)

    def _byte_view(
        self, storage: UntypedStorage, device: Device, offset: int, nbytes: int
    ) -> Tensor:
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
            whole = self._byte_view(storage, self.device, offset, region.nbytes)
            found.append(Mapped(region.address, region.nbytes, tensor, whole))
        return found

    def export(self, region: Region, mapped: Mapped) -> bytes:
        """Return a region's encoded ``CudaExport``. Raises TransportError."""
        storage = mapped.keep.untyped_storage()
        try:
            _device_index, *shared = storage._share_cuda_()
        except RuntimeError as error:
            raise TransportError(
                f"cuda_ipc: the memory cannot be shared: {one_line(error)}; allocate it without "
                "expandable segments (PYTORCH_CUDA_ALLOC_CONF=expandable_segments:False)"
            ) from None
        region_offset = region.address - storage.data_ptr()
        fields = (self._uuid(self.index), *shared, region_offset, region.nbytes)
        return msgspec.msgpack.encode(fields)

    def open(self, exported: bytes) -> Mapped:
        """Map a region that another process has exported. Raises TransportError."""
        given = msgspec.msgpack.decode(exported, type=CudaExport)
        # The same GPU has another number in a process with other CUDA_VISIBLE_DEVICES.
        numbers = range(self.torch.cuda.device_count())
        index = next((number for number in numbers if self._uuid(number) == given.uuid), None)
        if index is None:
            raise TransportError(
                f"cuda_ipc: the peer's GPU {given.uuid} is not visible here: CUDA_VISIBLE_DEVICES"
            )
        try:
            storage = self.torch.UntypedStorage._new_shared_cuda(
                index,
                given.handle,
                given.size_bytes,
                given.offset_bytes,
                given.counter_handle,
                given.counter_offset,
                given.event_handle,
                given.event_sync_required,
            )
        except RuntimeError as error:
            raise TransportError(
                f"cuda_ipc: the peer's memory cannot be mapped: {one_line(error)}"
            ) from None
        tensor = self._byte_view(
            storage, self.torch.device("cuda", index), given.region_offset, given.region_bytes
        )
        return Mapped(tensor.data_ptr(), given.region_bytes, storage, tensor)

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

    def copy(self, ranges: Plan, sources: Sequence[Mapped], targets: Sequence[Mapped]) -> None:
        """Copy between regions on GPUs, and wait for the end."""
        with self.until_done():
            copy_ranges(
                ranges, [each.tensor for each in sources], [each.tensor for each in targets]
            )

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


ROWS_MAX: Final = 64
"""The most rows that a range may be cut into, on average."""

GATHERED_BYTES: Final = 8 << 20
"""The most temporary GPU memory that a copy may use."""


def uploaded(numbers: Integers, device: Device) -> Tensor:
    """Return an index as a tensor on a device."""
    import torch

    tensor = torch.from_numpy(numbers)
    if device.type != "cuda":
        return tensor
    # A copy from pageable memory would wait for all the work that is under way.
    return tensor.pin_memory().to(device, non_blocking=True)


def copy_ranges(ranges: Plan, sources: Sequence[Tensor], targets: Sequence[Tensor]) -> None:
    """Queue copies between the regions' uint8 tensors on the current stream.

    A kernel for each range would be slow. So both tensors are viewed as tables, with a row length
    that divides all offsets and lengths, and many rows move with one gather and one scatter.
    """
    region_pairs = ranges.source_region * len(targets) + ranges.target_region
    for pair in np.flatnonzero(np.bincount(region_pairs)).tolist():
        source_region, target_region = divmod(pair, len(targets))
        source = sources[source_region]
        target = targets[target_region]
        part = ranges.pick(np.flatnonzero(region_pairs == pair))
        # From here on, the part has offsets within the two tensors.
        part = part._replace(
            source=part.source - source.data_ptr(), target=part.target - target.data_ptr()
        )
        row_bytes = int(np.gcd.reduce(np.concatenate((part.source, part.target, part.nbytes))))
        count = len(part.nbytes)
        if count == 1 or part.total > ROWS_MAX * row_bytes * count:
            _copy_one_by_one(part, source, target)
        else:
            _copy_rows(split(part, row_bytes), row_bytes, source, target)


def _copy_one_by_one(part: Plan, source: Tensor, target: Tensor) -> None:
    ranges = zip(part.source.tolist(), part.target.tolist(), part.nbytes.tolist(), strict=True)
    for source_offset, target_offset, nbytes in ranges:
        values = source[source_offset : source_offset + nbytes]
        target[target_offset : target_offset + nbytes].copy_(values, non_blocking=True)


def _copy_rows(rows: Plan, row_bytes: int, source: Tensor, target: Tensor) -> None:
    source_table = source[: source.numel() // row_bytes * row_bytes].view(-1, row_bytes)
    target_table = target[: target.numel() // row_bytes * row_bytes].view(-1, row_bytes)
    at_once = max(1, GATHERED_BYTES // row_bytes)
    for first in range(0, len(rows.nbytes), at_once):
        source_rows = rows.source[first : first + at_once] // row_bytes
        target_rows = rows.target[first : first + at_once] // row_bytes
        values = source_table.index_select(0, uploaded(source_rows, source.device))
        values = values.to(target.device, non_blocking=True)
        target_table.index_copy_(0, uploaded(target_rows, target.device), values)
