"""A pair of SGLang servers, which both get each request, as from SGLang's router.

SGLang's decode never computes a prompt. So an answer shows that a transfer has completed, and the
scores show whether its bytes were right.
"""

from __future__ import annotations

import itertools
import secrets
import time
from collections.abc import Sequence
from statistics import fmean
from typing import Any, Final, Literal

from kvpoll.harness.pair_check.client import Failed, Late, Server, Unproven, at_once, with_advice
from kvpoll.harness.pair_check.engine import ANSWER_TOKENS, Answer, Hang, read_logprobs, stuck
from kvpoll.harness.pair_check.prompts import Prompts, Tokens
from kvpoll.harness.pair_check.timing import MIB, Growth, Timing
from kvpoll.spec.source import BadInput

GENERATE: Final = "/generate"
MODE: Final = "disaggregation_mode"
BACKEND: Final = "disaggregation_transfer_backend"

COMPARED: Final = (
    "model_path",
    "revision",
    "weight_version",
    "json_model_override_args",
    "dtype",
    "kv_cache_dtype",
    "quantization",
    "page_size",
    "version",
    BACKEND,
)
"""The settings that are shown as suspects if they differ. Others may hold secrets."""

ROUTED_TOKENS: Final = 64

LOADS: Final = "/v1/loads"
COMPUTED: Final = "total_prefill_uncached_tokens"
IDLE_S: Final = 2.0
"""An idle scheduler reports its load at least once a second."""


class Sglang:
    """An ``Engine``. ``infos`` has each server's ``/server_info``.

    Raises BadInput if the servers are swapped, and Failed if one is not disaggregated.
    """

    def __init__(self, prefill: Server, decode: Server, infos: Sequence[dict[str, Any]]) -> None:
        self.prefill = prefill
        self.decode = decode
        self._infos = infos
        _check_modes((prefill, decode), infos)
        of_prefill, of_decode = infos
        self.description = decode.quote(
            f"SGLang {of_decode.get('version', '')} with {of_decode.get(BACKEND)}, "
            f"model {of_decode.get('served_model_name')}"
        )
        self.block_tokens = int(of_decode.get("page_size") or 1)
        self.context_tokens = min(int(info.get("max_req_input_len") or 2048) for info in infos)
        self.evidence = "SGLang's decode cannot compute a prompt"
        self._metrics_before = prefill.metrics()
        self._bootstrap_host = f"[{prefill.host}]" if ":" in prefill.host else prefill.host
        self._bootstrap_port = int(of_prefill["disaggregation_bootstrap_port"])
        # Consecutive rooms go to different DP ranks of prefill.
        self._rooms = itertools.count(1 + secrets.randbits(62))

    def tokenize(self, text: str) -> Tokens:
        if self._infos[0].get("skip_tokenizer_init"):
            return []
        body = {"model": self._infos[0].get("served_model_name"), "prompt": text}
        return list(self.prefill.optional("/v1/tokenize", body).get("tokens", ()))

    def serve(self, prompt: Tokens, decoy: Tokens | None = None) -> Answer:
        _, of_decode = self._both(prompt, ANSWER_TOKENS)
        with self.decode.reading(GENERATE):
            rows = of_decode["output_token_logprobs"]
            return Answer(prompt, [row[1] for row in rows], read_logprobs(row[0] for row in rows))

    def score(self, prompt: Tokens, answer: Tokens) -> list[float]:
        of_prefill, _ = self._both(prompt + answer, 1, logprob_start_len=len(prompt) - 1)
        with self.prefill.reading(GENERATE):
            rows = of_prefill["input_token_logprobs"][-len(answer) :]
            return read_logprobs(row[0] for row in rows)

    def _both(self, prompt: Tokens, count: int, **more: Any) -> list[dict[str, Any]]:
        """Send a request to both servers, and return the ``meta_info`` of each."""
        body = {
            **_request(prompt, count),
            "return_logprob": True,
            "bootstrap_host": self._bootstrap_host,
            "bootstrap_port": self._bootstrap_port,
            "bootstrap_room": next(self._rooms),
            **more,
        }
        try:
            return at_once(lambda server: _generate(server, body), (self.prefill, self.decode))
        except Failed as error:
            raise with_advice(error, self._explain_failed_transfer()) from None

    def _explain_failed_transfer(self) -> str:
        if self._infos[1].get(BACKEND) == "kvpoll":
            return f"See both logs and docs/troubleshooting.md.{self._differences()}"
        return (
            f"Likely causes: decode cannot reach the bootstrap server at {self._bootstrap_host}:"
            f"{self._bootstrap_port}, prefill's ranks are not registered there, or prefill cannot "
            "write to this decode. Restarting prefill cures the last two if they follow a crash or "
            f"a failed write. Run `kvpoll list races` on both logs.{self._differences()}"
        )

    def _differences(self) -> str:
        of_prefill, of_decode = self._infos
        found = [
            f"{name} ({of_prefill.get(name)} and {of_decode.get(name)})"
            for name in COMPARED
            if of_prefill.get(name) != of_decode.get(name)
        ]
        return f" The servers differ in {self.decode.quote(', '.join(found))}." if found else ""

    def timing(self) -> Timing:
        growth = Growth(self._metrics_before, self.prefill.metrics())
        transfer_s = growth.mean("sglang:kv_transfer_latency_ms", 1e-3)
        if transfer_s is None:
            return self._last_timing()
        queues = (
            growth.mean("sglang:kv_transfer_bootstrap_ms", 1e-3),
            growth.mean("sglang:queue_time_seconds"),
        )
        queue_s = None if queues == (None, None) else sum(filter(None, queues))
        return Timing(transfer_s, queue_s, growth.mean("sglang:kv_transfer_total_mb", MIB))

    def _last_timing(self) -> Timing:
        """Without --enable-metrics, each DP rank reports only its last transfer."""
        with self.prefill.reading(LOADS):
            reports = [load.get("disaggregation") or {} for load in _loads(self.prefill)]
            last = [
                (it["kv_transfer_latency_ms"] / 1e3, it["kv_transfer_speed_gb_s"] * 1024 * MIB)
                for it in reports
                if it.get("kv_transfer_latency_ms")
            ]
            if not last:
                return Timing()
            size_bytes = fmean(seconds * rate for seconds, rate in last)
            return Timing(fmean(seconds for seconds, _ in last), None, size_bytes)

    def explain_recomputation(self) -> str:
        raise AssertionError("decode is given no decoy")

    def explain_gap(self, answer: Answer, gap: float, gap_max: float) -> str:
        if differences := self._differences():
            return f"They likely have different weights or settings.{differences}"
        return (
            "They report the same model and settings, so the KV arrives wrong or incomplete, "
            "or the files at that path differ."
        )

    def explain_hang(self, late: Late) -> Hang | None:
        servers = (self.prefill, self.decode)
        before = [_loads(server) for server in servers]
        time.sleep(IDLE_S)
        states = {}
        for server, earlier in zip(servers, before, strict=True):
            with server.reading(LOADS):
                states[server] = set(map(_state, earlier, _loads(server)))
            if "busy" not in states[server] and server.is_unavailable("/ready"):
                return Hang(
                    "paused",
                    f"By its /ready, {server.role} takes no requests. If it is "
                    "paused, resume it with /continue_generation; otherwise see its log.",
                )
        if any("busy" in each for each in states.values()):
            return None
        for server, each in states.items():
            if not each:
                raise Unproven(f"{server.role} does not serve {LOADS}")
            if "silent" in each:
                return stuck(server)
        return Hang("idle", f"Neither server computes anything. {self._explain_failed_transfer()}")

    def route(self, router: Server, prompts: Prompts) -> str:
        self._check_listed_port(router)
        try:
            _generate(router, _request(prompts.draw(ROUTED_TOKENS), 2))
        except Failed as error:
            advice = f"Check its workers, and that it has bootstrap port {self._bootstrap_port}."
            raise with_advice(error, advice) from None
        return "a routed request is answered, by whichever pair the router has chosen"

    def _check_listed_port(self, router: Server) -> None:
        """With a wrong port, a request would only hang, as it can under load."""
        with router.reading("/workers"):
            for worker in router.optional("/workers").get("workers", ()):
                port = int(worker.get("bootstrap_port") or self._bootstrap_port)
                is_prefill = worker["url"].partition("@")[0] == self.prefill.url
                if is_prefill and port != self._bootstrap_port:
                    raise Failed(
                        f"the router has bootstrap port {port} for prefill, which listens on "
                        f"{self._bootstrap_port}; correct the number after its --prefill URL"
                    )


def _loads(server: Server) -> list[dict[str, Any]]:
    return list(server.optional(LOADS).get("loads", ()))


def _state(earlier: dict[str, Any], later: dict[str, Any]) -> Literal["busy", "idle", "silent"]:
    """Return what a DP rank has done between two reports of its load.

    A report does not change during a forward pass, and prefill counts no request as running. A
    queue is no sign of work, because stuck transfers fill it too.
    """
    has_computed = later.get(COMPUTED) != earlier.get(COMPUTED)
    may_compute = COMPUTED not in later and later["queues"]["waiting"]
    if later["num_running_reqs"] or has_computed or may_compute:
        return "busy"
    return "idle" if later["timestamp"] > earlier["timestamp"] else "silent"


def _check_modes(servers: Sequence[Server], infos: Sequence[dict[str, Any]]) -> None:
    modes = [info[MODE] for info in infos]
    if modes == ["decode", "prefill"]:
        raise BadInput("the first URL is a decode server; give prefill's URL first")
    for server, mode in zip(servers, modes, strict=True):
        if mode != server.role:
            raise Failed(
                f"{server.role}'s --disaggregation-mode is {server.quote(mode)}; "
                f"start it with --disaggregation-mode {server.role}"
            )


def _request(prompt: Tokens, count: int) -> dict[str, Any]:
    sampling = {"temperature": 0, "max_new_tokens": count, "ignore_eos": True}
    return {"input_ids": prompt, "sampling_params": sampling}


def _generate(server: Server, body: dict[str, Any]) -> dict[str, Any]:
    response = server.post(GENERATE, body)
    with server.reading(GENERATE):
        info = dict(response["meta_info"])
        if info["finish_reason"]["type"] == "abort":
            message = server.quote(info["finish_reason"].get("message"))
            raise Failed(f"{server.role} has aborted the request: {message}")
    return info
