"""Samples and sums each tensor that passes a model's ``load_weights``, from the first call on.

Decode compares digests of these with prefill's, to detect KV from other weights.

Tensors pass there whole, before any rank takes its share, so files, parallelism and kernel formats
leave no trace. A tensor counts only if the model has touched it, or its like in another layer or
expert, which may be on another rank.

A sum reads the whole tensor, where a rank may otherwise read only its share of a mapped file. So in
the first load each tensor of a layer is summed by one rank, and ``join`` tells the others. An
update can come from any code, without a collective, so there each rank sums every tensor.
"""

from __future__ import annotations

import functools
import hashlib
import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, Final, NamedTuple, TypeVar
from weakref import WeakValueDictionary

import torch
from torch.utils._pytree import tree_leaves

from kvpoll.engines.containment import logged
from kvpoll.engines.weights import checkpoints, checksums, corners, parameters, ranks
from kvpoll.engines.weights.corners import Corners
from kvpoll.engines.weights.digests import (
    NUMBER,
    PARTS,
    UNKNOWN_SAMPLE,
    Record,
    Sample,
    hashed,
    part_of,
)
from kvpoll.engines.weights.direct_writes import Audit

NamedTensor = tuple[str, torch.Tensor, *tuple[object, ...]]
"""What ``load_weights`` iterates over: a name, a tensor, and whatever a loader adds."""

T = TypeVar("T")

PIECE_VALUES: Final = 512
"""How many values each piece of a sample has."""


def sample(tensor: torch.Tensor, dtype: torch.dtype, is_summed: bool = True) -> Sample:
    """Sample a tensor on any device, and sum it there.

    Floats count as rounded to ``dtype``, in which the engine keeps them.
    """
    if type(tensor) not in (torch.Tensor, torch.nn.Parameter, _Untouched) or tensor.is_meta:
        # Reading another class can be a collective, or be recorded as a load.
        return UNKNOWN_SAMPLE
    try:
        return _sample(tensor.detach().contiguous(), dtype, is_summed)
    except (RuntimeError, TypeError):  # Its bytes cannot be viewed, as with a sparse tensor.
        return UNKNOWN_SAMPLE


def _sample(tensor: torch.Tensor, dtype: torch.dtype, is_summed: bool) -> Sample:
    size = tensor.numel()
    width = tensor.element_size()
    # One read fetches two samples. The first is placed by values, and so is the same in any dtype.
    # The second is placed by bytes, as in a file.
    value_pieces = [
        (first * width, count * width) for first, count in checkpoints.pieces(size, PIECE_VALUES)
    ]
    data = _read(tensor, value_pieces + checkpoints.pieces(size * width, checkpoints.PIECE_BYTES))
    value_bytes = sum(nbytes for _, nbytes in value_pieces)
    values = data[:value_bytes]
    stored = checkpoints.sample(size * width, [bytes(data[value_bytes:])])
    if is_summed:
        stored = stored._replace(checksum=checksums.of_tensor(tensor, tensor.dtype))
    checksum = stored.checksum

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
            checksum = checksums.of_tensor(tensor, dtype) if is_summed else b""
    digest = hashlib.sha256(values).digest()[:16]
    return Sample(size=size, form=form, values=digest, stored=stored, checksum=checksum)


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
    return sampled.size, sampled.form, sampled.values, sampled.checksum


class _Outline(NamedTuple):
    """What each rank always sends to the others of its group.

    checksums: those of each tensor that it has summed, as loaded and as stored.
    """

    used: set[str]
    samples_digest: bytes
    checksums: dict[str, tuple[bytes, bytes]]
    corners: Corners
    blocks: parameters.Blocks


class Loaded(Record):
    """Records the tensors that one rank's model has loaded.

    * dtype, layers: the model's dtype, and its number of layers.
    * share: the tensors that this rank sums in the first load. With None it never sums any, as for
      a draft model: the target verifies its tokens, so other weights cannot make them wrong.
    * samples: the samples by tensor name, the newest last.
    * used: the kinds of tensor (``_kind_of``) that the model has touched.
    * corners: the samples of its parameters after the first load; None until ``sample_parameters``.
    * blocks: the sums of its parameters, from the same moment.
    * audit: is told of each load while unknown code runs.
    """

    def __init__(
        self,
        dtype: torch.dtype = torch.bfloat16,
        layers: int = 0,
        share: ranks.Share | None = ranks.EVERYTHING,
    ) -> None:
        super().__init__()
        self.samples: dict[str, Sample] = {}
        self.used: set[str] = set()
        self.corners: Corners | None = None
        self.blocks: parameters.Blocks = {}
        self.audit: Audit | None = None
        self._share = share
        self._kind = functools.cache(self._kind_of)
        self._dtype = dtype
        self._layers = layers
        self._is_watching = True
        self._first_sizes: Counter[str] = Counter()  # The elements of each part, at the start.

    @classmethod
    def of(
        cls,
        model: Any,
        dtype: torch.dtype,
        layers: int,
        share: ranks.Share | None = ranks.EVERYTHING,
    ) -> Loaded:
        """Return the record of a model.

        The first call makes it, and must come before the weights are loaded.
        """
        record = getattr(model, "kvpoll_loaded", None)
        if record is None:
            record = cls(dtype, layers, share)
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
        """Read what the first load has left in the model, unless that has been done."""
        if self.corners is None and self._share is not None and isinstance(model, torch.nn.Module):
            with logged("sampling the model's parameters"):
                self.corners = corners.on_stage(corners.of_model(model), is_last_stage)
                self.blocks = corners.on_stage(parameters.of_model(model), is_last_stage)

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
                if self.audit is not None:
                    self.audit.before_tensor(name)
                # Removing the old sample first puts the new one at the end.
                previous.setdefault(name, self.samples.pop(name, None))
                self.samples[name] = sample(tensor, self._dtype, self._sums(name))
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

        self.open_loads += 1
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
            self.open_loads -= 1
            if self.audit is not None:
                self.audit.after_load()

    def _sums(self, name: str) -> bool:
        """Return whether this rank sums a tensor."""
        if self._share is None:
            return False
        # ``_drop_tied_head`` needs the tensors outside the layers on every rank.
        return self._share.has(name) or not NUMBER.search(name)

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

    def join(self, group: ranks.RankGroup) -> None:
        """Add what the other ranks of an engine's group have loaded at the start. A collective.

        A stage uses only its own layers, a rank may read only its own experts, and files can change
        between two ranks.
        """
        if group.world_size == 1:
            return
        unsummed = {name: _with_checksums(each, b"", b"") for name, each in self.samples.items()}
        own = _Outline(
            used=self.used,
            samples_digest=hashed(sorted(unsummed.items()), 16),
            checksums={
                name: (each.checksum, each.stored.checksum)
                for name, each in self.samples.items()
                if each.checksum
            },
            corners=self.corners or {},
            blocks=self.blocks,
        )
        outlines = ranks.gathered(own, group)
        self.corners = corners.merged(outline.corners for outline in outlines)
        self.blocks = parameters.merged(outline.blocks for outline in outlines)
        self.used = self.used.union(*(outline.used for outline in outlines))
        # The samples are many, so the ranks exchange them only if their digests differ.
        are_equal = len({outline.samples_digest for outline in outlines}) == 1
        samples = [unsummed] if are_equal else ranks.gathered(unsummed, group)
        self.samples = _merged(samples, [outline.checksums for outline in outlines])
        self.stored = {name: each.stored for name, each in self.samples.items()}
        self._drop_tied_head()

    def started(self) -> None:
        """End the first load, and record the size of each part as that has shown it."""
        if self._share is not None:
            self._share = ranks.EVERYTHING
        self._first_sizes = self._sizes()

    def has_every_tensor(self) -> bool:
        """Return whether the samples are known to cover the model, by the size of its parts."""
        return bool(self._first_sizes.total()) and self._sizes() >= self._first_sizes

    def _sizes(self) -> Counter[str]:
        sizes: Counter[str] = Counter()
        for part, samples in self.parts().items():
            sizes[part] = sum(sampled.size for _, sampled in samples)
        return sizes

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


def _merged(
    samples: list[dict[str, Sample]], summed: list[dict[str, tuple[bytes, bytes]]]
) -> dict[str, Sample]:
    """Merge the samples of all ranks, and add the checksums that any of them has."""
    merged: dict[str, Sample] = {}
    disputed = set()
    for of_rank in samples:
        for name, sampled in of_rank.items():
            known = merged.setdefault(name, sampled)
            if known.values != sampled.values:
                merged[name] = known._replace(values=hashed([known.values, sampled.values], 16))
                disputed.add(name)
    for of_summing_rank in summed:
        for name, (checksum, stored) in of_summing_rank.items():
            if merged[name].checksum not in (b"", checksum):
                disputed.add(name)
            merged[name] = _with_checksums(merged[name], checksum, stored)
    for name in disputed:
        # No rank's checksum describes what all have loaded, and neither do the files.
        merged[name] = merged[name]._replace(
            checksum=b"", stored=merged[name].stored._replace(digest=b"")
        )
    return merged


def _with_checksums(sampled: Sample, checksum: bytes, stored: bytes) -> Sample:
    return sampled._replace(checksum=checksum, stored=sampled.stored._replace(checksum=stored))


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
