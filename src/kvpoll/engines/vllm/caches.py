"""vLLM's KV caches as a kvpoll pool, and its blocks as pages.

vLLM has groups of layers (full attention, sliding window, Mamba state), and a request has a list of
blocks in each. The layers of a group whose caches have the same shape become one group of the
``Layout``. A block is one page in each of these, or several where the attention kernel divides
blocks. The layers of a draft model are optional.
"""

from __future__ import annotations

import logging
import math
import re
import zlib
from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from typing import Any, Final, NamedTuple

import torch

from kvpoll.engines import identity
from kvpoll.engines.vllm import kinds, releases
from kvpoll.engines.vllm.heads import Heads
from kvpoll.engines.vllm.kinds import Blocks, Kind
from kvpoll.runtime import KVPool, Layout
from kvpoll.runtime.pools.aux_row import ROW_BYTES
from kvpoll.runtime.pools.layout import DISTINCT_HEADS, LAYERS_MAX
from kvpoll.runtime.pools.side_stream import SideStream
from kvpoll.spec.source import BadInput

ROWS: Final = 1024
"""The number of aux rows, which limits a worker's transfers in flight."""

DRAFT: Final = "draft_model."
"""How the layer names of a separate draft model begin. It counts its layers from 0 again."""

UNQUANTIZED: Final = ("auto", "float16", "bfloat16", "float32")
"""The values of ``--kv-cache-dtype`` that the dtype of a tensor describes fully."""

DRAFT_WEIGHTS: Final = "draft model (--speculative-config)"
"""The trait by which release 0.2.0 compares the draft model."""

STATE: Final = "Mamba state"
"""The trait with the shapes of one rank's state."""

GROUP_BY_HEADS: Final = "group_by_heads"
"""The option that separates layers with different numbers of KV heads even where a rank has one
head of each. It is off by default, because peers of release 0.2.0 have them in one group.
"""

_log = logging.getLogger(__name__)


class _Alike(NamedTuple):
    """The caches of one of vLLM's groups that have this shape."""

    group: int
    shape: Layout


class _Part(NamedTuple):
    """One group of the layout. group: vLLM's. first: the number of its first page. ratio: its pages
    per block.
    """

    layout: Layout
    group: int
    first: int
    ratio: int

    def pages(self, blocks: Blocks) -> list[int]:
        """The pages of those of the blocks that it has, counted from 0."""
        numbers = blocks[self.group]
        if self.ratio == 1:
            return numbers
        return [number * self.ratio + piece for number in numbers for piece in range(self.ratio)]


class Caches:
    """The caches of one worker. tensors: by layer name, [kernel blocks, heads of this rank, tokens,
    content].

    model: its identity, to which the traits of the caches are added. Raises BadInput for what
    cannot be transferred.
    """

    def __init__(
        self,
        tensors: Mapping[str, Any],
        vllm_config: Any,
        config: Any,
        model: identity.Identity,
        tp: tuple[int, int],
        group_by_heads: bool = False,
        worker: Any = None,
    ) -> None:
        if not isinstance(group_by_heads, bool):
            raise BadInput(
                f"{GROUP_BY_HEADS} is {group_by_heads!r}; write true or false, without quotes"
            )
        self._tp, self._config, self._group_by_heads = tp, vllm_config, group_by_heads
        self._heads = Heads(vllm_config, worker)
        self._distinct_heads: dict[str, int] = {}
        self._side = SideStream(next(iter(tensors.values()), None))
        self._groups = releases.groups(config, vllm_config)
        self._parts: list[_Part] = []
        self._planes: dict[tuple[int, str], Any] = {}
        self._traits = self._settings()
        alike = self._sort(tensors)
        numbers = _layer_numbers([name for names in alike.values() for name in names])
        for key, name in self._names(alike, numbers).items():
            views = alike[key]
            layers = tuple(sorted(numbers[each] for each in views))
            drafts = tuple(sorted(numbers[each] for each in views if is_draft(each, vllm_config)))
            layout = replace(
                key.shape,
                layers=layers,
                name=name,
                optional=drafts == layers,
                optional_layers=drafts,
            )
            layout = replace(layout, traits=self._head_traits(views, layout.heads))
            first = sum(each.layout.pages for each in self._parts)
            self._parts.append(
                _Part(layout, key.group, first, max(1, layout.pages // config.num_blocks))
            )
            self._planes |= {(numbers[each], layout.parts[0]): view for each, view in views.items()}
        kind = vllm_config.cache_config.cache_dtype.removesuffix("_e4m3")
        quantized = f"{kind} KV, " if kind not in UNQUANTIZED else ""
        count = releases.layer_count(vllm_config.model_config)
        self._layout = replace(
            self._parts[0].layout,
            more=tuple(each.layout for each in self._parts[1:]),
            rows=ROWS,
            row_bytes=ROW_BYTES + identity.DIGEST_BYTES + identity.STAMP_BYTES,
            stamped=(*identity.STAMPED, DRAFT_WEIGHTS),
            weights=model.weights,
            model=f"{count} layers, {quantized}vLLM {releases.version()}",
            traits=(*model.traits, *self._traits.items(), *self._parts[0].layout.traits),
            per_rank_traits=(STATE,) * (STATE in self._traits),
        )

    def pool(self) -> KVPool:
        """vLLM's own tensors as a pool, with new aux rows."""
        return KVPool.adopt(self._layout, self._planes)

    def pages(self, blocks: Blocks, wanted: Mapping[str, int] | None = None) -> list[int]:
        """The pages of these blocks. wanted: how many of each group's last pages to keep; decode
        has the others cached.
        """
        found = []
        for part in self._parts:
            own = part.pages(blocks)
            skipped = 0 if wanted is None else max(0, len(own) - wanted[part.layout.name])
            found += [part.first + page for page in own[skipped:]] if part.first else own[skipped:]
        return found

    def clear(self, blocks: Blocks, layers: Collection[int]) -> None:
        """Zero these layers of the blocks. vLLM does not zero the blocks of a load, and old bytes
        can be NaNs.

        The zeros are in place on return: if they were queued behind the model, they could land on a
        later load.
        """
        with self._side.until_done(), torch.inference_mode():
            for part in self._parts:
                for plane in (each for each in part.layout.planes if each.layer in layers):
                    cache = self._planes[plane].view(torch.uint8)
                    cache.index_fill_(
                        0, torch.tensor(part.pages(blocks), dtype=torch.int64).to(cache.device), 0
                    )

    def _settings(self) -> dict[str, str]:
        """The traits that decide which blocks a prompt has."""
        config, parallel = self._config, self._config.parallel_config
        shards = parallel.decode_context_parallel_size
        runs = f", in runs of {parallel.cp_kv_cache_interleave_size} tokens" if shards > 1 else ""
        found = {
            "block size (--block-size)": str(config.cache_config.block_size),
            "--decode-context-parallel-size": f"{shards}{runs}",
            "tokens left to decode (--speculative-config)": str(
                kinds.held_back(config, self._groups)
            ),
        }
        if parallel.pipeline_parallel_size == 1:
            counts = [
                sum(not is_draft(name, config) for name in group.specs) for group in self._groups
            ]
            grouping = identity.described({"layers": [count for count in counts if count]})
            found["vLLM's grouping of layers (--speculative-config can change it)"] = grouping
        return found

    def _sort(self, tensors: Mapping[str, Any]) -> dict[_Alike, dict[str, Any]]:
        """The tensors by vLLM's group and by shape. A layer that uses another one's cache is left
        out.
        """
        alike: dict[_Alike, dict[str, Any]] = {}
        for at, group in enumerate(self._groups):
            names = [name for name in group.specs if name in tensors]
            for name in {tensors[name].data_ptr(): name for name in reversed(names)}.values():
                spec = group.specs[name]
                kind = kinds.kind_of(group, spec)
                assert kind is not None, "the start-up check refuses unknown kinds"
                shape, view = self._describe(name, tensors[name], spec, kind)
                alike.setdefault(_Alike(at, shape), {})[name] = view
        return alike

    def _names(
        self, alike: Mapping[_Alike, Collection[str]], numbers: Mapping[str, int]
    ) -> dict[_Alike, str]:
        """The groups of the layout in the order that a peer without names expects, with names that
        a draft model does not change. A model's only group needs none.
        """
        layers = {
            key: sorted((is_draft(each, self._config), numbers[each]) for each in alike[key])
            for key in alike
        }
        found = {}
        for key in sorted(
            alike, key=lambda key: (key.group, min(number for _, number in layers[key]))
        ):
            place = sum(other.group == key.group and layers[other] < layers[key] for other in alike)
            kind = "draft" if layers[key][0][0] else kinds.keeps(self._groups[key.group])
            found[key] = (
                f"{kind} {key.group}.{place}" if max(len(alike), len(self._groups)) > 1 else ""
            )
        return found

    def _describe(self, name: str, tensor: Any, spec: Any, kind: Kind) -> tuple[Layout, Any]:
        """The layout of one layer's cache, and the tensor in that layout's order and dtype."""
        order: Any = "HND" if tensor.ndim != 4 or tensor[0].is_contiguous() else "NHD"
        view = tensor if order == "HND" else tensor.transpose(1, 2)
        if tensor.ndim != 4 or not view[0].is_contiguous():
            form = f"shape {tuple(tensor.shape)} and strides {tensor.stride()}"
            raise BadInput(
                f"KvpollConnector does not support this attention backend: {name} has a cache of "
                f"{form}; choose another one, or set VLLM_KV_CACHE_LAYOUT=LBHNC"
            )
        (rank, size), (pages, heads, tokens, content) = self._tp, tensor.shape
        dtype = str(tensor.dtype).removeprefix("torch.")
        as_bytes = tensor.view(torch.uint8)
        if kind.split == "segments":
            is_dim_first = releases.is_state_dim_first()
            self._traits["order of Mamba's state (VLLM_SSM_CONV_STATE_LAYOUT)"] = (
                "DS" if is_dim_first else "SD"
            )
            self._traits["dtypes of Mamba's state"] = identity.described({"dtypes": spec.dtypes})
            tokens = self._config.num_speculative_tokens
            self._traits["number of speculative tokens (they widen Mamba's state)"] = str(tokens)
            self._traits[STATE] = identity.described({"shapes": spec.shapes, "dtypes": spec.dtypes})
            segments = kinds.described_segments(spec, as_bytes) or kinds.segments(
                spec, is_dim_first
            )
            return self._whole(view, order, STATE, segments)
        if self._config.parallel_config.decode_context_parallel_size > 1 and spec.dcp_sharded:
            return self._whole(view, order, "context-parallel KV")
        if kind.split == "latent" and heads == 1:
            return Layout((0,), pages, tokens, 1, content, dtype, "mla", order, rank, size), view
        if not kinds.is_made_of_heads(spec, as_bytes):
            return self._whole(view, order, "packed KV", kinds.described_segments(spec, as_bytes))
        total = heads * size if heads > 1 or size == 1 else self._total_heads(name, spec)
        return Layout((0,), pages, tokens, total, content, dtype, "kv", order, rank, size), view

    def _whole(
        self, view: Any, order: Any, what: str, segments: tuple[int, ...] = ()
    ) -> tuple[Layout, Any]:
        """A cache whose axis does not count heads. Without segments, each rank's page can only be
        copied whole.
        """
        rank, size = self._tp
        if not segments:
            self._traits[f"TP size ({what} cannot be resharded)"] = str(size)
        layout = Layout(
            (0,),
            len(view),
            1,
            size,
            view[0].nbytes,
            "uint8",
            "kv",
            order,
            rank,
            size,
            segments=segments,
        )
        return layout, view.view(torch.uint8)

    def _total_heads(self, name: str, spec: Any) -> int:
        """``Layout.heads`` for a layer of which this rank has one head: as its spec has them, or
        else its model.
        """
        config, size = self._config, self._tp[1]
        if (shards := getattr(spec, "max_tp_shards", None)) is not None:
            return min(size, int(shards))
        self._distinct_heads[name] = min(size, self._heads.of_layer(name, is_draft(name, config)))
        if self._group_by_heads:
            return self._distinct_heads[name]
        model = (
            config.speculative_config.draft_model_config
            if name.startswith(DRAFT)
            else config.model_config
        )
        return min(size, int(model.get_total_num_kv_heads()))

    def _head_traits(self, names: Iterable[str], heads: int) -> tuple[tuple[str, str], ...]:
        """``DISTINCT_HEADS`` for a group of these layers, unless ``heads`` is right."""
        counts = {self._distinct_heads.get(name, heads) for name in names}
        if len(counts) > 1 and self._tp[0] == 0:
            text = (
                'layers with %s KV heads share a cache group; if the TP sizes differ, set "%s": '
                "true on both sides"
            )
            _log.warning(text, " and ".join(map(str, sorted(counts))), GROUP_BY_HEADS)
        distinct = math.lcm(*counts)
        return () if distinct == heads else ((DISTINCT_HEADS, str(distinct)),)


def is_draft(name: str, vllm_config: Any) -> bool:
    """Is this a layer of the draft model? EAGLE and most MTP modules continue the target's layer
    numbers.
    """
    if not releases.has_draft_layers(vllm_config.speculative_config):
        return False
    number, count = re.search(r"\.(\d+)\.", name), releases.layer_count(vllm_config.model_config)
    return (
        name.startswith(DRAFT) or "mtp" in name or (number is not None and int(number[1]) >= count)
    )


def _layer_numbers(names: list[str]) -> dict[str, int]:
    """A number for each cache that is the same on all ranks: its layer's, or if layers have
    several, a hash.
    """
    parts = {name: [int(part) for part in name.split(".") if part.isdecimal()] for name in names}
    numbers = {
        name: own[0] + LAYERS_MAX * name.startswith(DRAFT)
        for name, own in parts.items()
        if len(own) == 1
    }
    if len(set(numbers.values())) < len(names):
        return {name: zlib.crc32(name.encode()) >> 1 for name in names}
    return numbers
