"""Samples of a model's own parameters, for loaders that bypass ``load_weights``.

However TP splits a matrix, the first rank's share begins with the first row and column of the
whole. So that corner is the same for all parallel sizes. Parameters that are quantized or
rearranged for a kernel are left out, and so are experts, because their place and format depend on
the deployment.

Corners can prove that weights differ. That they are equal takes the checksums of ``parameters``.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from itertools import accumulate
from typing import TYPE_CHECKING, Final, TypeVar

from kvpoll.engines.weights import digests

if TYPE_CHECKING:
    import torch

COLUMNS: Final = 16
VOCABULARY_ROWS: Final = 32
"""The first row alone is often a padding token's zeros."""

OPTIONAL: Final = re.compile(r"vis(ion|ual)|audio|projector|lora|mtp")
"""Modules that only one of the two servers may have."""

Corners = dict[str, digests.Sample | None]
"""By parameter name; None for one that cannot be sampled."""

TOKEN_PARTS: Final = ("output head", "embeddings")

T = TypeVar("T")


def of_model(model: torch.nn.Module) -> Corners:
    """Return the corners of the linear layers, embeddings and norms on this rank."""
    corners: Corners = {}
    for path, module in model.named_modules():
        has_parameters = next(module.parameters(recurse=False), None) is not None
        if OPTIONAL.search(path) or not has_parameters:
            continue
        # With LoRA, a wrapper takes the layer's path, and holds the layer as ``base_layer``.
        name = f"{path.replace('.base_layer', '')}.weight"
        is_lora_wrapper = hasattr(module, "base_layer")
        if "expert" in path:
            # This marks the part as unknown. Without an entry, it would count as empty and equal.
            corners[".experts.weight"] = None
        elif not is_lora_wrapper:
            corners[name] = _corner(module, digests.part_of(name))
    return corners


def is_plain(module: torch.nn.Module, parameter: torch.Tensor) -> bool:
    """Return whether a module's parameter holds the checkpoint's floats in their order."""
    method = getattr(module, "quant_method", None)
    # Both engines have several classes of unquantized methods, with no common base.
    is_quantized = method is not None and not type(method).__name__.startswith("Unquantized")
    is_repacked = getattr(module, "use_intel_amx_backend", False)
    if is_quantized or is_repacked or parameter.is_meta or not parameter.numel():
        return False
    return parameter.is_floating_point() and parameter.element_size() >= 2


def _corner(module: torch.nn.Module, part: str) -> digests.Sample | None:
    weight: torch.Tensor | None = getattr(module, "weight", None)
    if weight is None or not is_plain(module, weight) or weight.ndim not in (1, 2):
        return None
    if weight.ndim == 1:
        values = weight.data[:COLUMNS]
    elif part in TOKEN_PARTS:
        values = weight.data[:VOCABULARY_ROWS, :COLUMNS]
    else:
        # A fused layer has one matrix after the other, such as q, k and v.
        matrix_heights = getattr(module, "output_partition_sizes", ())
        first_rows = accumulate(matrix_heights[:-1], initial=0)
        values = weight.data[[row for row in first_rows if row < len(weight)], :COLUMNS]
    return digests.Sample(
        size=0,
        form=f"{tuple(values.shape)} {values.dtype}",
        values=digests.hashed(values.tolist(), 16),
    )


def merged(ranks: Iterable[Corners]) -> Corners:
    """Merge the corners of all ranks, given in rank order. Each stage's first TP rank wins."""
    corners: Corners = {}
    for of_rank in reversed(list(ranks)):
        corners |= of_rank
    return corners


def on_stage(corners: dict[str, T], is_last: bool) -> dict[str, T]:
    """Leave out the output head and the final norm, unless this is the last pipeline stage.

    An earlier stage may have them without ever loading them.
    """
    if is_last:
        return dict(corners)
    return {name: corner for name, corner in corners.items() if not _follows_last_layer(name)}


def _follows_last_layer(name: str) -> bool:
    is_in_layer = digests.NUMBER.search(name) is not None
    return not is_in_layer and digests.part_of(name) in ("output head", "norms")


def digest(corners: Mapping[str, digests.Sample | None]) -> bytes:
    """Return one digest for each of ``digests.PARTS``, joined; b"" if nothing was sampled."""
    if not any(corners.values()):
        return b""
    by_part: dict[str, Corners] = {part: {} for part in digests.PARTS}
    for name, corner in corners.items():
        by_part[digests.part_of(name)][name] = corner
    # Only some deployments have a module for a head that is tied to the embeddings.
    embeddings = [corner for corner in by_part["embeddings"].values() if corner]
    by_part["output head"] = {
        name: corner for name, corner in by_part["output head"].items() if corner not in embeddings
    }
    return b"".join(map(_digest_of_part, by_part.values()))


def _digest_of_part(corners: Corners) -> bytes:
    sampled = [(name, corner) for name, corner in corners.items() if corner]
    if corners and not sampled:
        return digests.UNKNOWN
    return digests.digest(sampled)
