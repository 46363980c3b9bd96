"""Samples of a model's own parameters, for loaders that bypass ``load_weights``.

However TP splits a matrix, the first rank's share begins with the first row and column of the
whole. So that corner is the same for all parallel sizes. Parameters that are quantized or
rearranged for a kernel are left out, and so are experts, because their place and format depend on
the deployment.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from itertools import accumulate
from typing import TYPE_CHECKING, Final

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


def of_model(model: torch.nn.Module) -> Corners:
    """Return the corners of the linear layers, embeddings and norms on this rank."""
    found: Corners = {}
    for path, module in model.named_modules():
        name = f"{path.replace('.base_layer', '')}.weight"
        if OPTIONAL.search(path) or next(module.parameters(recurse=False), None) is None:
            continue
        if "expert" in path:
            found[".experts.weight"] = None
        elif not hasattr(module, "base_layer"):
            found[name] = _corner(module, digests.part_of(name))
    return found


def _corner(module: torch.nn.Module, part: str) -> digests.Sample | None:
    weight = getattr(module, "weight", None)
    method = getattr(module, "quant_method", None)
    is_plain = method is None or type(method).__name__.startswith("Unquantized")
    if weight is None or not is_plain or getattr(module, "use_intel_amx_backend", False):
        return None
    if (
        weight.is_meta
        or not weight.numel()
        or not weight.is_floating_point()
        or weight.element_size() < 2
    ):
        return None
    if weight.ndim == 1:
        values = weight.data[:COLUMNS]
    elif weight.ndim == 2 and part in ("embeddings", "output head"):
        values = weight.data[:VOCABULARY_ROWS, :COLUMNS]
    elif weight.ndim == 2:  # A fused layer has one matrix after the other, such as q, k and v.
        starts = accumulate(getattr(module, "output_partition_sizes", ())[:-1], initial=0)
        values = weight.data[[row for row in starts if row < len(weight)], :COLUMNS]
    else:
        return None
    return digests.Sample(
        size=0,
        form=f"{tuple(values.shape)} {values.dtype}",
        values=digests.hashed(values.tolist(), 16),
    )


def merged(ranks: Iterable[Corners]) -> Corners:
    """Merge the corners of all ranks, given in rank order. Each stage's first TP rank wins."""
    return {name: corner for own in reversed([*ranks]) for name, corner in own.items()}


def on_stage(found: Corners, is_last: bool) -> Corners:
    """Leave out the head and the final norm on an earlier pipeline stage, which may have them
    without loading them.
    """
    return {
        name: corner
        for name, corner in found.items()
        if is_last
        or digests.NUMBER.search(name)
        or digests.part_of(name) not in ("output head", "norms")
    }


def digest(found: Mapping[str, digests.Sample | None]) -> bytes:
    """Return one digest for each of ``digests.PARTS``; b"" if nothing was sampled.

    A tied head does not count.
    """
    if not any(found.values()):
        return b""
    by_part = {
        part: {name: found[name] for name in found if digests.part_of(name) == part}
        for part in digests.PARTS
    }
    tied = [*filter(None, by_part["embeddings"].values())]
    by_part["output head"] = {
        name: corner for name, corner in by_part["output head"].items() if corner not in tied
    }
    parts = []
    for own in by_part.values():
        known = [(name, corner) for name, corner in own.items() if corner]
        is_unsampled = bool(own) and not known
        parts.append(digests.UNKNOWN if is_unsampled else digests.digest(known))
    return b"".join(parts)
