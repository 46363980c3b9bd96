"""vLLM's KV caches as a kvpoll pool, and its blocks as pages.

vLLM has groups of layers (full attention, sliding window, Mamba state), and a request has a list of
blocks in each. The layers of a group whose caches have the same shape become one group of the
``Layout``. A block is one page in each of these, or several where the attention kernel divides
blocks. The layers of a draft model are optional.

A *trait* is a setting in the layout that must be equal on both servers, if both name it.
"""

from __future__ import annotations

import logging
import math
import re
import zlib
from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Final, Literal, NamedTuple

import torch

from kvpoll.engines import identity
from kvpoll.engines.vllm import block_sizes, kinds, releases
from kvpoll.engines.vllm.heads import Heads
from kvpoll.engines.vllm.kinds import Blocks, Kind
from kvpoll.runtime import KVPool, Layout
from kvpoll.runtime.pools.aux_row import STAMP_BYTES
from kvpoll.runtime.pools.layout import BLOCK_SIZE, DISTINCT_HEADS, LAYERS_MAX, ROW_BYTES
from kvpoll.runtime.pools.side_stream import SideStream
from kvpoll.spec.source import BadInput

if TYPE_CHECKING:
    from vllm.config import VllmConfig
    from vllm.v1.kv_cache_interface import KVCacheConfig, KVCacheSpec
    from vllm.v1.worker.gpu_worker import Worker


ROWS: Final = 1024
"""The number of metadata (aux) rows. Each of a worker's transfers in flight needs one."""

DRAFT: Final = "draft_model."
"""How the layer names of a separate draft model begin. It counts its layers from 0 again."""

UNQUANTIZED: Final = ("auto", "float16", "bfloat16", "float32")
"""The values of ``--kv-cache-dtype`` that the dtype of a tensor describes fully."""

STATE: Final = "Mamba state"
"""The trait with the shapes of one rank's state."""

INDEXER: Final = "format of the index (indexer_kv_dtype in --attention-config)"
"""The trait of sparse attention's index. Without it, an error would show only two unequal sizes."""

GROUP_BY_HEADS: Final = "group_by_heads"
"""The option that separates layers with different numbers of KV heads even where a rank has one
head of each. It is off by default, because a peer of 0.10 has them in one group unless it is set.
"""

_Order = Literal["HND", "NHD"]

_log = logging.getLogger(__name__)


class _GroupKey(NamedTuple):
    """Caches share a layout group if they are in one of vLLM's groups, and have one shape."""

    group: int
    shape: Layout


class _Part(NamedTuple):
    """Maps the blocks of one of vLLM's groups to the pages of one layout group.

    * group: the index of vLLM's group.
    * first: the number of its first page in the pool.
    * pages_per_block: how many kernel blocks make one block of the scheduler.
    """

    layout: Layout
    group: int
    first: int
    pages_per_block: int

    def pages(self, blocks: Blocks) -> list[int]:
        """Return the pages of a request's blocks in this group, counted from the group's start."""
        numbers = blocks[self.group]
        if self.pages_per_block == 1:
            return numbers
        return [
            number * self.pages_per_block + piece
            for number in numbers
            for piece in range(self.pages_per_block)
        ]


class Caches:
    """Describes one worker's KV caches. Raises BadInput for one that cannot be transferred.

    * tensors: each layer's cache, as [kernel blocks, heads of this rank, tokens, content].
    * model: the model's traits, to which those of the caches are added.
    * tp: this worker's TP rank, and the TP size.
    """

    def __init__(
        self,
        tensors: Mapping[str, torch.Tensor],
        vllm_config: VllmConfig,
        config: KVCacheConfig,
        model: identity.Traits,
        tp: tuple[int, int],
        group_by_heads: bool = False,
        worker: Worker | None = None,
    ) -> None:
        self._tp_rank, self._tp_size = tp
        self._config = vllm_config
        self._group_by_heads = group_by_heads
        self._heads = Heads(vllm_config, worker)
        self._distinct_heads: dict[str, int] = {}
        self._side = SideStream(next(iter(tensors.values()), None))
        self._groups = releases.groups(config, vllm_config)
        self._may_blocks_differ = block_sizes.may_differ(vllm_config, self._groups, worker)
        self.has_windows = bool(block_sizes.of_windows(self._groups))
        self._parts: list[_Part] = []
        self._planes: dict[tuple[int, str], torch.Tensor] = {}
        self._traits = self._index_traits(tensors) | self._block_traits()
        self._add_parts(tensors, config.num_blocks)
        self._layout = self._join_parts(model)

    def _add_parts(self, tensors: Mapping[str, torch.Tensor], num_blocks: int) -> None:
        """Make one layout group for each shape in each of vLLM's groups."""
        by_shape = self._group_by_shape(tensors)
        numbers = _layer_numbers([layer for views in by_shape.values() for layer in views])
        first_page = 0
        for key, group_name in self._names(by_shape, numbers).items():
            views = by_shape[key]
            layers = sorted(numbers[layer] for layer in views)
            drafts = sorted(numbers[layer] for layer in views if is_draft(layer, self._config))
            layout = replace(
                key.shape,
                layers=tuple(layers),
                name=group_name,
                optional=drafts == layers,
                optional_layers=tuple(drafts),
            )
            layout = replace(layout, traits=self._head_traits(views, layout.heads))
            pages_per_block = max(1, layout.pages // num_blocks)
            if self._may_blocks_differ:
                strips = block_sizes.token_strips(self._config, list(views), layout)
                layout = replace(layout, token_strips=strips, block_pages=pages_per_block)
            self._parts.append(
                _Part(
                    layout=layout,
                    group=key.group,
                    first=first_page,
                    pages_per_block=pages_per_block,
                )
            )
            first_page += layout.pages
            for layer, view in views.items():
                self._planes[numbers[layer], layout.parts[0]] = view

    def _join_parts(self, model: identity.Traits) -> Layout:
        """Return the pool's layout: the first group, with the others and all traits attached."""
        cache_dtype = self._config.cache_config.cache_dtype.removesuffix("_e4m3")
        quantized = f"{cache_dtype} KV, " if cache_dtype not in UNQUANTIZED else ""
        num_layers = releases.layer_count(self._config.model_config)
        payload_bytes = identity.DIGEST_BYTES + block_sizes.REPORT_BYTES
        return replace(
            self._parts[0].layout,
            more=tuple(part.layout for part in self._parts[1:]),
            rows=ROWS,
            row_bytes=ROW_BYTES + payload_bytes + STAMP_BYTES,
            stamped=identity.STAMPED,
            model=f"{num_layers} layers, {quantized}vLLM {releases.version()}",
            traits=(*model, *self._traits.items(), *self._parts[0].layout.traits),
            per_rank_traits=(STATE,) if STATE in self._traits else (),
        )

    def pool(self) -> KVPool:
        """Wrap vLLM's own tensors as a pool, with new aux rows."""
        return KVPool.adopt(self._layout, self._planes)

    def pages(
        self,
        blocks: Blocks,
        wanted: Mapping[str, int] | None = None,
        decode_block_pages: Mapping[str, int] | None = None,
        tokens: int = 0,
    ) -> list[int]:
        """Return the pool's pages for these blocks.

        * wanted: how many of each group's last pages to keep. Decode has the others cached.
        * decode_block_pages: the size of decode's blocks, in the groups where it is another one.
        * tokens: how many tokens the KV covers. Only those groups need it.
        """
        found = []
        for part in self._parts:
            own = part.pages(blocks)
            if decode_block_pages and part.layout.name in decode_block_pages:
                own = block_sizes.fit_to_decode(
                    own,
                    group=self._groups[part.group],
                    tokens=tokens,
                    own_block_pages=part.pages_per_block,
                    decode_block_pages=decode_block_pages[part.layout.name],
                )
            skipped = 0 if wanted is None else max(0, len(own) - wanted[part.layout.name])
            if part.first:
                found += [part.first + page for page in own[skipped:]]
            else:  # Most models have only this group, and a slice is faster than the loop.
                found += own[skipped:]
        return found

    def clear(self, blocks: Blocks, layers: Collection[int]) -> None:
        """Zero these layers of the blocks.

        vLLM does not zero the blocks of a load, and old bytes can be NaNs.

        The zeros are in place on return: if they were queued behind the model, they could land on a
        later load.
        """
        with self._side.until_done(), torch.inference_mode():
            for part in self._parts:
                for plane in part.layout.planes:
                    if plane.layer in layers:
                        cache = self._planes[plane].view(torch.uint8)
                        pages = torch.tensor(part.pages(blocks), dtype=torch.int64)
                        cache.index_fill_(0, pages.to(cache.device), 0)

    def _index_traits(self, tensors: Mapping[str, torch.Tensor]) -> dict[str, str]:
        """Describe the first layer's index by its cache, since "auto" may equal any setting."""
        for group in self._groups:
            for name, spec in group.specs.items():
                if "index" not in name or name not in tensors or is_draft(name, self._config):
                    continue
                kind = kinds.kind_of(group, spec)
                if kind is not None and (kind.keeps, kind.split) == ("prompt", "latent"):
                    entry_bytes = tensors[name].shape[-1] * tensors[name].element_size()
                    # The layer's name keeps a later pipeline stage from comparing another index.
                    return {f"{INDEXER} of {name}": f"entries of {entry_bytes} bytes"}
        return {}

    def _block_traits(self) -> dict[str, str]:
        """Return the traits that decide which blocks a prompt has."""
        config = self._config
        parallel = self._config.parallel_config
        shards = parallel.decode_context_parallel_size
        runs = f", in runs of {parallel.cp_kv_cache_interleave_size} tokens" if shards > 1 else ""
        found = {
            BLOCK_SIZE: str(config.cache_config.block_size),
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

    def _group_by_shape(
        self, tensors: Mapping[str, torch.Tensor]
    ) -> dict[_GroupKey, dict[str, torch.Tensor]]:
        """Group the tensors by vLLM's group and by shape."""
        by_shape: dict[_GroupKey, dict[str, torch.Tensor]] = {}
        for at, group in enumerate(self._groups):
            names = [name for name in group.specs if name in tensors]
            # Of the layers that share one cache, only the first is transferred.
            by_address = {tensors[name].data_ptr(): name for name in reversed(names)}
            for name in by_address.values():
                spec = group.specs[name]
                kind = kinds.kind_of(group, spec)
                assert kind is not None, "the start-up check refuses unknown kinds"
                shape, view = self._describe(name, tensors[name], spec, kind)
                by_shape.setdefault(_GroupKey(group=at, shape=shape), {})[name] = view
        return by_shape

    def _names(
        self, by_shape: Mapping[_GroupKey, Collection[str]], numbers: Mapping[str, int]
    ) -> dict[_GroupKey, str]:
        """Name the layout's groups, in the order of their first layers.

        A draft model does not change the target's names. A model's only group has no name.
        """
        # The target's layers sort before the draft's, so a draft never shifts their position.
        layers = {
            key: sorted((is_draft(layer, self._config), numbers[layer]) for layer in by_shape[key])
            for key in by_shape
        }
        first_layer = {key: min(number for _, number in layers[key]) for key in by_shape}
        needs_names = len(by_shape) > 1 or len(self._groups) > 1
        names = {}
        for key in sorted(by_shape, key=lambda key: (key.group, first_layer[key])):
            siblings = [other for other in by_shape if other.group == key.group]
            position = sum(layers[other] < layers[key] for other in siblings)
            is_draft_only, _ = layers[key][0]
            kind = "draft" if is_draft_only else kinds.keeps(self._groups[key.group])
            names[key] = f"{kind} {key.group}.{position}" if needs_names else ""
        return names

    def _describe(
        self, name: str, tensor: torch.Tensor, spec: KVCacheSpec, kind: Kind
    ) -> tuple[Layout, torch.Tensor]:
        """Return the layout of one layer's cache, and its tensor in that order and dtype."""
        order: _Order = "HND" if tensor.ndim != 4 or tensor[0].is_contiguous() else "NHD"
        view = tensor if order == "HND" else tensor.transpose(1, 2)
        if tensor.ndim != 4 or not view[0].is_contiguous():
            form = f"shape {tuple(tensor.shape)} and strides {tensor.stride()}"
            raise BadInput(
                f"KvpollConnector does not support this attention backend: {name} has a cache of "
                f"{form}; choose another one, or set VLLM_KV_CACHE_LAYOUT=LBHNC"
            )
        as_bytes = tensor.view(torch.uint8)
        if kind.split == "segments":
            self._add_state_traits(spec)
            segments = kinds.described_segments(spec, as_bytes)
            if not segments:
                segments = kinds.segments(spec, releases.is_state_dim_first())
            return self._describe_as_bytes(view, order, STATE, segments)
        if self._config.parallel_config.decode_context_parallel_size > 1 and spec.dcp_sharded:
            return self._describe_as_bytes(view, order, "context-parallel KV")

        pages, heads, tokens, content = tensor.shape
        is_latent = kind.split == "latent" and heads == 1
        if is_latent:
            total_heads = 1
        elif not kinds.is_made_of_heads(spec, as_bytes):
            return self._describe_as_bytes(
                view, order, "packed KV", kinds.described_segments(spec, as_bytes)
            )
        elif heads > 1 or self._tp_size == 1:
            total_heads = heads * self._tp_size
        else:  # A rank's only head may be a copy of another rank's.
            total_heads = self._total_heads(name, spec)
        layout = Layout(
            layers=(0,),
            pages=pages,
            page_tokens=tokens,
            heads=total_heads,
            head_dim=content,
            dtype=str(tensor.dtype).removeprefix("torch."),
            kind="mla" if is_latent else "kv",
            order=order,
            tp_rank=self._tp_rank,
            tp_size=self._tp_size,
        )
        return layout, view

    def _add_state_traits(self, spec: KVCacheSpec) -> None:
        """Record the format of a recurrent state, which its layout of plain bytes cannot show."""
        order = "DS" if releases.is_state_dim_first() else "SD"
        tokens = self._config.num_speculative_tokens
        self._traits["order of Mamba's state (VLLM_SSM_CONV_STATE_LAYOUT)"] = order
        self._traits["dtypes of Mamba's state"] = identity.described({"dtypes": spec.dtypes})
        self._traits["number of speculative tokens (they widen Mamba's state)"] = str(tokens)
        self._traits[STATE] = identity.described({"shapes": spec.shapes, "dtypes": spec.dtypes})

    def _describe_as_bytes(
        self, view: torch.Tensor, order: _Order, what: str, segments: tuple[int, ...] = ()
    ) -> tuple[Layout, torch.Tensor]:
        """Describe a cache without a head axis as plain bytes, with one "head" for each TP rank.

        Without segments, a rank's page can only be copied whole, so the TP sizes must be equal.
        """
        if not segments:
            self._traits[f"TP size ({what} cannot be resharded)"] = str(self._tp_size)
        layout = Layout(
            layers=(0,),
            pages=len(view),
            page_tokens=1,
            heads=self._tp_size,
            head_dim=view[0].nbytes,
            dtype="uint8",
            kind="kv",
            order=order,
            tp_rank=self._tp_rank,
            tp_size=self._tp_size,
            segments=segments,
        )
        return layout, view.view(torch.uint8)

    def _total_heads(self, name: str, spec: KVCacheSpec) -> int:
        """Return ``Layout.heads`` for a layer of which this rank has one head."""
        config = self._config
        size = self._tp_size
        shards = getattr(spec, "max_tp_shards", None)
        if shards is not None:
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
        """Return the trait ``DISTINCT_HEADS`` for these layers, if it differs from ``heads``."""
        counts = {self._distinct_heads.get(name, heads) for name in names}
        if len(counts) > 1 and self._tp_rank == 0:
            text = (
                'layers with %s KV heads share a cache group; if the TP sizes differ, set "%s": '
                "true on both sides"
            )
            _log.warning(text, " and ".join(map(str, sorted(counts))), GROUP_BY_HEADS)
        distinct = math.lcm(*counts)
        return () if distinct == heads else ((DISTINCT_HEADS, str(distinct)),)


def is_draft(name: str, vllm_config: VllmConfig) -> bool:
    """Return whether a layer belongs to the draft model."""
    if not releases.has_draft_layers(vllm_config.speculative_config):
        return False
    if name.startswith(DRAFT) or "mtp" in name:
        return True
    # EAGLE and most MTP modules continue the target's layer numbers.
    number = re.search(r"\.(\d+)\.", name)
    return number is not None and int(number[1]) >= releases.layer_count(vllm_config.model_config)


def _layer_numbers(names: list[str]) -> dict[str, int]:
    """Give each cache a number that is the same on all ranks."""
    numbers = {}
    for name in names:
        in_name = [int(part) for part in name.split(".") if part.isdecimal()]
        if len(in_name) == 1:
            offset = LAYERS_MAX if name.startswith(DRAFT) else 0
            numbers[name] = offset + in_name[0]
    if len(set(numbers.values())) < len(names):
        # The layer numbers do not tell the caches apart, as when a layer has several.
        return {name: zlib.crc32(name.encode()) >> 1 for name in names}
    return numbers
