"""The trace validator: does a profile explain every recorded step, and does the trace violate an
invariant?

The two questions are independent: a profile with an engine's defects explains traces that violate
many invariants. The validator does not reimplement the protocol; it runs the profile's own state
machines and the invariants' monitors.

``trace`` reads one trace, ``merged`` merges several, ``rooms`` replays the steps, and ``verdict``
has the entry point ``judge``. The ``sglang`` modules do the same for traces of an instrumented
SGLang.
"""

import sys
from types import ModuleType

from kvpoll.judge.merged import Traces
from kvpoll.judge.rooms import Finding
from kvpoll.judge.trace import Trace
from kvpoll.judge.verdict import Broken, Verdict, judge
from kvpoll.spec import invariants

__all__ = ["Broken", "Finding", "Trace", "Traces", "Verdict", "judge"]


class _Callable(ModuleType):
    """In the first release, ``kvpoll.judge`` was the function that checks a list of events."""

    __call__ = staticmethod(invariants.judge)


sys.modules[__name__].__class__ = _Callable
