"""The steps of the check, and their verdicts."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

from kvpoll.harness.pair_check.client import Deadline, Failed, Late, Server, Unproven, at_once
from kvpoll.harness.pair_check.engine import ANSWER_TOKENS, Answer, Engine
from kvpoll.harness.pair_check.prompts import Prompts, lengths_for
from kvpoll.harness.pair_check.sglang import MODE, Sglang
from kvpoll.harness.pair_check.timing import Timing
from kvpoll.harness.pair_check.vllm import Vllm
from kvpoll.spec.source import BadInput

GAP_MAX: Final = 0.15
"""The default threshold for the mean difference of the logprobs of one answer."""

ASKING_SHARE: Final = 0.8
DIAGNOSIS_SHARE: Final = 0.1
"""The shares of the time limit for the requests, and for asking why one has got no answer."""

DIAGNOSIS_MIN_S: Final = 3.0
"""SGLang's load is read twice, 2 s apart."""

HANG_S: Final = 15.0
"""A shorter wait is no evidence of a hang."""

REPEATS: Final = 3
"""How many new prompts are sent to confirm a gap."""


class Step(NamedTuple):
    """One check.

    * result: "ok", "failed" or "unproven".
    * note: what was found, or the likely cause.
    """

    step: str
    result: str
    note: str


class Probe(NamedTuple):
    """Decode's answer to one prompt, and its gap from prefill's scores."""

    answer: Answer
    gap: float


class PairCheck:
    """Checks one pair, and optionally a router in front of it, within ``limit_s`` seconds.

    probes: the requests of the first round, once they have been scored.
    timing: that of their transfers, once they have all been answered.

    Raises BadInput for an invalid URL or key.
    """

    def __init__(
        self,
        urls: Sequence[str],
        router_url: str | None,
        api_key: str | None,
        gap_max: float,
        limit_s: float,
    ) -> None:
        self._limit_s = limit_s
        self._gap_max = gap_max
        self._deadline = Deadline(ASKING_SHARE * limit_s)
        self._prefill = Server("prefill", urls[0], api_key, self._deadline)
        self._decode = Server("decode", urls[1], api_key, self._deadline)
        if self._prefill.url == self._decode.url:
            raise BadInput("both URLs are the same; give prefill's and then decode's")
        self._router = None
        if router_url is not None:
            self._router = Server("the router", router_url, api_key, self._deadline)
        self.probes: list[Probe] = []
        self.timing = Timing()

    def steps(self, announce: Callable[[str], None] = lambda step: None) -> Iterator[Step]:
        """Yield each step's result, until one fails or leaves nothing to go on with.

        Raises BadInput if a server needs another API key, or is of no known engine.
        """
        announce("servers")
        try:
            engine = _identify(self._prefill, self._decode)
            prompts = Prompts(engine.tokenize)
        except (Failed, Unproven) as error:
            yield _step_of("servers", error)
            return
        yield Step("servers", "ok", engine.description)

        rounds = _Rounds(engine, prompts, self._gap_max, self.probes)
        checks = {"transfer": rounds.check_transfer, "scores": rounds.check_scores}
        if router := self._router:
            checks["router"] = lambda: engine.route(router, prompts)
        for name, check in checks.items():
            announce(name)
            try:
                step = Step(name, "ok", check())
            except Late as late:
                yield _step_of(name, self._diagnose(engine, late))
                return
            except (Failed, Unproven) as error:
                step = _step_of(name, error)
            if name == "transfer" and step.result == "ok":
                step = step._replace(note=f"{step.note}. {self._measure(engine)}")
            yield step
            if step.result == "failed" or not self.probes:
                return

    def _measure(self, engine: Engine) -> Timing:
        """The time is no part of the verdict, so metrics that do not come fail nothing."""
        with suppress(Unproven, Failed):
            self.timing = engine.timing()
        return self.timing

    def _diagnose(self, engine: Engine, late: Late) -> Failed | Unproven:
        """Tell a transfer that hangs from a server that is busy."""
        self._deadline.extend(max(DIAGNOSIS_SHARE * self._limit_s, DIAGNOSIS_MIN_S))
        again = "try again, or raise --limit-s"
        if late.server is self._router:
            return Unproven(f"{late}, although this pair serves; check its workers, and {again}")
        try:
            hang = engine.explain_hang(late)
        except (Unproven, Failed) as error:
            return Unproven(f"{late}, and its load is unknown: {error}; {again}")
        if hang is None:
            return Unproven(f"{late}. The servers have work, so load can explain that; {again}")
        if hang.kind == "unclear":
            return Unproven(f"{late}. {hang.text}; {again}")
        if hang.kind == "idle" and late.waited_s < HANG_S:
            return Unproven(f"{late}. The pair is idle, but that is too short to tell; {again}")
        return Failed(f"{late}. {hang.text}")


def _step_of(name: str, error: Failed | Unproven) -> Step:
    return Step(name, "failed" if isinstance(error, Failed) else "unproven", str(error))


def _identify(prefill: Server, decode: Server) -> Engine:
    """Raises BadInput, Failed or Unproven."""
    engines, descriptions = zip(*at_once(_describe, (prefill, decode)), strict=True)
    if engines[0] is not engines[1]:
        raise Failed("one server is vLLM and the other SGLang, which cannot exchange KV")
    with prefill.reading("/v1/models or /server_info"):
        engine: Engine = engines[0](prefill, decode, descriptions)
    return engine


def _describe(server: Server) -> tuple[type[Vllm | Sglang], dict[str, Any]]:
    """Return a server's engine, and what it says about itself."""
    models = server.optional("/v1/models").get("data")
    with server.reading("/v1/models"):
        if models and str(models[0].get("owned_by")).startswith("vllm"):
            return Vllm, models[0]
    info = server.optional("/server_info")
    if MODE in info:
        return Sglang, info
    raise BadInput(
        f"{server.role} at {server.url} does not answer /v1/models like vLLM, or /server_info like "
        "SGLang; give the URL of the engine's own API, once it has started"
    )


class _Rounds:
    """Sends prompts through the pair, and judges the answers."""

    def __init__(
        self, engine: Engine, prompts: Prompts, gap_max: float, probes: list[Probe]
    ) -> None:
        self._engine = engine
        self._prompts = prompts
        self._gap_max = gap_max
        self._probes = probes
        self._is_sensitive = False

    def check_transfer(self) -> str:
        """Send the first round, and find out whether its KV has moved."""
        engine = self._engine
        lengths = lengths_for(engine.block_tokens, engine.context_tokens - 2 * ANSWER_TOKENS)
        self._probes += at_once(lambda length: self._probe(length, has_decoy=True), lengths)
        for answer, gap in self._probes:
            if answer.doubt:
                raise Unproven(answer.doubt)
            if answer.decoy and gap > self._gap_max >= self._gap_from_other(answer):
                raise Failed(engine.explain_recomputation())
        has_decoy = self._probes[0].answer.decoy is not None
        if has_decoy and (self._over_threshold(self._probes) or not self._tells_prompts_apart()):
            raise Unproven("decode has answered, but only agreeing scores can show that KV moved")
        return f"KV moved for {len(lengths)} prompts of {_span(lengths)} tokens: {engine.evidence}"

    def check_scores(self) -> str:
        """Judge the gaps. A gap must come again with new prompts, and without a decoy."""
        wrong = self._over_threshold(self._probes)
        worst = max(probe.gap for probe in self._probes)
        measured = f"decode's logprobs differ from prefill's by up to {worst:.3f}"
        if not wrong:
            if not self._tells_prompts_apart():
                raise Unproven(
                    f"another prompt's scores are within {self._gap_max:g} too, so wrong KV would "
                    "pass; lower --max-gap, or use a model with real weights"
                )
            return f"{measured} (threshold {self._gap_max:g})"

        lengths = [len(probe.answer.prompt) for probe in wrong]
        listed = ", ".join(map(str, lengths))
        problem = f"{measured} (threshold {self._gap_max:g}), for prompts of {listed} tokens"
        again = self._over_threshold(at_once(self._probe, (lengths * REPEATS)[:REPEATS]))
        if not again:
            raise Unproven(f"{problem}, but not for {REPEATS} new prompts; run the check again")
        answer, gap = max(again, key=lambda probe: probe.gap)
        try:
            cause = self._engine.explain_gap(answer, gap, self._gap_max)
        except Late:
            cause = "The KV arrives wrong, or the servers have different weights or settings."
        raise Failed(f"{problem}. {cause}")

    def _probe(self, length: int, has_decoy: bool = False) -> Probe:
        prompt = self._prompts.draw(length)
        answer = self._engine.serve(prompt, self._prompts.decoy_of(prompt) if has_decoy else None)
        return Probe(answer, answer.gap(self._engine.score(prompt, answer.tokens)))

    def _over_threshold(self, probes: Sequence[Probe]) -> list[Probe]:
        return [probe for probe in probes if probe.gap > self._gap_max]

    def _gap_from_other(self, answer: Answer) -> float:
        """Return an answer's gap from the scores for its decoy, or for any other prompt."""
        other = answer.decoy or self._prompts.decoy_of(answer.prompt)
        return answer.gap(self._engine.score(other, answer.tokens))

    def _tells_prompts_apart(self) -> bool:
        """Whether the KV of another prompt would have exceeded the threshold."""
        self._is_sensitive = self._is_sensitive or any(
            self._gap_from_other(probe.answer) > self._gap_max for probe in self._probes
        )
        return self._is_sensitive


def _span(lengths: Sequence[int]) -> str:
    return f"{min(lengths)} to {max(lengths)}"
