"""Records SGLang's calls of a backend's senders and receivers, and checks them against
``base/conn.py``.

The order of the polls is checked by the invariants, through ``checks.polls``.
"""

from __future__ import annotations

import sys
import traceback
from collections.abc import Callable
from typing import Any, Final

from kvpoll.fuzzing.checks import sources
from kvpoll.fuzzing.checks.calls import STORE, Calls, brief, signature
from kvpoll.fuzzing.playing.cluster import Job
from kvpoll.testing.backend_cluster import NAMES

METHODS: Final = (
    "__init__",
    "init",
    "send",
    "send_metadata",
    "poll",
    "failure_exception",
    "abort",
    "clear",
)


class Contract:
    """Watches the senders or receivers of one rank."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls
        self._polled: dict[Job | None, object] = {}

    def call(
        self,
        job: Job | None,
        name: str,
        method: Callable[..., Any],
        own: Any,
        /,
        *rest: Any,
        **more: Any,
    ) -> Any:
        """Call a method of the sender or receiver ``own``, which works for ``job``."""
        at, name = self._calls.now(), f"{type(own).__name__}.{name}"

        def record(outcome: str) -> None:
            self._calls.add(
                at, job, signature(name, rest, more), outcome, sources.definition(method)
            )

        try:
            result = method(own, *rest, **more)
        except Exception as error:
            record(f"raises {type(error).__name__}({brief(str(error))})")
            raise
        state, rule = self._polled.get(job, "new"), ""
        if not name.endswith(".poll"):
            record("" if result is None else brief(result))
            if name.endswith(".failure_exception") and job and state == "Failed":
                rule = "returning from failure_exception without an exception"
        elif result not in NAMES:
            record(brief(result))
            rule = "a result of poll that is no KVPoll"
        elif NAMES[result] != state:
            self._polled[job] = NAMES[result]
            record(NAMES[result])
        if rule:
            self._calls.breach(at, job, rule, str(state), sources.definition(method))
        return result

    def stored(self, job: Job | None, poll: int) -> None:
        """The backend writes to its table of statuses. The caller of ``update_status`` counts as
        the writer.
        """
        frames = (
            each
            for each in traceback.walk_stack(sys._getframe())
            if each[0].f_code.co_name != "update_status"
        )
        self._calls.add(
            self._calls.now(), job, STORE, NAMES[poll], sources.in_connector(frames), True
        )
