"""Makes vLLM on a CPU choose between FlashInfer's sampler and its own, as it does on a GPU."""

import torch

from kvpoll.harness.servers import vllm

LOGGED = "the fused sampler has run"


def serve(arguments):
    """Run vLLM's server with workers that install the fused sampler."""
    from vllm.v1.worker.cpu_worker import CPUWorker

    init_device = CPUWorker.init_device

    def init_with_fused_sampler(self):
        _install()
        init_device(self)

    CPUWorker.init_device = init_with_fused_sampler
    vllm.serve(arguments)


def _install():
    """Offer a stand-in for FlashInfer's sampler to both of vLLM's model runners."""
    from vllm.v1.sample.ops import topk_topp_sampler as operators
    from vllm.v1.worker.gpu.sample import sampler as v2

    def fused_sample(logits, top_k, top_p, generators=None):
        """Draw from torch's global generator, as FlashInfer does."""
        print(LOGGED, flush=True)
        truncated = operators.apply_top_k_top_p_pytorch(logits, top_k, top_p)
        return torch.multinomial(truncated.softmax(-1), 1).view(-1)

    v2.flashinfer_sampler_supported = lambda: True
    v2.flashinfer_sample = fused_sample
    operators.flashinfer_sample = fused_sample
    v1_sampler = getattr(operators, "TopKTopPSampler", None)
    if v1_sampler is not None:
        v1_sampler.forward_cpu = v1_sampler.forward_cuda
