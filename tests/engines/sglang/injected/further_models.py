"""Registers SGLang's model for Mistral's format. Test servers omit most models to start sooner."""

from sglang.srt.models.mistral import MistralForCausalLMMistralFormat as Model
from sglang.srt.models.registry import ModelRegistry

ModelRegistry.models[Model.__name__] = Model
