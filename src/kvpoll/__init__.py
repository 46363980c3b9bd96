"""kvpoll: the prefill/decode KV-transfer protocol, written once: specified, simulated under faults,
and run.

Packages: ``kvpoll.spec`` (what must hold), ``kvpoll.statemachine`` (the protocol logic),
``kvpoll.sim`` (virtual time), ``kvpoll.runtime`` (what a serving engine embeds), ``kvpoll.harness``
(test clusters of real processes), ``kvpoll.fuzzing`` (searches an engine's code for bugs),
``kvpoll.judge`` (trace validation), ``kvpoll.proof`` (the proof of the tables) and
``kvpoll.reports`` (figures). Importing one loads only what it depends on.
"""

from kvpoll.spec import RELEASE

__version__ = RELEASE
