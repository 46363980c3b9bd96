"""The fault of ``gated_send``, in a server whose schedulers' metrics reach /metrics."""

from engines.sglang.injected import multiprocess_metrics  # noqa: F401
from engines.support import gated_send  # noqa: F401
