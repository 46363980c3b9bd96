"""Computes which prefill ranks a decode rank contacts, and how many messages each side waits for.

The arithmetic gives the results of ``CommonKVManager._resolve_rank_mapping`` in SGLang 0.5.23, for
KV that is not sharded over context ranks. Both sides must agree on whether the model uses MLA.
Prefill decides by itself which of its ranks send nothing, and a decode rank that expects one more
response waits for its timeout.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import NamedTuple


class Sizes(NamedTuple):
    """Holds an engine's data, pipeline, tensor and context parallel sizes.

    Decode engines have cp = 1.
    """

    dp: int = 1
    pp: int = 1
    tp: int = 1
    cp: int = 1


class Mapping(NamedTuple):
    """Tells one decode rank which prefill ranks to contact, and how many messages each side awaits.

    tp_ranks: prefill TP ranks to contact; the first is the real one where the others are dummies.
    destinations_required: decode ranks that write metadata for a room to each of those prefill
        ranks.
    responses_required: distinct prefill ranks whose Success completes the room, over all stages.
    has_dummies: ranks after the first get dummy metadata and answer nothing (MLA with Dtp < Ptp).
    stage: the only prefill stage to contact, where decode is a pipeline too; None for all of them.
    """

    tp_ranks: tuple[int, ...]
    destinations_required: int
    responses_required: int
    has_dummies: bool = False
    stage: int | None = None


def map_ranks(
    prefill: Sizes, decode: Sizes, decode_tp: int, mla: bool = False, decode_pp: int = 0
) -> Mapping:
    """Map the decode rank with TP index ``decode_tp`` in stage ``decode_pp`` to prefill ranks.

    A decode pipeline receives stage by stage; otherwise all prefill stages send. Of
    context-parallel ranks the first one sends.

    mla: every TP rank of an engine holds the same latent KV, so one writer is enough.

    Raises ValueError when the sizes cannot be mapped: decode CP must be 1, decode PP must be 1 or
    prefill's, and one TP size must divide the other.
    """
    small, large = sorted((prefill.tp, decode.tp))
    if decode.cp != 1:
        raise ValueError("decode CP must be 1")
    if decode.pp not in (1, prefill.pp):
        raise ValueError(
            f"prefill PP {prefill.pp} and decode PP {decode.pp}: "
            "decode's must be 1 or equal to prefill's"
        )
    if large % small:
        raise ValueError(
            f"prefill TP {prefill.tp} and decode TP {decode.tp}: one must divide the other"
        )
    ratio = large // small
    rank = decode_tp % decode.tp
    is_pipeline = decode.pp != 1
    stage = decode_pp if is_pipeline else None
    stages = 1 if is_pipeline else prefill.pp
    if decode.tp >= prefill.tp:
        return Mapping(
            tp_ranks=(rank // ratio,),
            destinations_required=ratio,
            responses_required=stages,
            stage=stage,
        )
    senders = tuple(range(rank * ratio, (rank + 1) * ratio))
    writers_per_stage = 1 if mla else ratio
    return Mapping(
        tp_ranks=senders,
        destinations_required=1,
        responses_required=writers_per_stage * stages,
        has_dummies=mla,
        stage=stage,
    )


def unwritten_layers(decode: Iterable[int], stages: Iterable[Collection[int]]) -> str | None:
    """Name the layers of a decode rank that no prefill stage would write, or return None."""
    written = {layer for stage in stages for layer in stage}
    missing = [str(layer) for layer in decode if layer not in written]
    if not missing:
        return None
    named = ", ".join(missing[:8])
    if len(missing) > 8:
        named += ", ..."
    return (
        f"layers differ: no prefill rank has layer {named} of decode; "
        f"serve the same model on both sides, including draft layers"
    )
