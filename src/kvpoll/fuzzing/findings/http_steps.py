"""Writes the steps of a case as the HTTP calls and commands that repeat them on real servers."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from itertools import groupby
from typing import Final, NamedTuple

from kvpoll.fuzzing.case import (
    KINDS,
    ROOM_BASE,
    Abort,
    Case,
    Fault,
    Request,
    Reset,
    Retry,
    Step,
    describe,
    node_of,
)
from kvpoll.fuzzing.checks.evidence import Evidence, Missed, Sent
from kvpoll.fuzzing.playing.player import GRACE_S


class Api(NamedTuple):
    """The HTTP API of an engine.

    * generate: the route for a request.
    * prompt: the field for its token ids.
    * flush, preempt, resume: the calls for an operator's commands, as Markdown.
    * reset: the route that also resets a connector's cache.
    """

    generate: str
    prompt: str
    flush: str
    preempt: str
    resume: str
    reset: str = ""


VLLM: Final = Api(
    generate="/v1/completions",
    prompt="prompt",
    flush="`POST /reset_prefix_cache`",
    preempt=(
        "`POST /reset_prefix_cache?reset_running_requests=true` and "
        "`POST /pause?mode=keep&clear_cache=false`"
    ),
    resume="`POST /resume`",
    reset="/reset_prefix_cache?reset_external=true",
)
SGLANG: Final = Api(
    generate="/generate",
    prompt="input_ids",
    flush="`POST /flush_cache`",
    preempt='`POST /pause_generation {"mode": "retract"}`',
    resume="`POST /continue_generation {}`",
)
SAMPLING: Final = ("stop_token_ids",)
"""The generated fields that SGLang takes inside ``sampling_params``."""

GREEDY: Final = {"temperature": 0, "ignore_eos": True}

HOLDING: Final = "drop"
RESETTING: Final = "meta l4proto tcp reject with tcp reset"
LINK_ACTIONS: Final = {"hold": HOLDING, "reset": RESETTING}
LINK_RULES: Final = {
    name: LINK_ACTIONS[kind.fuzz["link"]] for name, kind in KINDS.items() if "link" in kind.fuzz
}
"""The nftables rule that comes closest to each fault, if the library runs over TCP.

Unlike the fault, a rule hits all traffic to the peer.
"""

LINK_RESTORED: Final = "nft delete table ip fault"


def link_command(rule: str) -> str:
    """Return the command that applies one of ``LINK_RULES`` to the packets for the address PEER."""
    chain = "add chain ip fault out { type filter hook output priority 0; }"
    return f"nft 'add table ip fault; {chain}; add rule ip fault out ip daddr PEER {rule}'"


def api_of(evidence: Evidence) -> Api | None:
    """Return the API of the engine that has run, if that was vLLM or SGLang."""
    if not evidence.commands:
        return None
    command = next(iter(evidence.commands.values()))
    return VLLM if "vllm" in command else SGLANG


def steps(
    case: Case, evidence: Evidence, probes: frozenset[int], repeated: frozenset[int]
) -> Iterator[str]:
    """Yield a line for each step of a case, and for the probe requests that matter.

    * probes: the rooms of those requests.
    * repeated: those of the rooms that were sent after a failed probe.
    """
    api = api_of(evidence)
    if api is None:
        yield from describe(case)[1:]
        yield "plain requests, as a health check"
        return
    script = _Script(api, case, evidence)
    yield from script.case_steps()
    if evidence.missed and probes.intersection(evidence.missed.rooms):
        yield from script.cache_probes(evidence.missed)
    elif probes:
        yield from script.health_probes(probes, repeated)


class _Script:
    """Writes the lines for one case. The case's own steps must be written first."""

    def __init__(self, api: Api, case: Case, evidence: Evidence) -> None:
        self._api = api
        self._case = case
        self._evidence = evidence
        self._unwritten = list(evidence.requests)  # After the case's steps, these are the probes.
        self._rooms: list[int] = []  # Of the requests and retries so far, for ``Abort.back``.

    def case_steps(self) -> Iterator[str]:
        _, *descriptions = describe(self._case)
        for step, description in zip(self._case.steps, descriptions, strict=True):
            if isinstance(step, Request):
                yield self._request_step(step, description)
                continue
            yield self._command(step) or description + _link_advice(step)
            if isinstance(step, Retry) and step.back < len(self._rooms):
                self._rooms.append(self._rooms[-1 - step.back])

    def cache_probes(self, missed: Missed) -> Iterator[str]:
        """Yield the requests that store a prompt, push it out of the pool, and should load it."""
        *storing, loading = [sent for sent in self._unwritten if sent.room in missed.rooms]
        store = self._post(storing[0], "prefill" if loading.is_local else "the proxy")
        delay = f"{missed.wait_s:g} s after its answer"
        if missed.evicting:
            then = f"wait {delay}"
        else:
            then = f"{delay} {self._api.flush} to {self._server(missed.side)}"
        yield f"when all requests and faults have ended, {len(storing)} times: {store}, and {then}"
        for sent in self._unwritten:
            if sent.room in missed.evicting:
                label = f"request in room {sent.room}, which evicts; wait for its answer"
                yield f"{label}: {self._post(sent)}"
        label = f"request in room {loading.room}, which should load its prompt"
        yield f"{label}: {self._post(loading)}"

    def health_probes(self, probes: frozenset[int], repeated: frozenset[int]) -> Iterator[str]:
        yield "wait until all requests and faults have ended"
        if self._evidence.flushes_before_probes:
            yield f"{self._api.flush} to {self._server('decode')}"
        first_repeated = min(repeated, default=None)
        for sent in self._unwritten:
            if sent.room == first_repeated:
                yield f"wait {GRACE_S:g} s"
            if sent.room in probes:
                yield f"request in room {sent.room}: {self._post(sent)}"

    def _request_step(self, step: Request, description: str) -> str:
        room = ROOM_BASE + step.room
        self._rooms.append(room)
        for sent in self._unwritten:
            if sent.room == room:
                self._unwritten.remove(sent)
                return f"{description}: {self._post(sent)}"
        return description  # The run had ended before this step.

    def _post(self, sent: Sent, remote: str = "the proxy") -> str:
        """Return a request's call. Its prompt is written as a Python expression, to be short."""
        runs = [f"[{token}] * {len(list(run))}" for token, run in groupby(sent.prompt)]
        fields = _sglang_fields(sent) if self._api is SGLANG else _vllm_fields(sent)
        other_fields = json.dumps(fields, default=str).removeprefix("{")
        body = f'{{"{self._api.prompt}": {" + ".join(runs)}, {other_fields}'
        target = self._server("decode" if sent.is_local else remote)
        return f"`POST {self._api.generate} {body}` to {target}"

    def _command(self, step: Step) -> str | None:
        """Return what an operator does for a step, or None if there is no such command."""
        if isinstance(step, Abort | Retry) and step.back < len(self._rooms):
            call = f"the call to {self._server(step.side)} for room {self._rooms[-1 - step.back]}"
            if isinstance(step, Abort):
                return f"close the HTTP connection of {call}"
            return f"repeat {call}, with its body"
        if isinstance(step, Reset):
            preempting = "&reset_running_requests=true" if step.preempts else ""
            return f"`POST {self._api.reset}{preempting}` to {self._server(step.side)}"
        if isinstance(step, Fault) and step.target != "bootstrap":
            return self._fault_command(step)
        return None

    def _fault_command(self, fault: Fault) -> str | None:
        api = self._api
        server = self._server(fault.target)
        rank = node_of(fault, self._case.topology).name
        later = f"{fault.for_s:g} s later"
        commands = {
            "flush": f"{api.flush} to {server}",
            "retract": f"{api.preempt} to {server}, and {later} {api.resume}",
            "crash": f"`kill -KILL` all processes of {server}, and start it again {later}",
            "pause": f"`kill -STOP` the process of {rank}, and `kill -CONT` it {later}",
        }
        return commands.get(fault.kind)

    def _server(self, side: str) -> str:
        return "the server" if self._case.topology.alone else side


def _vllm_fields(sent: Sent) -> Mapping[str, object]:
    return {"max_tokens": sent.answer, **GREEDY, **sent.fields}


def _sglang_fields(sent: Sent) -> Mapping[str, object]:
    sampling = {"max_new_tokens": sent.answer, **GREEDY, **sent.fields.get("sampling_params", {})}
    sampling |= {name: value for name, value in sent.fields.items() if name in SAMPLING}
    others = {name: value for name, value in sent.fields.items() if name not in SAMPLING}
    return others | {"sampling_params": sampling}


def _link_advice(step: Step) -> str:
    """Return the sentence that says how to imitate a fault on the network, or ""."""
    if not isinstance(step, Fault) or step.kind not in LINK_RULES:
        return ""
    if step.part == "cache" or step.target == "bootstrap":
        return ""
    rule = LINK_RULES[step.kind]
    until = f"{step.for_s:g} s into the transfer" if rule == HOLDING else "when the error is logged"
    begin = f"`{link_command(rule)}` on {step.target}'s host, where PEER is the other server"
    return f". Over TCP, the closest is {begin}, and `{LINK_RESTORED}` {until}"
