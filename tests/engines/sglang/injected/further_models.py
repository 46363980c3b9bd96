"""Registers SGLang's model for Mistral's format. The test servers leave most models out, to start
sooner.
"""

from sglang.srt.models.mistral import MistralForCausalLMMistralFormat as Model
from sglang.srt.models.registry import ModelRegistry

ModelRegistry.models[Model.__name__] = Model
