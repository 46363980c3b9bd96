"""What a model has loaded: a sample of each tensor that passes its ``load_weights``, from the first call on.

Tensors pass there whole, before any rank takes its share, so files, parallelism and kernel formats leave no trace.
A tensor counts only if the model has touched it, or its like in another layer or expert, which may be on another rank.

The result is one digest for each part of the model. It has two halves: the *form* covers names, shapes and dtypes, and
the rest covers the values. Two parts of one form can be compared. Of two forms, as with fused and separate experts,
nothing is known.
"""

from __future__ import annotations

import functools
import hashlib
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, Final, NamedTuple
from weakref import WeakValueDictionary

import msgspec
import torch
from torch.utils._pytree import tree_leaves

from kvpoll.engines import checkpoints

PARTS: Final = {
    "output head": re.compile(r"lm_head|^output\.|embed_out"),
    "embeddings": re.compile(r"embed|wte"),
    "norms": re.compile(r"norm|\bln_"),
    "attention": re.compile(r"attn|attention|mixer"),
    "experts": re.compile(r"\.experts\."),
    "other layers": re.compile(""),
}
"""A tensor belongs to the first part whose pattern is in its name. Stamps list the parts in this order."""

FORM_BYTES, PART_BYTES = 3, 7
UNKNOWN: Final = bytes(PART_BYTES)

PIECE_VALUES: Final = 512
NUMBER: Final = re.compile(r"(?<![^.])\d+(?![^.])")


class Sample(NamedTuple):
    """form: shape and dtype. values: a digest of some; b"" if they are unknown. stored: for a peer of release 0.3.0."""

    size: int
    form: str
    values: bytes
    stored: checkpoints.Sample = checkpoints.Sample(0, b"")


def sample(tensor: Any, dtype: torch.dtype) -> Sample:
    """Sample a tensor on any device. Floats count as rounded to ``dtype``, in which the engine keeps them."""
    if type(tensor) not in (torch.Tensor, torch.nn.Parameter, _Untouched) or tensor.is_meta:
        return Sample(0, "", b"")  # reading another class can be a collective, or be recorded as a load
    try:
        flat, width = tensor.detach().reshape(-1).contiguous().view(torch.uint8), tensor.element_size()
        stored = _read(flat, checkpoints.pieces(len(flat)))
        values = _read(flat, [(at * width, n * width) for at, n in checkpoints.pieces(tensor.numel(), PIECE_VALUES)])
        is_float = tensor.is_floating_point() and width > 1 and len(values) > 0
        values = values.view(tensor.dtype).to(dtype) if is_float else values
        form = f"{tuple(tensor.shape)} {dtype if is_float else tensor.dtype}"
        is_patch = is_float and bool(values.isnan().any())  # in vLLM's sparse updates, NaN means "as before"
        digest = b"" if is_patch else hashlib.sha256(values.view(torch.uint8).numpy().tobytes()).digest()[:16]
        return Sample(tensor.numel(), form, digest, checkpoints.sample(len(flat), [stored.numpy().tobytes()]))
    except (RuntimeError, TypeError):
        return Sample(0, "", b"")


def _read(flat: torch.Tensor, pieces: list[tuple[int, int]]) -> torch.Tensor:
    return torch.cat([flat[at : at + size] for at, size in pieces]).cpu()


def digest(samples: Iterable[tuple[str, Sample]]) -> bytes:
    """The digest of one part. Names count without their prefix, which depends on the tool that has saved them."""
    found = sorted((_without_prefix(name), each.form, each.values) for name, each in samples)
    if not all(values for _, _, values in found):
        return UNKNOWN
    return hashed([each[:2] for each in found], FORM_BYTES) + hashed(found, PART_BYTES - FORM_BYTES)


def hashed(value: Any, nbytes: int) -> bytes:
    """A digest of plain data."""
    return hashlib.sha256(msgspec.msgpack.encode(value)).digest()[:nbytes]


def _without_prefix(name: str) -> str:
    number = NUMBER.search(name)
    return name[number.start() :] if number else ".".join(name.split(".")[-2:])


@functools.cache
def _part(name: str) -> str:
    return next(part for part, pattern in PARTS.items() if pattern.search(name))


class Loaded:
    """The tensors of one rank's model. dtype: the model's. layers: its number of layers.

    * samples: by name, the newest last. used: the kinds of tensor (``_kind``) that the model has touched.
    * stored: the same tensors as release 0.3.0 describes them, used or not.
    * calls: counts the calls with tensors, and the unseen writes. changes: counts those that made a difference.
    """

    def __init__(self, dtype: torch.dtype = torch.bfloat16, layers: int = 0) -> None:
        self.samples: dict[str, Sample] = {}
        self.used: set[str] = set()
        self.stored: dict[str, checkpoints.Sample] = {}
        self.calls = self.changes = 0
        self._dtype, self._layers, self._is_watching = dtype, layers, True
        self._sizes: Counter[str] = Counter()

    @classmethod
    def of(cls, model: Any, dtype: torch.dtype, layers: int) -> Loaded:
        """The record of a model. The first call makes it, and must come before the weights are loaded."""
        if (found := getattr(model, "kvpoll_loaded", None)) is None:
            found = cls(dtype, layers)
            if hasattr(model, "load_weights"):
                model.load_weights, model.kvpoll_loaded = found._watching(model.load_weights), found
        return found

    def _watching(self, load: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(load)
        def load_weights(*arguments: Any, **more: Any) -> Any:
            if not self._is_watching or not (arguments or "weights" in more):
                return load(*arguments, **more)
            weights = arguments[0] if arguments else more.pop("weights")
            return self._load(lambda sampled: load(sampled, *arguments[1:], **more), weights)

        return load_weights

    @contextmanager
    def ignoring(self) -> Iterator[None]:
        """In this block, what passes ``load_weights`` are not the model's whole tensors."""
        was_watching, self._is_watching = self._is_watching, False
        try:
            yield
        finally:
            self._is_watching = was_watching

    def _load(self, load: Callable[[Any], Any], weights: Iterable[Any]) -> Any:
        replaced: dict[str, Sample | None] = {}
        untouched: WeakValueDictionary[int, Any] = WeakValueDictionary()
        used = set(self.used)

        def sampled() -> Iterator[Any]:
            for each in weights:
                name, tensor = each[:2]
                replaced.setdefault(name, self.samples.pop(name, None))
                self.samples[name] = sample(tensor, self._dtype)
                self.stored[name] = self.samples[name].stored
                if (kind := self._kind(name)) not in self.used:
                    if type(tensor) is torch.Tensor:
                        untouched[id(tensor)] = _Untouched.mark(tensor, functools.partial(self.used.add, kind))
                    else:
                        self.used.add(kind)
                yield each

        try:
            return load(list(sampled()) if isinstance(weights, list | tuple) else sampled())
        except BaseException:
            self._forget(replaced)
            raise
        finally:
            for tensor in list(untouched.values()):
                _Untouched.restore(tensor)
            self._drop_tied_head()
            changed = (name for name, old in replaced.items() if old is None or old[:3] != self.samples[name][:3])
            self.changes += used != self.used or any(self._kind(name) in self.used for name in changed)
            self.calls += bool(replaced)

    def _kind(self, name: str) -> str:
        """The name without its numbers. That of a layer behind the model's last one stays: it is an MTP layer."""
        first = NUMBER.search(name)
        at = first.end() if first and int(first[0]) >= self._layers else 0
        return name[:at] + NUMBER.sub("N", name[at:])

    def _drop_tied_head(self) -> None:
        """Engines and pipeline stages differ in whether they load a head that repeats the embeddings."""
        plain = {name: self.samples[name][:3] for name in self.used if name in self.samples}
        embeddings = {each for name, each in plain.items() if _part(name) == "embeddings" and each[2]}
        self.used -= {name for name, each in plain.items() if _part(name) == "output head" and each in embeddings}

    def _forget(self, names: Iterable[str]) -> None:
        for name in names:
            self.samples[name] = self.samples[name]._replace(values=b"")
            self.stored[name] = self.samples[name].stored._replace(digest=b"")

    def overwritten(self) -> None:
        """Any tensor may have changed. Each is unknown until it is loaded again."""
        self._forget(list(self.samples))
        self.stored = {name: each._replace(digest=b"") for name, each in self.stored.items()}
        self.calls, self.changes = self.calls + 1, self.changes + 1

    def join(self, group: Any) -> None:
        """Add what the other ranks of an engine's group have loaded at the start. A collective.

        A stage uses only its own layers, a rank may read only its own experts, and files can change between two ranks.
        """

        def of_all_ranks(own: Any) -> list[Any]:
            found: list[Any] = [None] * group.world_size
            torch.distributed.all_gather_object(found, own, group.cpu_group)
            return found

        if group.world_size == 1:
            return
        outlines = of_all_ranks((self.used, hashed(sorted(self.samples.items()), 16)))
        self.used = self.used.union(*(used for used, _ in outlines))
        if len({each for _, each in outlines}) > 1:
            tables, self.samples = of_all_ranks(self.samples), {}
            for name, each in (item for table in tables for item in table.items()):
                known = self.samples.setdefault(name, each)
                if known.values != each.values:
                    self.samples[name] = known._replace(values=hashed([known.values, each.values], 16))
        self._drop_tied_head()

    def started(self) -> None:
        """The first load is over. It has shown the size of each part, unless it had no tensors."""
        self._sizes = Counter({part: sum(each.size for _, each in found) for part, found in self.parts().items()})

    def parts(self) -> dict[str, list[tuple[str, Sample]]]:
        """The samples that count, by part.

        An update may bring a part under other names than before. Its size stays, so the oldest names are gone then.
        """
        found: dict[str, list[tuple[str, Sample]]] = {part: [] for part in PARTS}
        sizes: Counter[str] = Counter()
        for name, each in [item for item in reversed(self.samples.items()) if self._kind(item[0]) in self.used]:
            part = _part(name)
            if each.size and 0 < self._sizes[part] <= sizes[part]:
                del self.samples[name]
            else:
                found[part].append((name, each))
                sizes[part] += each.size
        return found


class _Untouched(torch.Tensor):
    """The class of a tensor until any operation or property reads it. It then is the plain tensor that it was.

    A mode of torch would miss the loaders that copy in other threads.
    """

    @classmethod
    def mark(cls, tensor: Any, on_touch: Callable[[], None]) -> Any:
        tensor.kvpoll_on_touch, tensor.__class__ = on_touch, cls
        return tensor

    @staticmethod
    def restore(tensor: Any) -> Callable[[], None]:
        tensor.__class__ = torch.Tensor
        return vars(tensor).pop("kvpoll_on_touch", lambda: None)  # type: ignore[no-any-return]

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        for each in tree_leaves((args, kwargs)):
            if type(each) is cls:
                cls.restore(each)()
        return func(*args, **kwargs or {})
