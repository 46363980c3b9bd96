"""The GPU operations of transports, through torch: sharing memory, and copies on the transport's
own stream.
"""

from __future__ import annotations

import ctypes
import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from typing import Any, Final, NamedTuple

import msgspec
import numpy as np

from kvpoll.runtime.system import graph_capture, threads
from kvpoll.runtime.system.decoding import decodable
from kvpoll.runtime.transports.interface import Region, TransportError, one_line
from kvpoll.runtime.transports.plans.ranges import Integers, Plan, split
from kvpoll.spec.source import BadInput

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
    scratch: Any


@decodable
class CudaExport(msgspec.Struct, array_like=True):
    """What ``torch.UntypedStorage._share_cuda_`` returns, the GPU's identity, and where the region
    lies inside.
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
        torch = self.torch = torch_with_cuda(user)
        self.index = torch.cuda.current_device() if index is None else index
        self.device = torch.device("cuda", self.index)
        self.stream: Any = self.torch.cuda.Stream(self.device)

    def _uuid(self, index: int) -> str:
        return str(self.torch.cuda.get_device_properties(index).uuid)

    def _bytes(self, storage: Any, device: Any, offset: int, nbytes: int) -> Any:
        return self.torch.empty(0, dtype=self.torch.uint8, device=device).set_(
            storage, offset, (nbytes,)
        )

    def own(self, regions: Sequence[Region]) -> list[Mapped]:
        """The regions on the GPU as uint8 tensors over the storages that they keep; host regions
        have no tensor.
        """
        found = []
        for place, region in enumerate(regions):
            tensor = region.keep
            if region.kind == "host":
                found.append(Mapped(region.address, region.nbytes, tensor))
                continue
            if not (isinstance(tensor, self.torch.Tensor) and tensor.device == self.device):
                raise TransportError(
                    f"region {place} must keep the tensor on {self.device} whose memory it is"
                )
            storage = tensor.untyped_storage()
            offset = region.address - storage.data_ptr()
            if offset < 0 or offset + region.nbytes > storage.nbytes():
                raise TransportError(
                    f"region {place} reaches beyond the storage of the tensor that it keeps"
                )
            whole = self._bytes(storage, self.device, offset, region.nbytes)
            found.append(Mapped(region.address, region.nbytes, tensor, whole))
        return found

    def export(self, region: Region, mapped: Mapped) -> bytes:
        """The storage's CUDA IPC handle."""
        storage = mapped.keep.untyped_storage()
        try:
            _, *shared = storage._share_cuda_()
        except RuntimeError as error:
            raise TransportError(
                f"cuda_ipc: the memory cannot be shared: {one_line(error)}; allocate it without "
                "expandable segments (PYTORCH_CUDA_ALLOC_CONF=expandable_segments:False)"
            ) from None
        place = (region.address - storage.data_ptr(), region.nbytes)
        return msgspec.msgpack.encode((self._uuid(self.index), *shared, *place))

    def open(self, exported: bytes) -> Mapped:
        """Map it. The GPU is found by identity: numbers differ with CUDA_VISIBLE_DEVICES."""
        given = msgspec.msgpack.decode(exported, type=CudaExport)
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
        tensor = self._bytes(
            storage, self.torch.device("cuda", index), given.region_offset, given.region_bytes
        )
        return Mapped(tensor.data_ptr(), given.region_bytes, storage, tensor)

    def buffers(self, nbytes: int, is_pinned: bool) -> Staged:
        """The memory of one bounce buffer, with or without its half on the host."""
        with self.until_done():
            scratch = self.torch.empty(nbytes, dtype=self.torch.uint8, device=self.device)
            if not is_pinned:
                return Staged(None, scratch)
            return Staged(
                self.torch.empty(nbytes, dtype=self.torch.uint8, device="cpu", pin_memory=True),
                scratch,
            )

    def copy(self, ranges: Plan, sources: Sequence[Mapped], targets: Sequence[Mapped]) -> None:
        """Copy between regions on GPUs."""
        with self.until_done():
            copy_ranges(
                ranges, [each.tensor for each in sources], [each.tensor for each in targets]
            )

    def start_download(self, gather: Callable[[], None], staged: Staged, nbytes: int) -> Wait:
        """Queue the kernels that fill the scratch memory, and one copy from there to the pinned
        memory.
        """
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
        """Work on the transport's own stream. Whether it succeeds or fails, nothing moves any more
        afterwards.
        """
        with self.queued() as event:
            yield
        event.synchronize()

    @contextmanager
    def queued(self) -> Iterator[Any]:
        """Queue work on the transport's own stream, and yield the event of its end. After an error
        it is waited for.

        Inference mode is per thread, and only in it may tensors be written that an engine has made
        in it.
        """
        cuda = self.torch.cuda
        with cuda.device(self.device), cuda.stream(self.stream), self.torch.inference_mode():
            event = cuda.Event(blocking=True)  # a busy loop would starve an engine's own threads
            try:
                yield event
            except BaseException:
                event.record(self.stream)
                event.synchronize()
                raise
            event.record(self.stream)


def index_of(regions: Sequence[Region]) -> int | None:
    """The number of the GPU that holds these regions, from their tensors. None if they keep none on
    a GPU.
    """
    devices = (getattr(region.keep, "device", None) for region in regions if region.kind == "cuda")
    return next(
        (
            int(device.index or 0)
            for device in devices
            if device is not None and str(device) != "cpu"
        ),
        None,
    )


def selector(regions: Sequence[Region]) -> Callable[[], None] | None:
    """Return the function that prepares a thread of ours for the GPU of these regions; None for
    host memory.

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
    """Select the GPU of these regions: in the calling thread meanwhile, and for good in the threads
    that it creates.
    """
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
    """The bytes of some short pieces of memory, end to end. It waits only for the device's own
    stream.
    """
    if device is None:
        return b"".join(ctypes.string_at(each.address, each.nbytes) for each in pieces)
    with device.until_done():
        return b"".join(
            ctypes.string_at(each.address, each.nbytes)
            if each.tensor is None
            else each.tensor.cpu().numpy().tobytes()
            for each in device.own(pieces)
        )


ROWS_MAX: Final = 64
"""The most rows that a range may be cut into, on average."""

GATHERED_BYTES: Final = 8 << 20
"""The most temporary GPU memory that a copy may use."""


def uploaded(numbers: Integers, device: Any) -> Any:
    """An index on a device. It comes from pinned memory, since any other copy would wait for all
    that is under way.
    """
    import torch

    tensor = torch.from_numpy(numbers)
    return tensor.pin_memory().to(device, non_blocking=True) if device.type == "cuda" else tensor


def copy_ranges(ranges: Plan, sources: Sequence[Any], targets: Sequence[Any]) -> None:
    """Copy between uint8 tensors of the regions. What goes from one region to another is gathered
    and scattered at once, as rows of a length that divides all of it, which pages have; where such
    rows were short, range by range.
    """
    pairs = ranges.source_region * len(targets) + ranges.target_region
    for pair in np.flatnonzero(np.bincount(pairs)).tolist():
        (here, there), part = divmod(pair, len(targets)), ranges.pick(np.flatnonzero(pairs == pair))
        source, target = sources[here], targets[there]
        part = part._replace(
            source=part.source - source.data_ptr(), target=part.target - target.data_ptr()
        )
        row = int(np.gcd.reduce(np.concatenate(part[:3])))
        if len(part.nbytes) == 1 or part.total > ROWS_MAX * row * len(part.nbytes):
            for start, end, nbytes in zip(*(column.tolist() for column in part[:3]), strict=True):
                target[end : end + nbytes].copy_(source[start : start + nbytes], non_blocking=True)
            continue
        rows = split(part, row)
        known, into = (side[: side.numel() // row * row].view(-1, row) for side in (source, target))
        at_once = max(1, GATHERED_BYTES // row)
        for begin in range(0, len(rows.nbytes), at_once):
            starts, ends = (
                side[begin : begin + at_once] // row for side in (rows.source, rows.target)
            )
            found = known.index_select(0, uploaded(starts, source.device)).to(
                target.device, non_blocking=True
            )
            into.index_copy_(0, uploaded(ends, target.device), found)
