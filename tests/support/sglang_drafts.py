"""Gives the fuzzer's SGLang decode speculation with overlap scheduling, which a CPU lacks.

SGLang's scheduler and its EAGLE worker are real. The draft model has no KV here, and every fifth
of its passes drafts a token that is rejected. Importing this module imports SGLang.
"""

import itertools
from importlib import import_module
from types import SimpleNamespace

import torch

from kvpoll.fuzzing.checks import tags
from kvpoll.fuzzing.sglang import launch, model, options, rank
from kvpoll.fuzzing.system.rebinding import around
from kvpoll.harness.servers import cpu_attention, cpu_drafts

DRAFT_TOKENS = 4
FLAGS = (
    "--speculative-algorithm=EAGLE",
    "--speculative-eagle-topk=1",
    f"--speculative-num-steps={DRAFT_TOKENS - 1}",
    f"--speculative-num-draft-tokens={DRAFT_TOKENS}",
    "--speculative-draft-attention-backend=intel_amx",
)

_draft_passes = itertools.count()


def install():
    """Patch this process, once the fuzzer's driver has prepared it."""
    cpu_attention.install(is_sparse=False)
    cpu_drafts.install()
    arguments = import_module("sglang.srt.arg_groups.speculative_hook")
    arguments._disable_overlap_schedule_for_cpu = lambda server_args: None
    import_module("sglang.srt.managers.overlap_utils").gather_spec_extras = _gather
    around(options, "flags", _flags)
    model.Shell.get_embed_and_head = lambda self: (torch.zeros(1), torch.zeros(1))
    model.Shell.set_embed_and_head = lambda self, embed, head: None
    model.Shell.hot_token_id = None
    around(rank.ModelRunner, "forward", _forward)
    around(model.Model, "_compute", _compute)


def _gather(rows, *buffers):
    """Stands for a Triton kernel."""
    return [None if buffer is None else buffer[rows] for buffer in buffers]


def _flags(original, case, node, *args, **kwargs):
    flags = original(case, node, *args, **kwargs)
    # The fuzzer's own warm-up cases have models and pipelines that cannot speculate here.
    if node.side != "decode" or "device_lag" not in case.setup.options:
        return flags
    folder = launch._model_folder(options.model(case))
    return [*flags, *FLAGS, f"--speculative-draft-model-path={folder}"]


def _forward(original, runner, batch, *args, **kwargs):
    """Give each token of a pass its logits, and the hidden state that the draft model takes."""
    if runner.spec_algorithm.is_none():
        return original(runner, batch, *args, **kwargs)
    if not runner.is_draft_worker:
        original(runner, batch, *args, **kwargs)
    own_rank = rank.Rank.here
    answers = [tags.answer(own_rank._cluster.job_of(request.rid)) for request in own_rank._batch]
    tokens = torch.tensor(answers).repeat_interleave(len(batch.input_ids) // len(answers))
    if runner.is_draft_worker and next(_draft_passes) % 5 == 0:
        tokens = torch.zeros_like(tokens)
    is_chosen = torch.nn.functional.one_hot(tokens, tags.VOCABULARY)
    output = model.LogitsProcessorOutput(
        next_token_logits=model.CERTAIN * is_chosen.float(),
        hidden_states=torch.zeros(len(tokens), runner.model.config.hidden_size, dtype=runner.dtype),
    )
    return rank.ModelRunnerOutput(logits_output=output, can_run_graph=False)


def _compute(original, own_model, batch, jobs):
    """Compute a verification as an extension by all draft tokens, whose slots it thus writes."""
    if not batch.forward_mode.is_target_verify():
        return original(own_model, batch, jobs)
    answers = torch.tensor([tags.answer(job) for job in jobs])
    extension = SimpleNamespace(
        forward_mode=SimpleNamespace(is_extend=lambda: True),
        extend_seq_lens=torch.full((len(jobs),), DRAFT_TOKENS),
        seq_lens=batch.seq_lens + DRAFT_TOKENS,
        input_ids=answers.repeat_interleave(DRAFT_TOKENS),
        out_cache_loc=batch.out_cache_loc,
        req_pool_indices=batch.req_pool_indices,
    )
    return original(own_model, extension, jobs)
