"""The fault of ``gated_send``, in a server whose schedulers' metrics reach /metrics."""

import gated_send  # noqa: F401
import multiprocess_metrics  # noqa: F401
