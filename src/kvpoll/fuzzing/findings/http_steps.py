"""The steps of a case as the HTTP calls and commands with which a maintainer repeats them on real
servers.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from itertools import groupby
from typing import Any, Final, NamedTuple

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
from kvpoll.fuzzing.checks.evidence import Evidence, Sent
from kvpoll.fuzzing.playing.player import GRACE_S


class Api(NamedTuple):
    """The routes of an engine. flush, preempt, resume, reset: the calls for an
    operator's commands.
    """

    generate: str
    prompt: str
    flush: str
    preempt: str
    resume: str
    reset: str = ""


VLLM: Final = Api(
    "/v1/completions",
    "prompt",
    "`POST /reset_prefix_cache`",
    "`POST /reset_prefix_cache?reset_running_requests=true` and `POST "
    "/pause?mode=keep&clear_cache=false`",
    "`POST /resume`",
    "/reset_prefix_cache?reset_external=true",
)
SGLANG: Final = Api(
    "/generate",
    "input_ids",
    "`POST /flush_cache`",
    '`POST /pause_generation {"mode": "retract"}`',
    "`POST /continue_generation {}`",
)
SAMPLING: Final = ("stop_token_ids",)
"""The generated fields that SGLang takes inside ``sampling_params``."""

HOLDING, RESETTING = "drop", "meta l4proto tcp reject with tcp reset"
LINK_ACTIONS: Final = {"hold": HOLDING, "reset": RESETTING}
LINK_RULES: Final = {
    name: LINK_ACTIONS[kind.fuzz["link"]] for name, kind in KINDS.items() if "link" in kind.fuzz
}
"""The nftables rules that come closest to a fault, if the library runs over TCP. They hit all
traffic to the peer.
"""

LINK_RESTORED: Final = "nft delete table ip fault"


def link_command(rule: str) -> str:
    """The command that applies one of ``LINK_RULES`` to the packets for the address PEER."""
    chain = "add chain ip fault out { type filter hook output priority 0; }"
    return f"nft 'add table ip fault; {chain}; add rule ip fault out ip daddr PEER {rule}'"


def api_of(evidence: Evidence) -> Api | None:
    """The API of the engine that has run, if that was vLLM or SGLang."""
    words = next(iter(evidence.commands.values()), None)
    return None if words is None else VLLM if "vllm" in words else SGLANG


def steps(
    case: Case, evidence: Evidence, probes: frozenset[int], repeated: frozenset[int]
) -> Iterator[str]:
    """One line for each step, and for the probe requests with these rooms. repeated: those after a
    failed probe.
    """
    api, words = api_of(evidence), describe(case)[1:]
    if api is None:
        yield from (*words, "plain requests, as a health check")
        return
    sent, rooms = list(evidence.requests), list[int]()
    for step, text in zip(case.steps, words, strict=True):
        if isinstance(step, Request):
            rooms.append(ROOM_BASE + step.room)
            found = next((each for each in sent if each.room == rooms[-1]), None)
            yield (
                text
                if found is None
                else f"{text}: {_request(api, case, sent.pop(sent.index(found)))}"
            )
        else:
            yield _command(api, case, step, rooms) or text + _on_a_link(step)
            rooms += (
                [rooms[-1 - step.back]]
                if isinstance(step, Retry) and step.back < len(rooms)
                else []
            )
    if (missed := evidence.missed) and probes.intersection(missed.rooms):
        *storing, last = (each for each in sent if each.room in missed.rooms)
        flush = f"{missed.wait_s:g} s after its answer {api.flush} to {_server(case, missed.side)}"
        flush = f"wait {missed.wait_s:g} s after its answer" if missed.evicting else flush
        stores = _request(api, case, storing[0], "prefill" if last.is_local else "the proxy")
        yield (
            f"when all requests and faults have ended, {len(storing)} times: {stores}, and {flush}"
        )
        for each in (each for each in sent if each.room in missed.evicting):
            yield (
                f"request in room {each.room}, which evicts; wait for its answer: "
                f"{_request(api, case, each)}"
            )
        yield (
            f"request in room {last.room}, which should load its prompt: "
            f"{_request(api, case, last)}"
        )
        return
    if probes:
        yield "wait until all requests and faults have ended"
        yield from [f"{api.flush} to {_server(case, 'decode')}"] * evidence.flushes_before_probes
    for each in sent:
        yield from [f"wait {GRACE_S:g} s"] * (each.room == min(repeated, default=None))
        yield from [f"request in room {each.room}: {_request(api, case, each)}"] * (
            each.room in probes
        )


def _server(case: Case, side: str) -> str:
    return "the server" if case.topology.alone else side


def _request(api: Api, case: Case, sent: Sent, remote: str = "the proxy") -> str:
    body: Mapping[str, Any] = {
        "max_tokens": sent.answer,
        "temperature": 0,
        "ignore_eos": True,
        **sent.fields,
    }
    if api is SGLANG:
        inner = {name: value for name, value in sent.fields.items() if name in SAMPLING}
        sampling = {
            "max_new_tokens": sent.answer,
            "temperature": 0,
            "ignore_eos": True,
            **sent.fields.get("sampling_params", {}),
            **inner,
        }
        body = {name: sent.fields[name] for name in sent.fields if name not in inner} | {
            "sampling_params": sampling
        }
    prompt = " + ".join(f"[{token}] * {len(list(run))}" for token, run in groupby(sent.prompt))
    target = _server(case, "decode" if sent.is_local else remote)
    return (
        f"`POST {api.generate} "
        f'{{"{api.prompt}": {prompt}, {json.dumps(body, default=str)[1:]}` to {target}'
    )


def _on_a_link(step: Step) -> str:
    if (
        not isinstance(step, Fault)
        or step.kind not in LINK_RULES
        or step.part == "cache"
        or step.target == "bootstrap"
    ):
        return ""
    rule = LINK_RULES[step.kind]
    until = f"{step.for_s:g} s into the transfer" if rule == HOLDING else "when the error is logged"
    begin = f"`{link_command(rule)}` on {step.target}'s host, where PEER is the other server"
    return f". Over TCP, the closest is {begin}, and `{LINK_RESTORED}` {until}"


def _command(api: Api, case: Case, step: Step, rooms: list[int]) -> str | None:
    if isinstance(step, Abort | Retry) and step.back < len(rooms):
        call = f"the call to {_server(case, step.side)} for room {rooms[-1 - step.back]}"
        return (
            f"close the HTTP connection of {call}"
            if isinstance(step, Abort)
            else f"repeat {call}, with its body"
        )
    if isinstance(step, Reset):
        return (
            f"`POST {api.reset}{'&reset_running_requests=true' * step.preempts}` to "
            f"{_server(case, step.side)}"
        )
    if not isinstance(step, Fault) or step.target == "bootstrap":
        return None
    server, rank, later = (
        _server(case, step.target),
        node_of(step, case.topology).name,
        f"{step.for_s:g} s later",
    )
    return {
        "flush": f"{api.flush} to {server}",
        "retract": f"{api.preempt} to {server}, and {later} {api.resume}",
        "crash": f"`kill -KILL` all processes of {server}, and start it again {later}",
        "pause": f"`kill -STOP` the process of {rank}, and `kill -CONT` it {later}",
    }.get(step.kind)
