"""Makes SGLang on a CPU copy KV heads to surplus TP ranks, as on a GPU, and not add empty ones."""

from engines.sglang.injected import probed_sender  # noqa: F401
from sglang.srt.model_executor import model_runner

from kvpoll.engines.sglang import caches

model_runner.adjust_config_with_unaligned_cpu_tp = lambda config, *_: config
caches.PADDING_DEVICES = ()
