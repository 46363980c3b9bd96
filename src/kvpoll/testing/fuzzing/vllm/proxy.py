"""The ``kv_transfer_params`` that each connector's proxy gives to the legs of a request."""

from __future__ import annotations

import json
from typing import Any, Final

from kvpoll.testing.fuzzing.case import Engine
from kvpoll.testing.fuzzing.checks import tags
from kvpoll.testing.fuzzing.checks.tables import MARK
from kvpoll.testing.fuzzing.playing.cluster import Job
from kvpoll.testing.fuzzing.virtual.kernel import running
from kvpoll.testing.fuzzing.vllm.connectors import HOST, port

CONCURRENT: Final = ("push", "mooncake")
"""The families whose proxy sends both legs at once. The others pass prefill's answer on to decode."""


def call_id(job: Job) -> str:
    """The ``X-Request-Id`` of both legs, and of their retries."""
    return f"{MARK}{job.room}r{(job.retries or job).number}"


def request_id(side: str, job: Job) -> str:
    """The id in an engine, whose front end adds a suffix of its own."""
    return f"cmpl-{call_id(job)}-0-{'d' if side == 'decode' else 'a'}{job.number:07x}"


class Proxy:
    """family: of the connector. prefill: its sizes. keeps_s: how long it remembers a conversation."""

    def __init__(self, family: str, prefill: Engine, keeps_s: float) -> None:
        self._family, self._prefill, self._keeps_s = family, prefill, keeps_s
        self._legs: dict[str, dict[str, Any]] = {}
        self._turns: dict[Job, dict[str, Any]] = {}  # what decode keeps for the next turn of a conversation

    def params(self, side: str, job: Job, prefill_id: str) -> Any:
        """The parameters of a leg, as they arrive over HTTP. prefill_id: the present id of the job's prefill engine."""
        if call_id(job) not in self._legs:
            self._legs[call_id(job)] = {} if job.request.route == "local" else self._plan(job, prefill_id)
        return json.loads(json.dumps(self._legs[call_id(job)].get(side)))

    def answered(self, side: str, job: Job, params: Any) -> None:
        """A leg has succeeded, with these parameters in its response."""
        if side == "prefill":
            self._legs[call_id(job)].setdefault("decode", params)
        elif self._family == "pull" and params and params.get("remote_num_tokens"):
            self._turns[job] = params
            running.kernel.later(self._keeps_s, lambda: self._turns.pop(job, None))

    def _plan(self, job: Job, prefill_id: str) -> dict[str, Any]:
        prefill: dict[str, Any] = {"do_remote_decode": True, "do_remote_prefill": False}
        if self._family != "mooncake":
            prefill |= dict.fromkeys(("remote_engine_id", "remote_block_ids", "remote_host", "remote_port"))
        if self._family not in CONCURRENT:
            return {"prefill": prefill | self._last_turn(job)}
        first, shared = port("prefill", job.engine("prefill")), {"transfer_id": f"xfer-{call_id(job)}"}
        decode = {"do_remote_decode": False, "do_remote_prefill": True, "remote_engine_id": prefill_id, **shared}
        if self._family == "mooncake":
            decode["remote_bootstrap_addr"] = f"http://{HOST}:{first + 20}"
        else:
            decode.update(remote_host=HOST, remote_port=first, remote_request_id=call_id(job))
            decode.update(tp_size=self._prefill.tp, pp_size=self._prefill.pp)
        return {"prefill": prefill | shared, "decode": decode}

    def _last_turn(self, job: Job) -> dict[str, Any]:
        """Take decode's answer to a request whose text this one continues."""
        for earlier, params in self._turns.items():
            count = params["remote_num_tokens"]
            if count + 1 < job.request.tokens and (tags.of_tokens(earlier) == tags.of_tokens(job))[:count].all():
                return self._turns.pop(earlier)
        return {}
