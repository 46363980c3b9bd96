"""SGLang's bookkeeping kernels for speculative decoding, in plain torch.

They handle only chains (``--speculative-eagle-topk 1``). Two arguments recur:

* table: SGLang's ``req_to_token``, the cache slot of each position of each request.
* rows: the rows of that table that belong to the batch.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from kvpoll.harness.servers.cpu_stubs import implement


def install() -> None:
    """Give the stand-ins for ``sgl_kernel`` these bodies."""
    implement(
        "sgl_kernel",
        assign_req_to_token_pool_cpu=_store_slots,
        assign_extend_cache_locs_cpu=_load_slots,
        assign_draft_cache_locs_contiguous_cpu=_draft_slots,
        build_draft_decode_metadata_cpu=_draft_table,
        build_tree_kernel_efficient_cpu=_build_chain,
        verify_tree_greedy_cpu=_verify_chain,
        fill_bonus_tokens_cpu=_last_accepted,
        copy_all_layer_kv_cache_cpu=_move_nothing,
    )


def _between(rows: Tensor, table: Tensor, begins: Tensor, ends: Tensor) -> tuple[Tensor, Tensor]:
    """The indices in the table of these positions of each request."""
    columns = torch.arange(table.shape[1])
    is_within = (columns >= begins[:, None]) & (columns < ends[:, None])
    request, column = is_within.nonzero(as_tuple=True)
    return rows.long()[request], column


def _store_slots(
    rows: Tensor, table: Tensor, begins: Tensor, ends: Tensor, slots: Tensor, width: int
) -> None:
    table[_between(rows, table, begins, ends)] = slots.to(table.dtype)


def _load_slots(
    rows: Tensor, table: Tensor, begins: Tensor, ends: Tensor, out: Tensor, width: int
) -> None:
    slots = table[_between(rows, table, begins, ends)]
    out[: slots.numel()] = slots


def _draft_slots(
    rows: Tensor, table: Tensor, lengths: Tensor, out: Tensor, width: int, topk: int, steps: int
) -> None:
    _load_slots(rows, table, lengths, lengths + steps, out, width)


def _draft_table(table: Tensor, rows: Tensor, *unused: Tensor) -> Tensor:
    return table.index_select(0, rows.long())


def _build_chain(
    parents: Tensor, scores: Tensor, lengths: Tensor, mask: Tensor, positions: Tensor, *tree: Any
) -> None:
    """Each draft token follows the one before it.

    tree: index, next token and next sibling, each [requests, tokens].
    """
    index, successor, _, topk, *_ = tree
    if topk != 1:
        raise ValueError("only --speculative-eagle-topk 1 runs on this CPU")
    requests, tokens = index.shape
    index[:] = torch.arange(requests * tokens).view(requests, tokens)
    positions[:] = lengths.repeat_interleave(tokens) + index.flatten() % tokens
    successor[:, : tokens - 1] = torch.arange(1, tokens)


def _verify_chain(
    predicts: Tensor, accept_index: Tensor, accept_token_num: Tensor, **batch: Any
) -> None:
    """Accept draft tokens up to the first that the target model would not have chosen."""
    drafts = batch["candidates"]
    index = batch["retrive_index"]
    chosen = batch["target_predict"].reshape(drafts.shape)
    for request in range(len(drafts)):
        for step in range(drafts.shape[1]):
            accept_index[request, step] = index[request, step]
            accept_token_num[request] = step
            predicts[index[request, step]] = chosen[request, step]
            if step + 1 < drafts.shape[1] and drafts[request, step + 1] != chosen[request, step]:
                break


def _last_accepted(tokens: Tensor, counts: Tensor, out: Tensor, stride: int) -> None:
    out[:] = tokens.flatten()[torch.arange(len(counts)) * stride + counts - 1]


def _move_nothing(addresses: Tensor, strides: Tensor, targets: Tensor, sources: Tensor) -> None:
    """The accepted tokens of a chain are in place already."""
    if not targets.equal(sources):
        raise ValueError("moving KV between slots does not run on this CPU")
