"""Hooks: a bug of a scheduler, router or transport, written as a few lines of Python. docs/hooks.md
is the manual.

Subclass one of the four classes and override a step. ``super()`` carries out the step as usual, so
a hook can skip, repeat, delay or replace it:

    class FreesLate(DecodeHooks):
        def free(self, pair, pages):
            self.after(60.0, super().free, pair, pages)

steps: the four classes. values: what their steps are given. loading: reads and checks a user's
classes. chain: puts them in front of the simulator's own steps. decisions: the engine decisions of
``spec/engine.toml``, written as hooks.
polls: the result of ``poll``. doubts: warnings about hooks that may have had no effect.
"""

from kvpoll.sim.hooks.doubts import HookWarning
from kvpoll.sim.hooks.polls import KVPoll
from kvpoll.sim.hooks.steps import (
    DecodeHooks,
    Hooks,
    Outcome,
    Poll,
    PrefillHooks,
    RouterHooks,
    SchedulerHooks,
    Side,
    TransportHooks,
)
from kvpoll.sim.hooks.values import AuxRow, Chunk, Message, Pages, Write
from kvpoll.sim.schedulers.worker import Job
from kvpoll.spec.trace import Pair
from kvpoll.statemachine.ranks.host import Request

__all__ = [
    "AuxRow",
    "Chunk",
    "DecodeHooks",
    "HookWarning",
    "Hooks",
    "Job",
    "KVPoll",
    "Message",
    "Outcome",
    "Pages",
    "Pair",
    "Poll",
    "PrefillHooks",
    "Request",
    "RouterHooks",
    "SchedulerHooks",
    "Side",
    "TransportHooks",
    "Write",
]
