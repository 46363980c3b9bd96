"""Runs a declared proxy for the router of a case."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import NamedTuple

from kvpoll.fuzzing.checks import tags
from kvpoll.fuzzing.checks.tables import MARK
from kvpoll.fuzzing.playing.cluster import Job
from kvpoll.fuzzing.virtual.kernel import running
from kvpoll.fuzzing.vllm.declaration import Call, Config, Proxy, Site


def call_id(job: Job) -> str:
    """Return the id that both legs of a job share, with their retries."""
    first_try = job.retries or job
    return f"{MARK}{job.room}r{first_try.number}"


class _Plan(NamedTuple):
    """A call, and the parameters of each leg that are known so far, by side."""

    call: Call
    params: dict[str, Config | None]


class Legs:
    """Remembers the parameters of each leg, because a retry repeats them.

    * site: returns that of an engine, given its side, number and DP rank.
    * discarded: the numbers of the jobs whose answer from prefill came second, after a retry.
      Decode never gets that answer.
    """

    def __init__(self, proxy: Proxy, site: Callable[[str, int, int], Site]) -> None:
        self._proxy = proxy
        self._site = site
        self._plans: dict[str, _Plan] = {}
        self.discarded: set[int] = set()

    def request_id(self, side: str, job: Job) -> str:
        """Return a leg's id in its engine, whose front end adds a suffix of its own."""
        client_id = self._proxy.request_id(self._plan_of(job).call)
        side_digit = "d" if side == "decode" else "a"  # vLLM's suffix has eight hex digits.
        return f"cmpl-{client_id}-0-{side_digit}{job.number:07x}"

    def params(self, side: str, job: Job) -> Config | None:
        """Return the parameters of a leg, as they arrive over HTTP."""
        sent = json.dumps(self._plan_of(job).params.get(side))
        received: Config | None = json.loads(sent)
        return received

    def answered(self, side: str, job: Job, params: Config | None) -> None:
        """Take the parameters in the response of a leg that has succeeded."""
        plan = self._plan_of(job)
        if side == "decode":
            self._proxy.finished(plan.call, [tags.answer(job)] * job.request.answer, params)
        elif "decode" not in plan.params:
            plan.params["decode"] = self._proxy.decode(plan.call, params)
        elif not self._proxy.is_concurrent:
            self.discarded.add(job.number)

    def _plan_of(self, job: Job) -> _Plan:
        name = call_id(job)
        if name not in self._plans:
            self._plans[name] = self._new_plan(name, job)
        return self._plans[name]

    def _new_plan(self, name: str, job: Job) -> _Plan:
        call = Call(
            id=name,
            prompt=tags.prompt(job),
            prefill=self._site("prefill", job.engine("prefill"), job.prefill_dp),
            decode=self._site("decode", job.engine("decode"), job.decode_dp),
            salt=tags.salt(job),
            t=running.kernel.clock.now,
        )
        if job.request.route == "local":
            return _Plan(call, params={})
        params = {"prefill": self._proxy.prefill(call)}
        if self._proxy.is_concurrent:
            params["decode"] = self._proxy.decode(call, None)
        return _Plan(call, params)
