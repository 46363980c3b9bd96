"""Runs a declared proxy for the router of a case."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

from kvpoll.fuzzing.checks import tags
from kvpoll.fuzzing.checks.tables import MARK
from kvpoll.fuzzing.playing.cluster import Job
from kvpoll.fuzzing.virtual.kernel import running
from kvpoll.fuzzing.vllm.declaration import Call, Config, Proxy, Site


def call_id(job: Job) -> str:
    """The id of both legs, and of their retries."""
    return f"{MARK}{job.room}r{(job.retries or job).number}"


class Legs:
    """Remembers the parameters of each leg, because a retry repeats them. site: of an engine, by
    side, number and DP rank.
    """

    def __init__(self, proxy: Proxy, site: Callable[[str, int, int], Site]) -> None:
        self._proxy, self._site = proxy, site
        self._calls: dict[str, tuple[Call, dict[str, Config | None]]] = {}
        self.discarded: set[int] = set()
        """The numbers of the jobs whose answer from prefill came second, after a retry. Decode
        never gets it.
        """

    def request_id(self, side: str, job: Job) -> str:
        """The id in an engine, whose front end adds a suffix of its own."""
        name = self._proxy.request_id(self._planned(job)[0])
        return f"cmpl-{name}-0-{'d' if side == 'decode' else 'a'}{job.number:07x}"

    def params(self, side: str, job: Job) -> Any:
        """The parameters of a leg, as they arrive over HTTP."""
        return json.loads(json.dumps(self._planned(job)[1].get(side)))

    def answered(self, side: str, job: Job, params: Config | None) -> None:
        """A leg has succeeded, with these parameters in its response."""
        call, legs = self._planned(job)
        if side == "decode":
            self._proxy.finished(call, [tags.answer(job)] * job.request.answer, params)
        elif "decode" not in legs:
            legs["decode"] = self._proxy.decode(call, params)
        elif not self._proxy.is_concurrent:
            self.discarded.add(job.number)

    def _planned(self, job: Job) -> tuple[Call, dict[str, Config | None]]:
        if (name := call_id(job)) not in self._calls:
            prefill, decode = (
                self._site(side, job.engine(side), job.dp(side)) for side in ("prefill", "decode")
            )
            call = Call(
                name, tags.prompt(job), prefill, decode, tags.salt(job), running.kernel.clock.now
            )
            legs = {} if job.request.route == "local" else {"prefill": self._proxy.prefill(call)}
            if legs and self._proxy.is_concurrent:
                legs["decode"] = self._proxy.decode(call, None)
            self._calls[name] = call, legs
        return self._calls[name]
