"""Registers the SGLang models that two load formats need. The test servers leave most models out, to start sooner."""

from sglang.srt.models.mistral import MistralForCausalLMMistralFormat
from sglang.srt.models.registry import ModelRegistry
from sglang.srt.models.torch_native_llama import TorchNativeLlamaForCausalLM

ModelRegistry.models.update(
    {each.__name__: each for each in (MistralForCausalLMMistralFormat, TorchNativeLlamaForCausalLM)}
)
