"""Samples each tensor that passes a model's ``load_weights``, from the first call on.

Decode compares digests of these samples with prefill's, to detect KV from other weights.

Tensors pass there whole, before any rank takes its share, so files, parallelism and kernel formats
leave no trace. A tensor counts only if the model has touched it, or its like in another layer or
expert, which may be on another rank.
"""

from __future__ import annotations

import functools
import hashlib
import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple, Protocol, TypeVar
from weakref import WeakValueDictionary

import torch
from torch.utils._pytree import tree_leaves

from kvpoll.engines.containment import logged
from kvpoll.engines.weights import checkpoints, corners, rows
from kvpoll.engines.weights.corners import Corners, TokenRows
from kvpoll.engines.weights.digests import (
    NUMBER,
    PARTS,
    UNKNOWN_SAMPLE,
    Record,
    Sample,
    hashed,
    part_of,
)

NamedTensor = tuple[str, torch.Tensor, *tuple[object, ...]]
"""What ``load_weights`` iterates over: a name, a tensor, and whatever a loader adds."""

T = TypeVar("T")


def sample(tensor: torch.Tensor, dtype: torch.dtype, name: str = "") -> Sample:
    """Sample a tensor on any device.

    Floats count as rounded to ``dtype``, in which the engine keeps them. The name decides whether
    all rows are read.
    """
    if type(tensor) not in (torch.Tensor, torch.nn.Parameter, _Untouched) or tensor.is_meta:
        # Reading another class can be a collective, or be recorded as a load.
        return UNKNOWN_SAMPLE
    try:
        return _sample(tensor, dtype, name)
    except (RuntimeError, TypeError):  # Its bytes cannot be viewed, as with a sparse tensor.
        return UNKNOWN_SAMPLE


def _sample(tensor: torch.Tensor, dtype: torch.dtype, name: str) -> Sample:
    size = tensor.numel()
    width = tensor.element_size()
    # One read fetches two samples. The first is placed by values, and so is the same in any dtype.
    # The second is placed by bytes, as release 0.3.0 does it.
    value_pieces = [
        (first * width, count * width) for first, count in rows.pieces(size, rows.PIECE_VALUES)
    ]
    data = _read(tensor, value_pieces + rows.pieces(size * width, checkpoints.PIECE_BYTES))
    value_bytes = sum(nbytes for _, nbytes in value_pieces)
    values = data[:value_bytes]
    stored = checkpoints.sample(size * width, [bytes(data[value_bytes:])])
    covered = _covered(tensor, name)
    if covered is not None:
        stored = stored._replace(rows=_rows_digest(covered, tensor.dtype))
    summed = stored.rows

    # A float of one byte is quantized, and the engine does not convert it to ``dtype``.
    is_float = tensor.is_floating_point() and width > 1 and size > 0
    form = f"{tuple(tensor.shape)} {dtype if is_float else tensor.dtype}"
    if is_float:
        numbers = torch.frombuffer(values, dtype=tensor.dtype)
        if math.isnan(numbers.max()):
            # In vLLM's sparse updates NaN means "as before", so the resulting values are unknown.
            return Sample(size=size, form=form, values=b"", stored=stored)
        if dtype != tensor.dtype:
            values = _read(numbers.to(dtype), [(0, len(numbers) * dtype.itemsize)])
            summed = b"" if covered is None else _rows_digest(covered, dtype)
    digest = hashlib.sha256(values).digest()[:16]
    return Sample(size=size, form=form, values=digest, stored=stored, rows=summed)


def _covered(tensor: torch.Tensor, name: str) -> torch.Tensor | None:
    """Return the values that ``rows.cover`` selects, in one dimension."""
    cover = rows.cover(name, tensor.shape)
    if cover is None:
        return None
    flat = tensor.detach().ravel()
    if cover.is_whole:
        return flat
    # As bytes, because torch cannot concatenate every quantized dtype.
    slices = flat.view(torch.uint8).view(cover.slices, -1, tensor.element_size())
    pieces = [slices[:, first : first + count] for first, count in cover.pieces]
    return torch.cat(pieces, dim=1).ravel().view(tensor.dtype)


def _rows_digest(values: torch.Tensor, dtype: torch.dtype) -> bytes:
    return rows.digest(
        _block_sums(chunk.to(dtype)) for chunk in torch.split(values, rows.CHUNK_VALUES)
    )


def _block_sums(values: torch.Tensor) -> bytes:
    """Compute ``rows.block_sums`` on the tensor's device."""
    data = values.view(torch.uint8)
    if data.storage_offset() % 8:  # It could not be viewed as words.
        data = data.clone()
    whole = len(data) - len(data) % rows.BLOCK_BYTES
    sums = data[:whole].view(torch.int64).view(-1, rows.BLOCK_BYTES // 8).sum(dim=1)
    return torch.cat([sums.view(torch.uint8), data[whole:]]).cpu().numpy().tobytes()


def _read(tensor: torch.Tensor, pieces: list[tuple[int, int]]) -> bytearray:
    """Return the bytes of these pieces of a tensor, each given by its offset and size.

    A large model has 100,000 tensors, so this makes few calls of torch.
    """
    flat = tensor.detach().ravel().view(torch.uint8)
    if flat.device.type != "cpu":
        gathered = torch.cat([flat[offset : offset + size] for offset, size in pieces])
        return bytearray(gathered.cpu().numpy().data)
    memory = flat.numpy().data
    return bytearray().join([memory[offset : offset + size] for offset, size in pieces])


def _contents(sampled: Sample) -> tuple[int, str, bytes, bytes]:
    """Return a sample without ``stored``, which depends on the dtype in the checkpoint."""
    return sampled.size, sampled.form, sampled.values, sampled.rows


class RankGroup(Protocol):
    """Declares what is used of an engine's ``GroupCoordinator``."""

    world_size: int
    cpu_group: torch.distributed.ProcessGroup


class _Outline(NamedTuple):
    """What each rank always sends to the others of its group."""

    used: set[str]
    samples_digest: bytes
    corners: Corners
    token_rows: TokenRows


class Loaded(Record):
    """Records the tensors that one rank's model has loaded.

    * dtype, layers: the model's dtype, and its number of layers.
    * samples: the samples by tensor name, the newest last.
    * used: the kinds of tensor (``_kind_of``) that the model has touched.
    * corners: the samples of its parameters after the first load; None until ``sample_parameters``.
    * token_rows: the sums of the rows of its embeddings and output head, from the same moment.
    """

    def __init__(self, dtype: torch.dtype = torch.bfloat16, layers: int = 0) -> None:
        super().__init__()
        self.samples: dict[str, Sample] = {}
        self.used: set[str] = set()
        self.corners: Corners | None = None
        self.token_rows: TokenRows = {}
        self._kind = functools.cache(self._kind_of)
        self._dtype = dtype
        self._layers = layers
        self._is_watching = True
        self._first_sizes: Counter[str] = Counter()  # The elements of each part, at the start.

    @classmethod
    def of(cls, model: Any, dtype: torch.dtype, layers: int) -> Loaded:
        """Return the record of a model.

        The first call makes it, and must come before the weights are loaded.
        """
        record = getattr(model, "kvpoll_loaded", None)
        if record is None:
            record = cls(dtype, layers)
            if hasattr(model, "load_weights"):
                model.load_weights = record._watching(model.load_weights)
                model.kvpoll_loaded = record
        return record

    def _watching(self, load: Callable[..., T]) -> Callable[..., T]:
        """Wrap a model's ``load_weights``, whose tensors may be its first argument or a keyword."""

        @functools.wraps(load)
        def load_weights(*args: Any, **kwargs: Any) -> T:
            if not self._is_watching or not (args or "weights" in kwargs):
                return load(*args, **kwargs)
            weights = args[0] if args else kwargs.pop("weights")
            return self._load(lambda sampled: load(sampled, *args[1:], **kwargs), weights)

        if hasattr(load, "__func__"):  # SGLang's flash_rl identifies the model's loader by it.
            vars(load_weights)["__func__"] = load.__func__
        return load_weights

    def sample_parameters(self, model: object, is_last_stage: bool) -> None:
        """Sample what the first load has left in the model, unless that has been done."""
        if self.corners is None and isinstance(model, torch.nn.Module):
            with logged("sampling the model's parameters"):
                self.corners = corners.on_stage(corners.of_model(model), is_last_stage)
                self.token_rows = corners.on_stage(corners.token_rows(model), is_last_stage)

    @contextmanager
    def ignoring(self) -> Iterator[None]:
        """Sample nothing in this block, where ``load_weights`` gets no whole tensors."""
        was_watching = self._is_watching
        self._is_watching = False
        try:
            yield
        finally:
            self._is_watching = was_watching

    def _load(
        self, load: Callable[[Iterable[NamedTensor]], T], weights: Iterable[NamedTensor]
    ) -> T:
        """Call the model's loader, and sample each tensor when the loader takes it."""
        previous: dict[str, Sample | None] = {}  # The samples that this call has replaced.
        # Weak, so that each tensor is still freed as soon as the loader has finished with it.
        views: WeakValueDictionary[int, torch.Tensor] = WeakValueDictionary()
        used_before = set(self.used)

        def sampled() -> Iterator[NamedTensor]:
            for entry in weights:
                name, tensor = entry[:2]
                # Removing the old sample first puts the new one at the end.
                previous.setdefault(name, self.samples.pop(name, None))
                self.samples[name] = sample(tensor, self._dtype, name)
                self.stored[name] = self.samples[name].stored
                kind = self._kind(name)
                # A subclass of Tensor cannot be watched, and is assumed to be used.
                if kind in self.used or type(tensor) is not torch.Tensor:
                    self.used.add(kind)
                    yield entry
                else:
                    view = _Untouched.view_of(tensor, functools.partial(self.used.add, kind))
                    views[id(view)] = view
                    yield name, view, *entry[2:]

        try:
            # A loader may go through a list twice. An iterator must stay lazy, to save memory.
            return load(list(sampled()) if isinstance(weights, list | tuple) else sampled())
        except BaseException:
            self._forget(previous)  # The loader may have copied any part of them.
            raise
        finally:
            for view in list(views.values()):
                _Untouched.restore(view)
            self._drop_tied_head()
            if self.used != used_before or self._has_changed(previous):
                self.changes += 1
            if previous:
                self.calls += 1

    def _has_changed(self, previous: dict[str, Sample | None]) -> bool:
        """Return whether a tensor that the model uses differs from its previous sample."""
        for name, old in previous.items():
            is_different = old is None or _contents(old) != _contents(self.samples[name])
            if is_different and self._kind(name) in self.used:
                return True
        return False

    def _kind_of(self, name: str) -> str:
        """Return a tensor's name with "N" for its numbers, such as those of layer and expert.

        A layer behind the model's last one keeps its number. It is an MTP layer, which the model
        may not use although it uses the same tensors of other layers.
        """
        layer = NUMBER.search(name)
        if layer is None or int(layer[0]) < self._layers:
            return NUMBER.sub("N", name)
        return name[: layer.end()] + NUMBER.sub("N", name[layer.end() :])

    def _drop_tied_head(self) -> None:
        """Stop counting a tied output head.

        Engines and pipeline stages differ in whether they load a head that repeats the embeddings.
        """
        # These tensors have no number in their names, so each one's kind is its name.
        in_use = {name: self.samples[name] for name in self.used if name in self.samples}
        embeddings = {
            _contents(sampled)
            for name, sampled in in_use.items()
            if part_of(name) == "embeddings" and sampled.values
        }
        for name, sampled in in_use.items():
            if part_of(name) == "output head" and _contents(sampled) in embeddings:
                self.used.discard(name)

    def _forget(self, names: Iterable[str]) -> None:
        """Mark the values of these tensors as unknown."""
        for name in names:
            self.samples[name] = self.samples[name]._replace(values=b"")
            self.stored[name] = self.samples[name].stored._replace(digest=b"")

    def overwritten(self) -> None:
        """Mark every tensor as unknown until it is loaded again."""
        self._forget(list(self.samples))
        super().overwritten()

    def join(self, group: RankGroup) -> None:
        """Add what the other ranks of an engine's group have loaded at the start. A collective.

        A stage uses only its own layers, a rank may read only its own experts, and files can change
        between two ranks.
        """

        def of_all_ranks(own: T) -> list[T]:
            gathered: list[Any] = [None] * group.world_size
            torch.distributed.all_gather_object(gathered, own, group.cpu_group)
            return gathered

        if group.world_size == 1:
            return
        own_digest = hashed(sorted(self.samples.items()), 16)
        outlines = of_all_ranks(
            _Outline(self.used, own_digest, self.corners or {}, self.token_rows)
        )
        self.corners = corners.merged(outline.corners for outline in outlines)
        self.token_rows = corners.merged(outline.token_rows for outline in outlines)
        self.used = self.used.union(*(outline.used for outline in outlines))
        # The samples are many, so the ranks exchange them only if their digests differ.
        if len({outline.samples_digest for outline in outlines}) > 1:
            self.samples = _merged(of_all_ranks(self.samples))
        self._drop_tied_head()

    def started(self) -> None:
        """Record the size of each part, as the first load has shown it."""
        sizes: Counter[str] = Counter()
        for part, samples in self.parts().items():
            sizes[part] = sum(sampled.size for _, sampled in samples)
        self._first_sizes = sizes

    def parts(self) -> dict[str, list[tuple[str, Sample]]]:
        """Return the samples that count, by part, and delete those that an update has superseded.

        An update may bring a part under other names than before. Its size stays, so once the newest
        samples add up to that size, the older ones are gone from the model.
        """
        by_part: dict[str, list[tuple[str, Sample]]] = {part: [] for part in PARTS}
        sizes: Counter[str] = Counter()
        for name, sampled in reversed(list(self.samples.items())):
            if self._kind(name) not in self.used:
                continue
            part = part_of(name)
            is_part_full = 0 < self._first_sizes[part] <= sizes[part]
            if is_part_full and sampled.size:
                del self.samples[name]
            else:
                by_part[part].append((name, sampled))
                sizes[part] += sampled.size
        return by_part


def _merged(ranks: list[dict[str, Sample]]) -> dict[str, Sample]:
    """Merge the samples of all ranks. A tensor on which they disagree gets a digest of its own."""
    merged: dict[str, Sample] = {}
    for samples in ranks:
        for name, sampled in samples.items():
            known = merged.setdefault(name, sampled)
            if (known.values, known.rows) != (sampled.values, sampled.rows):
                merged[name] = known._replace(values=hashed([known.values, sampled.values], 16))
    return merged


class _Untouched(torch.Tensor):
    """Reports when an operation or property first reads a tensor, and then becomes a plain one.

    Neither engine reports which tensors of a checkpoint it uses, and a ``TorchFunctionMode`` would
    miss the loaders that copy in other threads. The view cannot keep this class: ``nn.Parameter``
    would refuse it, or take it on for good.
    """

    @classmethod
    def view_of(cls, tensor: torch.Tensor, on_touch: Callable[[], None]) -> torch.Tensor:
        """Return a view of a tensor, with its attributes, that calls ``on_touch`` at most once."""
        view = tensor.as_subclass(cls)
        vars(view).update(vars(tensor), kvpoll_on_touch=on_touch)
        return view

    @staticmethod
    def restore(view: torch.Tensor) -> Callable[[], None]:
        """Turn a view into a plain tensor. Returns its ``on_touch``, without calling it."""
        view.__class__ = torch.Tensor
        on_touch: Callable[[], None] = vars(view).pop("kvpoll_on_touch", lambda: None)
        return on_touch

    @classmethod
    def __torch_function__(
        cls,
        func: Callable[..., T],
        types: object,
        args: tuple[object, ...] = (),
        kwargs: dict[str, object] | None = None,
    ) -> T:
        for argument in tree_leaves((args, kwargs)):
            if type(argument) is cls:
                on_touch = cls.restore(argument)
                on_touch()
        return func(*args, **(kwargs or {}))
