"""Records SGLang's calls of a backend's senders and receivers, and checks their results.

The rules are those of SGLang's ``base/conn.py``. The order of the polls is not among them: the
invariants check it, through ``checks.polls``.
"""

from __future__ import annotations

import sys
import traceback
from collections.abc import Callable
from typing import Final, cast

from kvpoll.fuzzing.checks import sources
from kvpoll.fuzzing.checks.calls import STORE, Calls, brief, signature
from kvpoll.fuzzing.playing.cluster import Job
from kvpoll.spec.vocabulary import POLL_NAMES

RECORDED_METHODS: Final = (
    "__init__",
    "init",
    "send",
    "send_metadata",
    "poll",
    "failure_exception",
    "abort",
    "clear",
)

INVALID_POLL: Final = "a result of poll that is no KVPoll"
SILENT_FAILURE: Final = "returning from failure_exception without an exception"

STATUS_SETTER: Final = "update_status"
"""The method of SGLang's managers through which most statuses are stored."""


class Contract:
    """Checks the senders or receivers of one rank."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls
        self._last_polls: dict[Job | None, str] = {}

    def call(
        self,
        job: Job | None,
        name: str,
        method: Callable[..., object],
        transfer: object,
        /,
        *args: object,
        **kwargs: object,
    ) -> object:
        """Call and record a method of the sender or receiver that works for ``job``."""
        at = self._calls.now()

        def record(outcome: str) -> None:
            call = signature(f"{type(transfer).__name__}.{name}", args, kwargs)
            self._calls.add(at, job, call, outcome, sources.definition(method))

        try:
            result = method(transfer, *args, **kwargs)
        except Exception as error:
            record(f"raises {type(error).__name__}({brief(str(error))})")
            raise
        state = self._last_polls.get(job, "new")
        if name != "poll":
            record("" if result is None else brief(result))
            if name == "failure_exception" and job and state == "Failed":
                self._calls.breach(at, job, SILENT_FAILURE, state, sources.definition(method))
            return result
        poll = POLL_NAMES.get(cast(int, result))
        if poll is None:
            record(brief(result))
            self._calls.breach(at, job, INVALID_POLL, state, sources.definition(method))
        elif poll != state:
            self._last_polls[job] = poll
            record(poll)
        return result

    def stored(self, job: Job | None, poll: int) -> None:
        """Record a write to the backend's table of statuses, with the line that asked for it."""
        frames = (
            (frame, line)
            for frame, line in traceback.walk_stack(sys._getframe())
            if frame.f_code.co_name != STATUS_SETTER
        )
        at = self._calls.now()
        self._calls.add(
            at, job, STORE, POLL_NAMES[poll], sources.in_connector(frames), is_poll=True
        )
