"""A model without weights or computation, for SGLang's schedulers. SGLang still builds its own memory pools for it."""

from __future__ import annotations

from typing import Any, Final

import torch
from sglang.srt.distributed import get_pp_indices
from sglang.srt.distributed.parallel_state import get_pp_group
from sglang.srt.layers.logits_processor import LogitsProcessorOutput
from sglang.srt.model_executor.forward_batch_info import PPProxyTensors

TOKEN: Final = 7


class EmptyModel(torch.nn.Module):
    """Always predicts ``TOKEN``, and leaves the KV cache as it is."""

    def __init__(self, config: Any, **_: Any) -> None:
        super().__init__()
        self.config, self.pp_group = config, get_pp_group()
        place = self.pp_group.rank_in_group, self.pp_group.world_size
        self.start_layer, self.end_layer = get_pp_indices(config.num_hidden_layers, *place)

    def forward(
        self, input_ids: Any, positions: Any, forward_batch: Any, pp_proxy_tensors: Any = None, **_: Any
    ) -> Any:
        """The logits, or what an earlier pipeline stage passes on. SGLang reads the parameters' names."""
        if not self.pp_group.is_last_rank:
            shape = len(input_ids), self.config.hidden_size
            return PPProxyTensors({"hidden_states": torch.zeros(shape), "residual": torch.zeros(shape)})
        logits = torch.zeros(forward_batch.batch_size, self.config.vocab_size)
        logits[:, TOKEN] = 1
        return LogitsProcessorOutput(next_token_logits=logits)
