"""Defines the invariants, and the monitors that check them on a trace.

An id begins with its class: S safety, L liveness, R leak, O observability. A *monitor* folds trace
events (``spec/trace.py``) into a small state and reports a ``Violated`` event when its invariant
breaks. It reads only events, so the same monitors check a running simulation, an exhaustive search
and a production log.

``Watch`` subscribes the monitors to a stream and collects their reports, and ``judge`` does that
for a whole trace. ``catalogue`` lists the invariants and ``coverage`` counts what they checked; the
other modules hold the monitors.

A monitor never inspects a state machine, never changes what it observes, and never assumes what the
trace does not record. For speed, a step that changes no poll returns at once, and pages are handled
only by set and dictionary operations. Memory is bounded by the live requests plus ``REMEMBERED``
entries of history for each monitor (and node) that must recognize late messages.

A *pair* is (room, attempt), which identifies a request on both sides. A *numbered* poll is one of
the five KVPoll states, and not Absent, Announced or Retired. Capitalized words such as Admitted and
Resulted name trace events. "Without a clock" means in the explorer, which has no time.
"""

from kvpoll.spec.invariants.catalogue import INVARIANTS, Invariant, Klass
from kvpoll.spec.invariants.coverage import Coverage
from kvpoll.spec.invariants.monitor import PAUSE, REMEMBERED, Bounds, Monitor, Recent, TimedMonitor
from kvpoll.spec.invariants.ranks import AGREEMENT_WINDOW
from kvpoll.spec.invariants.watch import RECORDED, InvariantError, Watch, judge

__all__ = [
    "AGREEMENT_WINDOW", "INVARIANTS", "PAUSE", "RECORDED", "REMEMBERED", "Bounds", "Coverage",
    "Invariant", "InvariantError", "Klass", "Monitor", "Recent", "TimedMonitor", "Watch", "judge",
]  # fmt: skip
