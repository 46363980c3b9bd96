"""Writes a finding as a bug report for the engine's maintainers. It needs no other file, and no knowledge of kvpoll."""

from __future__ import annotations

import json
import platform
import re
import shlex
from collections.abc import Iterable, Iterator
from itertools import groupby
from typing import Any, Final

import msgspec

from kvpoll.reports.viewer import wording
from kvpoll.spec import RELEASE, trace
from kvpoll.testing.fuzzing.case import ROOM_BASE, WINDOW_TOKENS, describe
from kvpoll.testing.fuzzing.checks.calls import STORE
from kvpoll.testing.fuzzing.findings.causes import broken_rule
from kvpoll.testing.fuzzing.findings.finding import FORMATS, Finding
from kvpoll.testing.fuzzing.playing.player import PROBE_ROOMS

LINES_MAX: Final = 100
"""An issue on GitHub holds 65,536 characters."""

TITLES: Final = {
    "S1": "a transfer writes to KV memory that has been freed",
    "S3": "a request's KVPoll leaves a final state",
    "S4": "a late message brings back a room that has been cleared",
    "S5": "the model reads wrong KV",
    "S6": "a room without a request is never removed",
    "S7": "ranks enter different collectives",
    "S10": "an exception is not handled",
    "S12": "two requests are admitted with one bootstrap_room",
    "L1": "a request never ends",
    "L2": "a failure does not reach the other side",
    "L4": "requests keep failing after a fault has ended",
    "L6": "a scheduler step blocks",
    "L8": "a request fails without any fault",
    "L10": "a request fails or stalls because of another one's fault",
    "R1": "ended requests leak memory",
}
OPTIONS: Final = {
    "window": f"some of the model's layers have a sliding window of {WINDOW_TOKENS} tokens",
    "mamba": "some of the model's layers have a Mamba state",
    "mla": "the model uses MLA",
    "hybrid_mla": "the model has MLA layers beside others",
    "one_head": "the model has one KV head",
    "one_kv_head": "the model has one KV head",
    "host_buffer": "KV is staged in host memory, as with kv_buffer_device=cpu on an accelerator",
    "saving_partner": "a second connector saves asynchronously, so its request_finished returns True",
    "kernel_blocks": "the attention kernel's blocks are smaller than the scheduler's",
    "blocks_first": "the KV cache layout has all layers of a block side by side",
    "permuted": "prefill and decode have different KV cache layouts",
    "device_lag": "the device runs behind the host, as a GPU does",
}
"""The options of a case that the flags do not show."""

SHOWN: Final = (
    trace.Called, trace.FaultBegan, trace.FaultEnded, trace.NodeStopped, trace.WriteLanded, trace.WriteSettled,
    trace.Lost, trace.Resulted, trace.GivenUp,
)  # fmt: skip


def report(finding: Finding, backend: str) -> str:
    """The report of a finding that has violations. backend: the arguments of ``kvpoll fuzz`` that name its code."""
    first, evidence, (deployment, *steps) = finding.violations[0], finding.evidence, describe(finding.case)
    case = json.dumps({"kvpoll_fuzz": FORMATS[-1], "case": msgspec.to_builtins(finding.case)})
    versions = f"Python {platform.python_version()}; found by the fuzzer of kvpoll {RELEASE}, on a CPU"
    sections = {
        "What happens": [
            *(
                f"- On {_node(each.node)}, at {each.t:.3f} s, {_title(each)}"
                + f": {_inline(each.text)}" * (not broken_rule(each))
                for each in finding.violations
            ),
            *(f"- The connector's code: {_inline(each)}" for each in dict.fromkeys(evidence.blamed.values())),
            *["- It showed once, and not when the case was repeated."] * (not finding.is_repeatable),
        ],
        "Versions and flags": [
            f"{finding.tested or backend}; {versions}. The model is a stub that checks the KV that it reads.",
            f"\nDeployment: {deployment}.",
            *(f"- `{each}`: {OPTIONS[each]}." for each in finding.case.setup.options if each in OPTIONS),
            *_block("sh", (f"# {side}\n{_wrapped(words)}" for side, words in sorted(evidence.commands.items())[::-1])),
        ],
        "Requests and faults": [
            *(f"{number}. {step}" for number, step in enumerate([*steps, "plain requests, as a health check"], 1)),
            "\nA room is the number of a request. P0 and D0 are the prefill and decode engines, and R is the proxy.",
        ],
        "Connector calls": _block("text", _timeline(finding)),
        "Traceback": _block("text", dict.fromkeys(each.traceback.rstrip() for each in evidence.raised)),
        "Warnings": _block("text", (f"{where} on {text}" for where, text in finding.logged.items())),
        "To reproduce": [
            "In the engine's environment, with kvpoll. Add `--real-time` for the real clock and transfer library.",
            *_block("sh", [f"echo {shlex.quote(case)} > case.json", f"kvpoll fuzz {backend} --replay case.json"]),
        ],
    }
    parts = [f"## {name}\n\n" + "\n".join(lines).strip() for name, lines in sections.items() if lines]
    return "\n\n".join([f"# {finding.tested or backend}: {_title(first)}", *parts]) + "\n"


def _title(violated: trace.Violated) -> str:
    if rule := broken_rule(violated):
        return f"the connector breaks its contract by {rule}"
    return TITLES.get(violated.invariant, f"{violated.invariant} is violated")


def _node(name: str) -> str:
    return {"P": f"prefill ({name})", "D": f"decode ({name})", "B": "the bootstrap server"}.get(name[0], "the proxy")


def _timeline(finding: Finding) -> Iterator[str]:
    """The calls up to the last violation. A driver that records none has its requests' states instead."""
    has_calls, end_t = any(isinstance(each, trace.Called) for each in finding.events), finding.violations[-1].t
    kinds: tuple[type, ...] = SHOWN if has_calls else (*SHOWN, trace.Stepped)
    events: list[Any] = [each for each in finding.events if isinstance(each, kinds)]
    events = sorted([*(each for each in events if each.t <= end_t), *finding.violations], key=lambda each: each.t)
    events = [each for each in events if not (isinstance(each, trace.WriteSettled) and each.ok)]
    events = [
        next(same) for _, same in groupby(events, lambda each: (each.node, _room(each), each.t, wording.label(each)))
    ]
    rooms = {_room(each) for each in finding.violations}.union(*finding.evidence.left.values()) - {0}
    if rooms and max(rooms) < ROOM_BASE + PROBE_ROOMS:
        events = [each for each in events if _room(each) < ROOM_BASE + PROBE_ROOMS]
    if len(events) > LINES_MAX and rooms:
        events = [each for each in events if _room(each) in (0, *rooms)]
        yield "(only the affected requests)"
    begin = max(0, events.index(finding.violations[0]) - LINES_MAX * 3 // 4) if len(events) > LINES_MAX else 0
    width = max(4, *(len(each.node) for each in events))
    yield f"time (s)  {'rank':{width}}  room"
    yield from [f"({begin} earlier lines)"] * bool(begin)
    for each in events[begin : begin + LINES_MAX]:
        text = f">>> {_title(each)}" if isinstance(each, trace.Violated) else wording.label(each)
        text += f", by {each.code}" if getattr(each, "call", "") == STORE else ""
        yield f"{each.t:8.3f}  {each.node:{width}}  {_room(each) or '':4}  {text}"
    yield from [f"({len(events) - begin - LINES_MAX} later lines)"] * (len(events) > begin + LINES_MAX)


def _room(event: Any) -> int:
    return int((getattr(event, "incarnation", None) or getattr(event, "pair", None) or (0,))[0])


def _wrapped(words: list[str]) -> str:
    lines = [""]
    for word in map(shlex.quote, words):
        lines += ["   "] * (len(lines[-1]) + len(word) > 110)
        lines[-1] += f" {word}"
    return " \\\n".join(lines).strip()


def _inline(text: str) -> str:
    return "`" + text.replace("`", "'") + "`"


def _block(language: str, lines: Iterable[str]) -> list[str]:
    """A code block, or nothing. Its fence is longer than any in the text."""
    text = "\n".join(lines)
    fence = max(["``", *re.findall("`+", text)], key=len) + "`"
    return [f"\n{fence}{language}\n{text}\n{fence}"] if text else []
