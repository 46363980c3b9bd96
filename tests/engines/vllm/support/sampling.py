"""The engines of ``without_model`` with a worker and a model runner that kvpoll can find."""

from collections import defaultdict
from dataclasses import replace
from types import SimpleNamespace
from unittest import mock

from engines.vllm.support import without_model as vllm_without_model
from engines.vllm.support.without_model import Engine, Rank


class Worker(Rank):
    """Its output passes through a model runner, as a result that is not ready yet."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.model_runner = SimpleNamespace(sample_tokens=Pending)

    def get_model(self):
        return None

    def compile_or_warm_up_model(self):
        return SimpleNamespace(language_model=0.0, encoder=0.0)

    def sampled(self, output):
        return self.model_runner.sample_tokens(output).get_output()


class Pending:
    """An output of the model runner that is not ready yet, as with asynchronous scheduling."""

    def __init__(self, output):
        self._output = output

    def get_output(self):
        return replace(self._output)


class SamplingEngine(Engine):
    """Samples the first of its ``favourites`` that ``min_tokens`` does not mask.

    * passes: by request, the position at which each of its passes began.
    """

    def __init__(self, model, caches, role, options, favourites, **arguments):
        self.favourites = favourites
        self.passes = defaultdict(list)
        self._sampling = {}
        with (
            mock.patch.object(vllm_without_model, "Rank", Worker),
            mock.patch("vllm.config.VllmConfig.use_v2_model_runner", True, create=True),
            # Until 0.33, V2 needs Triton.
            mock.patch("vllm.config.vllm.HAS_TRITON", True, create=True),
        ):
            labelled = {"model": "tiny"} | options  # There are no weights to compare.
            super().__init__(model, caches, "kvpoll", role, labelled, **arguments)

    def _forward(self, step):
        self._sampling |= {new.req_id: new.sampling_params for new in step.scheduled_new_reqs}
        sampled = super()._forward(step)
        for rid, count in step.num_scheduled_tokens.items():
            request = self.scheduler.requests[rid]
            self.passes[rid].append(request.num_computed_tokens - count)
            sampling = self._sampling[rid]
            is_masked = request.num_output_tokens < sampling.min_tokens
            masked = sampling.all_stop_token_ids if is_masked else ()
            if sampled[rid]:
                sampled[rid] = [next(token for token in self.favourites if token not in masked)]
        return sampled
