"""Samples each tensor that passes a model's ``load_weights``, from the first call on.

Tensors pass there whole, before any rank takes its share, so files, parallelism and kernel formats
leave no trace.
A tensor counts only if the model has touched it, or its like in another layer or expert, which may
be on another rank.
"""

from __future__ import annotations

import functools
import hashlib
import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, Final, Protocol, TypeVar
from weakref import WeakValueDictionary

import torch
from torch.utils._pytree import tree_leaves

from kvpoll.engines.containment import logged
from kvpoll.engines.weights import checkpoints, corners
from kvpoll.engines.weights.digests import NUMBER, PARTS, Record, Sample, hashed, part_of

PIECE_VALUES: Final = 512

NamedTensor = tuple[str, torch.Tensor, *tuple[object, ...]]
"""What ``load_weights`` iterates over: a name, a tensor, and whatever a loader adds."""

T = TypeVar("T")


def sample(tensor: torch.Tensor, dtype: torch.dtype) -> Sample:
    """Sample a tensor on any device.

    Floats count as rounded to ``dtype``, in which the engine keeps them.
    """
    if type(tensor) not in (torch.Tensor, torch.nn.Parameter, _Untouched) or tensor.is_meta:
        # Reading another class can be a collective, or be recorded as a load.
        return Sample(size=0, form="", values=b"")
    try:
        size = tensor.numel()
        width = tensor.element_size()
        places = [
            (at * width, count * width) for at, count in checkpoints.pieces(size, PIECE_VALUES)
        ]
        # One read fetches both samples: first by values, then by bytes for release 0.3.0.
        data = _read(tensor, places + checkpoints.pieces(size * width))
        split = sum(count for _, count in places)
        values = data[:split]
        is_patch = False
        is_float = tensor.is_floating_point() and width > 1 and size > 0
        if is_float:
            numbers = torch.frombuffer(values, dtype=tensor.dtype)
            is_patch = math.isnan(numbers.max())  # In vLLM's sparse updates, NaN means "as before".
            if dtype != tensor.dtype:
                values = _read(numbers.to(dtype), [(0, len(numbers) * dtype.itemsize)])
        form = f"{tuple(tensor.shape)} {dtype if is_float else tensor.dtype}"
        digest = b"" if is_patch else hashlib.sha256(values).digest()[:16]
        return Sample(
            size=size,
            form=form,
            values=digest,
            stored=checkpoints.sample(size * width, [bytes(data[split:])]),
        )
    except (RuntimeError, TypeError):
        return Sample(size=0, form="", values=b"")


def _read(tensor: torch.Tensor, pieces: list[tuple[int, int]]) -> bytearray:
    """Return the bytes at these offsets.

    A large model has 100,000 tensors, so this makes few calls of torch.
    """
    flat = tensor.detach().ravel().view(torch.uint8)
    if flat.device.type != "cpu":
        return bytearray(
            torch.cat([flat[at : at + size] for at, size in pieces]).cpu().numpy().data
        )
    memory = flat.numpy().data
    return bytearray().join([memory[at : at + size] for at, size in pieces])


def _contents(sampled: Sample) -> tuple[int, str, bytes]:
    """Return a sample without ``stored``, which depends on the dtype in the checkpoint."""
    return sampled.size, sampled.form, sampled.values


class RankGroup(Protocol):
    """Declares what is used of an engine's ``GroupCoordinator``."""

    world_size: int
    cpu_group: torch.distributed.ProcessGroup


class Loaded(Record):
    """Records the tensors that one rank's model has loaded.

    * dtype, layers: the model's dtype, and its number of layers.
    * samples: the samples by tensor name, the newest last.
    * used: the kinds of tensor (``_kind_of``) that the model has touched.
    * corners: the samples of its parameters after the first load; None until ``sample_parameters``.
    """

    def __init__(self, dtype: torch.dtype = torch.bfloat16, layers: int = 0) -> None:
        super().__init__()
        self.samples: dict[str, Sample] = {}
        self.used: set[str] = set()
        self.corners: corners.Corners | None = None
        self._kind = functools.cache(self._kind_of)
        self._dtype = dtype
        self._layers = layers
        self._is_watching = True
        self._sizes: Counter[str] = Counter()

    @classmethod
    def of(cls, model: Any, dtype: torch.dtype, layers: int) -> Loaded:
        """Return the record of a model.

        The first call makes it, and must come before the weights are loaded.
        """
        found = getattr(model, "kvpoll_loaded", None)
        if found is None:
            found = cls(dtype, layers)
            if hasattr(model, "load_weights"):
                model.load_weights = found._watching(model.load_weights)
                model.kvpoll_loaded = found
        return found

    def _watching(self, load: Callable[..., T]) -> Callable[..., T]:
        @functools.wraps(load)
        def load_weights(*args: Any, **kwargs: Any) -> T:
            if not self._is_watching or not (args or "weights" in kwargs):
                return load(*args, **kwargs)
            weights = args[0] if args else kwargs.pop("weights")
            return self._load(lambda sampled: load(sampled, *args[1:], **kwargs), weights)

        if hasattr(load, "__func__"):  # SGLang's flash_rl identifies the model's loader by it
            vars(load_weights)["__func__"] = load.__func__
        return load_weights

    def sample_parameters(self, model: object, is_last_stage: bool) -> None:
        """Sample what the first load has left in the model, unless that has been done."""
        if self.corners is None and isinstance(model, torch.nn.Module):
            with logged("sampling the model's parameters"):
                self.corners = corners.on_stage(corners.of_model(model), is_last_stage)

    @contextmanager
    def ignoring(self) -> Iterator[None]:
        """In this block, what passes ``load_weights`` are not the model's whole tensors."""
        was_watching = self._is_watching
        self._is_watching = False
        try:
            yield
        finally:
            self._is_watching = was_watching

    def _load(
        self, load: Callable[[Iterable[NamedTensor]], T], weights: Iterable[NamedTensor]
    ) -> T:
        replaced: dict[str, Sample | None] = {}
        untouched: WeakValueDictionary[int, torch.Tensor] = WeakValueDictionary()
        used = set(self.used)

        def sampled() -> Iterator[NamedTensor]:
            for entry in weights:
                name, tensor = entry[:2]
                replaced.setdefault(name, self.samples.pop(name, None))
                self.samples[name] = sample(tensor, self._dtype)
                self.stored[name] = self.samples[name].stored
                kind = self._kind(name)
                if kind in self.used or type(tensor) is not torch.Tensor:
                    self.used.add(kind)
                    yield entry
                else:
                    view = _Untouched.view_of(tensor, functools.partial(self.used.add, kind))
                    untouched[id(view)] = view
                    yield name, view, *entry[2:]

        try:
            return load(list(sampled()) if isinstance(weights, list | tuple) else sampled())
        except BaseException:
            self._forget(replaced)
            raise
        finally:
            for tensor in list(untouched.values()):
                _Untouched.restore(tensor)
            self._drop_tied_head()
            changed = (
                name
                for name, old in replaced.items()
                if old is None or _contents(old) != _contents(self.samples[name])
            )
            if used != self.used or any(self._kind(name) in self.used for name in changed):
                self.changes += 1
            if replaced:
                self.calls += 1

    def _kind_of(self, name: str) -> str:
        """Return the name without its numbers.

        That of a layer behind the model's last one stays: it is an MTP layer.
        """
        first = NUMBER.search(name)
        at = first.end() if first and int(first[0]) >= self._layers else 0
        return name[:at] + NUMBER.sub("N", name[at:])

    def _drop_tied_head(self) -> None:
        """Stop counting a tied output head.

        Engines and pipeline stages differ in whether they load a head that repeats the embeddings.
        """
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
            found: list[Any] = [None] * group.world_size
            torch.distributed.all_gather_object(found, own, group.cpu_group)
            return found

        if group.world_size == 1:
            return
        # The samples are many, so the ranks exchange them only if their digests differ.
        own_digest = hashed(sorted(self.samples.items()), 16)
        outlines = of_all_ranks((self.used, own_digest, self.corners or {}))
        self.corners = corners.merged(found for _, _, found in outlines)
        self.used = self.used.union(*(used for used, _, _ in outlines))
        if len({digest for _, digest, _ in outlines}) > 1:
            tables = of_all_ranks(self.samples)
            self.samples = {}
            for name, sampled in (item for table in tables for item in table.items()):
                known = self.samples.setdefault(name, sampled)
                if known.values != sampled.values:
                    self.samples[name] = known._replace(
                        values=hashed([known.values, sampled.values], 16)
                    )
        self._drop_tied_head()

    def started(self) -> None:
        """Record the size of each part, as the first load has shown it."""
        self._sizes = Counter(
            {
                part: sum(sampled.size for _, sampled in found)
                for part, found in self.parts().items()
            }
        )

    def parts(self) -> dict[str, list[tuple[str, Sample]]]:
        """Return the samples that count, by part.

        An update may bring a part under other names than before. Its size stays, so the oldest
        names are gone then.
        """
        found: dict[str, list[tuple[str, Sample]]] = {part: [] for part in PARTS}
        sizes: Counter[str] = Counter()
        for name, sampled in reversed(list(self.samples.items())):
            if self._kind(name) not in self.used:
                continue
            part = part_of(name)
            if sampled.size and 0 < self._sizes[part] <= sizes[part]:
                del self.samples[name]
            else:
                found[part].append((name, sampled))
                sizes[part] += sampled.size
        return found


class _Untouched(torch.Tensor):
    """Reports when an operation or property first reads a tensor, and then becomes a plain one.

    Neither engine reports which tensors of a checkpoint it uses, and a mode of torch would miss the
    loaders that copy in other threads. The view cannot keep this class: ``nn.Parameter`` would
    refuse it, or take it on for good.
    """

    @classmethod
    def view_of(cls, tensor: torch.Tensor, on_touch: Callable[[], None]) -> torch.Tensor:
        view = tensor.as_subclass(cls)
        vars(view).update(vars(tensor), kvpoll_on_touch=on_touch)
        return view

    @staticmethod
    def restore(view: torch.Tensor) -> Callable[[], None]:
        view.__class__ = torch.Tensor
        return vars(view).pop("kvpoll_on_touch", lambda: None)  # type: ignore[no-any-return]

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
        return func(*args, **kwargs or {})
