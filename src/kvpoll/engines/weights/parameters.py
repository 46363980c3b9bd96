"""Checksums of a model's own parameters, for loaders that bypass ``load_weights``.

A rank has only a block of each matrix, and the checksum must be the same at any TP size. So it is
linear: the sum of each row is weighted by a power of ``BASE`` that its position gives, and so is
the sum of each column. The checksums of the blocks then add up to that of the whole matrix.

The place and format of experts, and of parameters that are quantized or rearranged for a kernel,
depend on the deployment. A part of the model that has one of them has no checksum.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Final, NamedTuple

import numpy as np

from kvpoll.engines.weights import checksums, corners, digests

if TYPE_CHECKING:
    import torch

BASE: Final = 0x9E3779B97F4A7C15
MODULUS: Final = 1 << 64

NOT_OF_THE_MODEL: Final = re.compile(r"lora|mtp")


class Block(NamedTuple):
    """Describes one rank's share of a matrix.

    * by_rows, by_columns: the weighted sums, with positions that count from the block's start.
    * has_all_columns: the ranks split the matrix by rows, or not at all.
    * first_token: where the block begins in a table of tokens; None in another matrix.
    """

    height: int
    width: int
    by_rows: int
    by_columns: int
    has_all_columns: bool = True
    first_token: int | None = None


Blocks = dict[str, list[Block | None]]
"""By the name of a matrix, its blocks in the order of the ranks. None could not be summed."""


def of_model(model: torch.nn.Module) -> Blocks:
    """Sum every parameter on this rank."""
    found: Blocks = {}
    for path, module in model.named_modules():
        if NOT_OF_THE_MODEL.search(path) or hasattr(module, "base_layer"):
            continue
        for key, parameter in module.named_parameters(recurse=False):
            name = f"{path.replace('.base_layer', '')}.{key}"
            if digests.part_of(name) == "experts" or not corners.is_plain(module, parameter):
                found[name] = [None]
                continue
            for number, block in enumerate(_blocks(module, parameter.data)):
                found[f"{name}#{number}"] = [block]
    return found


def _blocks(module: torch.nn.Module, values: torch.Tensor) -> Iterator[Block]:
    """Yield a block for each matrix in a parameter. A fused layer has several, such as q, k, v."""
    import torch

    matrix = values.reshape(len(values) if values.ndim else 1, -1)
    tokens = getattr(module, "shard_indices", None)
    if tokens is not None:
        first = tokens.org_vocab_start_index
        without_padding = matrix[: tokens.org_vocab_end_index - first]
        yield _block(without_padding)._replace(first_token=first)
        return
    has_all_columns = values.ndim != 2 or matrix.shape[1] >= getattr(module, "input_size", 0)
    heights = list(getattr(module, "output_partition_sizes", ()))
    for each in torch.split(matrix, heights) if sum(heights) == len(matrix) else [matrix]:
        yield _block(each)._replace(has_all_columns=has_all_columns)


def _block(matrix: torch.Tensor) -> Block:
    import torch

    height, width = matrix.shape
    bits = matrix.view({2: torch.int16, 4: torch.int32, 8: torch.int64}[matrix.element_size()])
    # The copy in 64 bits is four times as large.
    chunk_values = (checksums.HOST_CHUNK if matrix.is_cpu else checksums.DEVICE_CHUNK) // 4
    rows = []
    columns = bits.new_zeros(width, dtype=torch.int64)
    chunks = torch.split(bits, chunk_values // width + 1)
    buffer = torch.empty_like(chunks[0], dtype=torch.int64)
    for chunk in chunks:
        wide = buffer[: len(chunk)].copy_(chunk)
        rows.append(wide.sum(dim=1))
        columns += wide.sum(dim=0)
    return Block(height, width, _weighted(torch.cat(rows)), _weighted(columns))


def _weighted(sums: torch.Tensor) -> int:
    powers = np.full(len(sums), BASE, np.uint64).cumprod()
    return int(sums.cpu().numpy().view(np.uint64) @ powers)


def merged(ranks: Iterable[Blocks]) -> Blocks:
    """Merge the blocks of all ranks, given in rank order."""
    found: Blocks = {}
    for of_rank in ranks:
        for name, blocks in of_rank.items():
            found.setdefault(name, []).extend(blocks)
    return found


def digest(matrices: Blocks) -> bytes:
    """Return a checksum for each of ``digests.PARTS``, joined; b"" if nothing was summed."""
    if not matrices:
        return b""
    by_part: dict[str, dict[str, bytes]] = {part: {} for part in digests.PARTS}
    for name, blocks in matrices.items():
        by_part[digests.part_of(name)][name] = _checksum(blocks)
    # Only some deployments have a module for a head that is tied to the embeddings.
    embeddings = set(filter(None, by_part["embeddings"].values()))
    by_part["output head"] = {
        name: checksum
        for name, checksum in by_part["output head"].items()
        if checksum not in embeddings
    }
    return b"".join(digests.of_checksums(of_part.items()) for of_part in by_part.values())


def _checksum(blocks: list[Block | None]) -> bytes:
    """Return the checksum of a whole matrix, or b"" if a block is unknown."""
    # Several ranks may have the same block. Of a table of tokens, a later stage's may be unloaded.
    distinct: dict[object, Block] = {}
    for block in blocks:
        if block is None:
            return b""
        distinct.setdefault(block if block.first_token is None else block.first_token, block)
    by_rows = by_columns = first_row = first_column = 0
    for block in distinct.values():
        by_rows += block.by_rows * pow(BASE, first_row, MODULUS)
        by_columns += block.by_columns * pow(BASE, first_column, MODULUS)
        if block.has_all_columns:
            first_row += block.height
        else:
            first_column += block.width
    return digests.hashed([by_rows % MODULUS, by_columns % MODULUS], 16)
