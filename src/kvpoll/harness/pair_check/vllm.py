"""A pair of vLLM servers, called one after the other, as vLLM's proxies do.

Decode can compute a prompt itself, and then gives the right answer without any transfer. So:

* With NixlConnector, decode gets a decoy prompt. A fresh cache salt keeps the KV that it loads for
  the decoy from every other request.
* kvpoll's connector would refuse a decoy, and raise an alert. It is asked whether it has loaded.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Sequence
from typing import Any, Final

from prometheus_client.samples import Sample

from kvpoll.engines.vllm.params import LOADED, REPORT_LOAD
from kvpoll.harness.pair_check.client import Failed, Late, Server, Unproven, with_advice
from kvpoll.harness.pair_check.engine import ANSWER_TOKENS, Answer, Hang, read_logprobs, stuck
from kvpoll.harness.pair_check.prompts import BLOCK_MIN, FALLBACK_TOKENS, Prompts, Tokens
from kvpoll.harness.pair_check.timing import Growth, Timing

COMPLETIONS: Final = "/v1/completions"
CONNECTOR_QUERIES: Final = "vllm:external_prefix_cache_queries_total"
PROMPT_TOKENS: Final = "vllm:prompt_tokens_by_source_total"
TRANSFERRED: Final = "external_kv_transfer"

QUEUE_TIME: Final = "vllm:request_queue_time_seconds"

ROUNDING_FACTOR: Final = 3.0
"""A gap of up to this many times prefill's gap from itself may be rounding."""

ROUTED_WORDS: Final = 200
ROUTED_TRIES: Final = 24
"""A router may choose other decode servers."""

METRICS_DELAY_S: Final = 1.5
"""kvpoll's connector updates its metrics once a second."""


class Vllm:
    """An ``Engine``. ``models`` has the first entry of each server's ``/v1/models``."""

    def __init__(self, prefill: Server, decode: Server, models: Sequence[dict[str, Any]]) -> None:
        self.prefill = prefill
        self.decode = decode
        self._models = dict(zip((prefill, decode), models, strict=True))
        self._metrics_before = decode.metrics()
        self._prefills_metrics_before = prefill.metrics()
        release = decode.optional("/version").get("version", "")
        self.description = decode.quote(f"vLLM {release}, model {models[1]['id']}")
        sizes = _by_label(self._metrics_before, "vllm:cache_config_info", "block_size")
        self.block_tokens = max((int(size) for size in sizes if size.isdigit()), default=BLOCK_MIN)
        self.context_tokens = min(int(model.get("max_model_len") or 2048) for model in models)
        self.evidence = "decode's connector reports each load"

    def tokenize(self, text: str) -> Tokens:
        body = {"model": self._models[self.prefill]["id"], "prompt": text}
        return list(self.prefill.optional("/tokenize", body).get("tokens", ()))

    def serve(self, prompt: Tokens, decoy: Tokens | None = None) -> Answer:
        salt = secrets.token_hex(16)
        params = self._lease(prompt, salt)
        if "room_id" in params:
            return self._serve_with_report(prompt, params, salt)
        if "remote_block_ids" not in params:
            # Decode still gets the request, so that prefill frees its blocks.
            answer, _ = self._load(prompt, params, salt)
            return answer._replace(doubt="the connector is neither NixlConnector nor kvpoll's")
        self.evidence = "decode was given other prompts, and answered prefill's"
        answer, _ = self._load(decoy or prompt, params, salt)
        return answer._replace(prompt=prompt, decoy=decoy)

    def _lease(self, prompt: Tokens, salt: str) -> dict[str, Any]:
        """Run prefill's leg, and return the ``kv_transfer_params`` for decode."""
        asked = {"do_remote_decode": True, "do_remote_prefill": False}
        response = self._complete(self.prefill, prompt, 1, salt, kv_transfer_params=asked)
        with self.prefill.reading(COMPLETIONS):
            params = dict(response.get("kv_transfer_params") or {})
        if params:
            return params
        metrics = self.prefill.metrics()
        problem = "prefill returns no kv_transfer_params"
        if _lacks_connector(metrics):
            raise Failed(f"{problem}: it has no connector; start it with --kv-transfer-config")
        if any(sample.name.startswith(("kvpoll_", "vllm:nixl_")) for sample in metrics):
            raise Failed(
                f"{problem}: its kv_role is kv_consumer, as when the URLs are swapped, "
                "or a proxy in front of it drops them"
            )
        raise Unproven(f"{problem}: it has neither NixlConnector nor kvpoll's connector")

    def _serve_with_report(self, prompt: Tokens, params: dict[str, Any], salt: str) -> Answer:
        answer, report = self._load(prompt, params | {REPORT_LOAD: True}, salt)
        if report.get(LOADED):
            return answer
        if LOADED in report or self._has_loaded_nothing():
            raise Failed(self.explain_recomputation())
        return answer._replace(
            doubt="decode does not report its loads: it lacks kvpoll 0.10 or later, "
            "or a proxy in front of it drops kv_transfer_params"
        )

    def _has_loaded_nothing(self) -> bool:
        """Whether decode's counters show that it has loaded no request since the check began."""
        before = _by_label(self._metrics_before, PROMPT_TOKENS, "source")
        after = _by_label(self.decode.metrics(), PROMPT_TOKENS, "source")
        return after != before and after.get(TRANSFERRED) == before.get(TRANSFERRED)

    def _load(self, prompt: Tokens, params: dict[str, Any], salt: str) -> tuple[Answer, Any]:
        """Run decode's leg. Return its answer and the ``kv_transfer_params`` of its response."""
        try:
            return self._generate(self.decode, prompt, salt, kv_transfer_params=params)
        except Failed as error:
            raise with_advice(error, self._explain_failed_load()) from None

    def _generate(
        self, server: Server, prompt: Tokens, salt: str, **more: Any
    ) -> tuple[Answer, dict[str, Any]]:
        response = self._complete(server, prompt, ANSWER_TOKENS, salt, logprobs=0, **more)
        with server.reading(COMPLETIONS):
            choice = response["choices"][0]
            logprobs = read_logprobs(choice["logprobs"]["token_logprobs"])
            answer = Answer(prompt, list(choice["token_ids"]), logprobs)
            return answer, dict(response.get("kv_transfer_params") or {})

    def score(self, prompt: Tokens, answer: Tokens) -> list[float]:
        salt = secrets.token_hex(16)
        response = self._complete(self.prefill, prompt + answer, 1, salt, prompt_logprobs=0)
        with self.prefill.reading(COMPLETIONS):
            rows = response["choices"][0]["prompt_logprobs"][len(prompt) :]
            pairs = zip(rows, answer, strict=True)
            return read_logprobs(row[str(token)]["logprob"] for row, token in pairs)

    def _complete(self, server: Server, prompt: Tokens, count: int, salt: str, **more: Any) -> Any:
        body = {
            "model": self._models[server]["id"],
            "prompt": prompt,
            "max_tokens": count,
            "temperature": 0,
            "ignore_eos": True,
            "return_token_ids": True,
            "cache_salt": salt,
        }
        return server.post(COMPLETIONS, body | more)

    def timing(self) -> Timing:
        time.sleep(METRICS_DELAY_S)
        prefill = Growth(self._prefills_metrics_before, self.prefill.metrics())
        decode = Growth(self._metrics_before, self.decode.metrics())
        transfer_s = decode.mean("vllm:nixl_xfer_time_seconds")
        size_bytes = decode.of("vllm:nixl_bytes_transferred_sum")
        if transfer_s is None:
            transfer_s = decode.mean("kvpoll_transfer_latency_ms", 1e-3)
        requests = decode.of(f"{QUEUE_TIME}_count")
        if transfer_s is None or requests <= 0:
            return Timing(transfer_s)
        # Decode counts the wait for the KV as time in its queue.
        queue_s = max(0.0, (decode.mean(QUEUE_TIME) or 0.0) - transfer_s)
        queue_s += prefill.mean(QUEUE_TIME) or 0.0
        return Timing(transfer_s, queue_s, size_bytes / requests or None)

    def explain_recomputation(self) -> str:
        problem = "no KV moved, and decode computed the prompt itself"
        metrics = self.decode.metrics()
        if _lacks_connector(metrics):
            return f"{problem}: it has no connector; start it with --kv-transfer-config"
        return f"{problem}. {self._explain_failed_load()}"

    def _explain_failed_load(self) -> str:
        time.sleep(METRICS_DELAY_S)
        metrics = self.decode.metrics()
        before = _by_label(self._metrics_before, "kvpoll_transfers_total", "cause")
        after = _by_label(metrics, "kvpoll_transfers_total", "cause")
        causes = [cause for cause in after if cause != "ok" and after[cause] > before.get(cause, 0)]
        if causes:
            listed = self.decode.quote(", ".join(causes))
            return f"Decode has counted {listed}; see its log and docs/troubleshooting.md."
        return (
            "Likely causes: decode cannot reach the address that prefill advertises "
            "(VLLM_NIXL_SIDE_CHANNEL_HOST), the two differ in connector, model or release, "
            "or a proxy in front of decode drops kv_transfer_params. "
            "Run `kvpoll list races` on decode's log."
        )

    def explain_gap(self, answer: Answer, gap: float, gap_max: float) -> str:
        rounding = self._gap_alone(self.prefill, answer.prompt)
        if gap <= ROUNDING_FACTOR * rounding:
            raise Unproven(
                f"the gap is {gap:.3f}, but prefill differs from its own scores by {rounding:.3f}; "
                "raise --max-gap for this model"
            )
        alone = self._gap_alone(self.decode, answer.prompt)
        if alone <= max(gap_max, gap / ROUNDING_FACTOR):
            return (
                "Without a transfer they agree, so the KV arrives wrong or incomplete. "
                "Compare the servers' KV dtype, block size and attention backend."
            )
        return (
            f"Without a transfer they differ too, by {alone:.3f}, so the servers have different "
            "weights or settings, such as RoPE or quantization."
        )

    def _gap_alone(self, server: Server, prompt: Tokens) -> float:
        answer, _ = self._generate(server, prompt, secrets.token_hex(16))
        return answer.gap(self.score(prompt, answer.tokens))

    def explain_hang(self, late: Late) -> Hang | None:
        server = late.server
        if server.optional("/is_paused").get("is_paused"):
            return Hang("paused", "It is paused or asleep; resume it with /resume or /wake_up.")
        running = _by_label(server.metrics(), "vllm:num_requests_running", "engine")
        if not running:
            raise Unproven(f"{server.role} serves no metrics")
        if any(running.values()):
            return None
        # The gauge does not change during a long step, such as one that compiles kernels.
        try:
            self._complete(server, list(FALLBACK_TOKENS[:BLOCK_MIN]), 1, secrets.token_hex(16))
        except Late:
            return stuck(server)
        if server is self.prefill:
            return Hang(
                "unclear",
                "It is idle, and answers a short request; unread KV leases may fill its cache",
            )
        advice = self._explain_failed_load()
        return Hang("idle", f"It answers other requests, so it waits for the KV. {advice}")

    def route(self, router: Server, prompts: Prompts) -> str:
        """Compare decode's counters around a request, since a router would replace a decoy."""
        body = {"model": self._models[self.decode]["id"], "max_tokens": 2}
        words = min(ROUTED_WORDS, self.context_tokens // 4)
        has_computed = False
        for _ in range(ROUTED_TRIES):
            before = self._prompt_tokens()
            fresh = {"prompt": prompts.text(words), "cache_salt": secrets.token_hex(16)}
            response = router.post(COMPLETIONS, body | fresh)
            with router.reading(COMPLETIONS):
                # Either count may lack the few tokens that decode always computes.
                most = 0.9 * response["usage"]["prompt_tokens"]
            after = self._prompt_tokens()
            loaded, computed = (late - early for early, late in zip(before, after, strict=True))
            if loaded >= most > computed:
                return "decode loaded the KV of a routed request, by its counters"
            if computed >= most and not loaded and has_computed:
                raise Failed(
                    "decode computes routed prompts itself: the router or its sidecar drops "
                    "kv_transfer_params, or does not run in its prefill/decode mode"
                )
            has_computed = has_computed or computed >= most
        if has_computed:
            raise Unproven("decode both loads and computes prompts; try again without other load")
        raise Unproven(f"the router sent none of {ROUTED_TRIES} requests to this decode server")

    def _prompt_tokens(self) -> tuple[float, float]:
        """Return how many prompt tokens decode has loaded, and how many it has computed."""
        counts = _by_label(self.decode.metrics(), PROMPT_TOKENS, "source")
        if not counts:
            raise Unproven(f"decode's /metrics lacks {PROMPT_TOKENS}; drop --disable-log-stats")
        return counts.get(TRANSFERRED, 0), counts.get("local_compute", 0)


def _by_label(metrics: Sequence[Sample], name: str, label: str) -> dict[str, float]:
    """Add up the samples of a metric by the value of one label."""
    sums: dict[str, float] = {}
    for sample in metrics:
        if sample.name == name:
            value = sample.labels.get(label, "")
            sums[value] = sums.get(value, 0) + sample.value
    return sums


def _lacks_connector(metrics: Sequence[Sample]) -> bool:
    """Whether a server that has served a request has never asked a connector about one."""
    queries = _by_label(metrics, CONNECTOR_QUERIES, "engine")
    return bool(queries) and not any(queries.values())
