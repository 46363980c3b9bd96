"""Validates traces: does a profile explain every recorded step, and does every invariant hold?

The two questions are independent: a profile with an engine's defects explains traces that violate
many invariants. The validator does not reimplement the protocol. It runs the profile's own state
machines and the invariants' monitors.

Read in this order:

* ``verdict``: the entry point, ``judge``.
* ``trace`` reads one trace, and ``merged`` merges several.
* ``rooms`` replays the recorded steps.
* For an instrumented SGLang, ``sglang_trace`` parses the lines, and ``sglang`` infers the steps.
  ``sglang_rooms`` has its state, ``sglang_ways`` the facts that can explain a change, and
  ``sglang_evidence`` the checks of messages and calls against each other.
* ``excerpt`` and ``rows_taken`` prepare a trace for ``kvpoll view``.
"""

from kvpoll.judge.merged import Traces
from kvpoll.judge.rooms import Finding
from kvpoll.judge.trace import Trace
from kvpoll.judge.verdict import Broken, Verdict, judge

__all__ = ["Broken", "Finding", "Trace", "Traces", "Verdict", "judge"]
