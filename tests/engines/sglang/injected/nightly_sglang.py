"""Makes SGLang look like a nightly build without the internals of kvpoll's optional features."""

import sglang
from sglang.srt.disaggregation.base.conn import KVArgs
from sglang.srt.lora.lora_manager import LoRAManager
from sglang.srt.managers.schedule_batch import Req
from sglang.srt.managers.scheduler_pp_mixin import SchedulerPPMixin

from kvpoll.engines import internals, uses
from kvpoll.engines.sglang import releases

# kvpoll expects the names of the last tested release before a version, so stay near the real one.
releases.TESTED = releases.TESTED[: releases.TESTED.index(sglang.__version__) + 1]
major, minor, patch = uses.release_of(sglang.__version__)
sglang.__version__ = f"{major}.{minor}.{patch + 1}.dev1"
del LoRAManager.load_lora_adapter_from_tensors, Req.build_rebootstrap_payload
del SchedulerPPMixin.process_decode_transfer_queue

# These work as before, but the source that kvpoll checks gives them other signatures.
read = uses.module_source
uses.module_source = lambda module: (
    read(module)
    .replace(
        "def record_weight_version_change(self,", "def record_weight_version_change(self, new,"
    )
    .replace("def _launch_scheduler_processes(", "async def _launch_scheduler_processes(")
)
uses.module_source.cache_clear = read.cache_clear

source = internals._source
internals._source = lambda kind: (
    source(kind).replace("state_dim_per_tensor", "dims") if kind is KVArgs else source(kind)
)
internals._source.cache_clear = source.cache_clear
