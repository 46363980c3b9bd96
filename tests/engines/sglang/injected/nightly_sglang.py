"""Makes SGLang look like a nightly build without the internals of kvpoll's optional features."""

import sglang
from sglang.srt.disaggregation.base.conn import KVArgs
from sglang.srt.entrypoints.engine import Engine
from sglang.srt.lora.lora_manager import LoRAManager
from sglang.srt.managers.schedule_batch import Req
from sglang.srt.managers.scheduler import Scheduler
from sglang.srt.managers.scheduler_pp_mixin import SchedulerPPMixin

from kvpoll.engines import internals
from kvpoll.engines.uses import release_of

# kvpoll expects the names of the last tested release before a version, so stay near the real one.
major, minor, patch = release_of(sglang.__version__)
sglang.__version__ = f"{major}.{minor}.{patch + 1}.dev1"
del LoRAManager.load_lora_adapter_from_tensors, Req.build_rebootstrap_payload
del SchedulerPPMixin.process_decode_transfer_queue

record = Scheduler.record_weight_version_change
launch = Engine._launch_scheduler_processes
source = internals._source
# The wrappers work as before, but hide the signatures and the source that kvpoll checks.
Scheduler.record_weight_version_change = lambda self, *version, **named: record(
    self, *version, **named
)
Engine._launch_scheduler_processes = classmethod(
    lambda cls, *arguments, **more: launch(*arguments, **more)
)
internals._source = lambda kind: (
    source(kind).replace("state_dim_per_tensor", "dims") if kind is KVArgs else source(kind)
)
internals._source.cache_clear = source.cache_clear
