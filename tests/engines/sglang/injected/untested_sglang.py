"""Makes SGLang look like an unknown release that lacks two internals.

The adapter imports one of them, and calls the other.
"""

import sglang
from sglang.srt.disaggregation.base import conn
from sglang.srt.managers.schedule_batch import Req

sglang.__version__ = "9.9.9"
del conn.KVTransferMetric, Req.detach_kv
