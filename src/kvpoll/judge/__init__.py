"""The judge: can a profile explain what a trace says happened, and does an invariant break in it?

Two questions: a profile with the defects of an engine explains a trace that breaks half the invariants. Nothing of the
protocol is decided here a second time; every answer is a step of the profile's own machine, or of a monitor.

Read in this order: trace (what lies on disk), merged (several, as one), rooms (whose steps are taken again), verdict.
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
    """In release 324105f, ``kvpoll.judge`` was the function that checks a list of events."""

    __call__ = staticmethod(invariants.judge)


sys.modules[__name__].__class__ = _Callable
