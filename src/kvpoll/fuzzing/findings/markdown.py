"""Writes a finding as a bug report for the engine's maintainers. It needs no other file, and no
knowledge of kvpoll.
"""

from __future__ import annotations

import json
import math
import platform
import re
import shlex
from collections.abc import Iterable, Iterator
from itertools import groupby
from typing import Any, Final

import msgspec

from kvpoll.fuzzing.case import ROOM_BASE, WINDOW_TOKENS, describe, ingredients
from kvpoll.fuzzing.checks.calls import STORE
from kvpoll.fuzzing.checks.sources import without_line
from kvpoll.fuzzing.findings import http_steps
from kvpoll.fuzzing.findings.causes import any_of
from kvpoll.fuzzing.findings.finding import FORMATS, Finding
from kvpoll.fuzzing.findings.symptoms import broken_rule, symptoms
from kvpoll.fuzzing.playing.player import PROBE_ROOMS
from kvpoll.reports.viewer import wording
from kvpoll.spec import RELEASE, trace
from kvpoll.spec.evidence import liveness, safety, upkeep
from kvpoll.spec.node_name import NodeName

LINES_MAX: Final = 100
"""An issue on GitHub holds 65,536 characters."""

HEADLINE_MAX: Final = 120
"""A longer title loses its details, which the report has too."""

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
    "L4": "later requests keep failing",
    "L6": "a scheduler step blocks",
    "L8": "a request fails without any fault",
    "L10": "a request fails or stalls because of another one's fault",
    "R1": "ended requests leak memory",
}
TRIGGERS: Final = {
    "abort;": "an abort",
    "rejects;": "a rejection",
    "init_fail;": "a failed initialisation",
    "register_fail;": "a failed memory registration",
    "crash;": "a restart",
    "call_fail;": "a failed library call",
    f"(?={any_of('in_library')};){any_of('errs')};": "a transfer error",
    "(lost|drop);": "a lost message",
    "retry;|room reuse": "a retry",
    "retract;": "a preemption",
    "(flush|reset);": "a cache reset",
    any_of("delays", "very late", "late_start") + ";": "a delay",
}
"""The disturbances that a title names, by patterns of ingredients."""

OPERATOR: Final = {
    "flush": "the operator resets the cache",
    "preemption": "the operator preempts all requests",
}
OPTIONS: Final = {
    "window": f"some of the model's layers have a sliding window of {WINDOW_TOKENS} tokens",
    "local_chunks": (
        "those layers have chunked local attention instead, with the hybrid KV cache manager on"
    ),
    "more_windows": "two of three layers have the window",
    "only_windows": "all layers have the window",
    "mamba": "some of the model's layers have a Mamba state",
    "mla": "the model uses MLA",
    "hybrid_mla": "the model has MLA layers beside others",
    "one_head": "the model has one KV head",
    "one_kv_head": "the model has one KV head",
    "host_buffer": "KV is staged in host memory, as with kv_buffer_device=cpu on an accelerator",
    "saving_partner": (
        "a second connector saves asynchronously, so its request_finished returns True"
    ),
    "kernel_blocks": "the attention kernel's blocks are smaller than the scheduler's",
    "blocks_first": "the KV cache layout has all layers of a block side by side",
    "permuted": "prefill and decode have different KV cache layouts",
    "device_lag": "the device runs behind the host, as a GPU does",
}
"""The options of a case that the flags do not show."""

SHOWN: Final = (
    trace.Called, trace.FaultBegan, trace.FaultEnded, trace.NodeStopped, trace.WriteLanded,
    trace.WriteSettled, trace.Lost, trace.Resulted, trace.GivenUp,
)  # fmt: skip


def _replay_lines(finding: Finding, backend: str) -> list[str]:
    """Return the commands that replay a finding without any other file."""
    case = json.dumps({"kvpoll_fuzz": FORMATS[-1], "case": msgspec.to_builtins(finding.case)})
    return [
        "In the engine's environment, with kvpoll. "
        "Add `--real-time` for the real clock and transfer library.",
        *_block(
            "sh",
            [
                f"echo {shlex.quote(case)} > case.json",
                f"kvpoll fuzz {backend} --replay case.json",
            ],
        ),
    ]


def report(finding: Finding, backend: str) -> str:
    """The report of a finding that has violations. backend: the arguments of ``kvpoll fuzz`` that
    name its code.
    """
    evidence, is_alone = finding.evidence, finding.case.topology.alone
    deployment = describe(finding.case)[0].replace("decode alone", "one server")
    healed_t = next((each.t for each in finding.events if isinstance(each, trace.Healed)), math.inf)
    earlier = {_room(each) for each in finding.events if each.t < healed_t}
    steps = http_steps.steps(finding.case, evidence, probes := _probes(finding), probes - earlier)
    commands = [
        f"# {side}\n" * (not is_alone) + _wrapped(words)
        for side, words in sorted(evidence.commands.items())
    ]
    names = (
        "D0 is the server, and R its client"
        if is_alone
        else "P0 is prefill, D0 is decode, and R is the proxy"
    )
    versions = (
        f"Python {platform.python_version()}; found by the fuzzer of kvpoll {RELEASE}, on a CPU"
    )
    sections = {
        "What happens": [
            *(
                f"- On {_node(each.node, is_alone)}, at {each.t:.3f} s, {_title(each)}"
                + f": {_inline(each.text)}" * (not broken_rule(each))
                for each in finding.violations
            ),
            *_remarks(finding),
        ],
        "Versions and flags": [
            f"{finding.tested or backend}; {versions}. "
            "The model is a stub that checks the KV that it reads.",
            f"\nDeployment: {deployment}.",
            *(
                f"- `{each}`: {OPTIONS[each]}."
                for each in finding.case.setup.options
                if each in OPTIONS
            ),
            *_block("sh", commands[::-1]),
        ],
        "Requests and faults": [
            *(f"{number}. {step}" for number, step in enumerate(steps, 1)),
            f"\nNo step waits unless it says so. A room is the number of a request. {names}.",
        ],
        "Connector calls": _block("text", _timeline(finding)),
        "Traceback": _block(
            "text", dict.fromkeys(each.traceback.rstrip() for each in evidence.raised)
        ),
        "Warnings": _block(
            "text", (f"{where} on {text}" for where, text in finding.logged.items())
        ),
        "Other symptoms, probably of the same cause": list(_other_symptoms(finding)),
        "To reproduce": _replay_lines(finding, backend),
    }
    parts = [
        f"## {name}\n\n" + "\n".join(lines).strip() for name, lines in sections.items() if lines
    ]
    return "\n\n".join([f"# {finding.tested or backend}: {headline(finding)}", *parts]) + "\n"


def _remarks(finding: Finding) -> Iterator[str]:
    """Yield what is known about the violations besides their symptoms."""
    for code in dict.fromkeys(finding.evidence.blamed.values()):
        yield f"- The connector's code: {_inline(code)}"
    if finding.evidence.delivery:
        yield f"- The origin of the data: {_inline(str(finding.evidence.delivery))}"
    if finding.intended:
        yield f"- This is intended: {finding.intended}."
    if not finding.is_repeatable:
        yield "- It showed once, and not when the case was repeated."


def _probes(finding: Finding) -> frozenset[int]:
    """The rooms of the probe requests that were sent before the first violation, unless it is
    another request's.
    """
    first = finding.violations[0]
    rooms = {first.pair[0]} if first.pair else set[int]().union(*finding.evidence.left.values())
    if not rooms or first.invariant == "L4":  # it is reported only for a second probe
        rooms = {_room(each) for each in finding.events if each.t <= first.t}
    return frozenset(room for room in rooms if room >= ROOM_BASE + PROBE_ROOMS)


def _other_symptoms(finding: Finding) -> Iterator[str]:
    """One variant for each invariant that the finding itself does not break."""
    shown = set(finding.broken)
    for variant in finding.variants:
        for each in variant.violations:
            if each.invariant not in shown:
                shown.add(each.invariant)
                deployment, *steps = describe(variant.case)
                what = f"{_title(each)}: {_inline(each.text)}"
                yield f"- On {_node(each.node, variant.case.topology.alone)}, {what}"
                yield (
                    f"  Deployment: {deployment.replace('decode alone', 'one server')}. Steps: "
                    f"{'; '.join(steps)}."
                )


def headline(finding: Finding) -> str:
    """What goes wrong, where, and after what."""
    first, case = finding.violations[0], finding.case
    what = broken_rule(first) or _title(first)
    code = next((each.code for each in finding.causes if each.key in symptoms(first)), None)
    match first.evidence:
        case safety.LoopEnded(cause=cause):
            if raised := re.search(r"(\w+) in (\S+ \(\S+\)):", without_line(cause)):
                what = raised[1]
                code = code or raised[2]
        case upkeep.Leftovers(tables=tables):
            code = " and ".join(entries.table for entries in tables[:2])
        case safety.PageOverwritten(posted_by=place) | liveness.StepBlocked(on=place):
            code = without_line(place)
    side = (
        ""
        if case.topology.alone
        else {"prefill": " on prefill", "decode": " on decode"}.get(
            NodeName.parse(first.node).role or "", ""
        )
    )
    has = " ".join(f"{each};" for each in ingredients(case))
    triggers = [name for pattern, name in TRIGGERS.items() if re.search(pattern, has)]
    # beside another, it only widens the race
    triggers = [each for each in triggers if each != "a delay"] or triggers
    after = " after " + " and ".join(triggers[:2]) if triggers else ""
    after = " after a preemption" if finding.follows_preemption else after
    fields = sorted({name for step in case.steps for name in getattr(step, "fields", ())})
    needs = " and ".join([*case.setup.options, *fields]) * finding.is_shrunk
    place, options = f" in {code}" * bool(code), f", with {needs}" * bool(needs)
    function = re.sub(r" \(\S+\)", "", place)
    titles = [
        what + where + side + after + more
        for where, more in ((place, options), (function, options))
    ]
    return next(
        (each for each in titles if len(each) <= HEADLINE_MAX), what + function + side + after
    )


def _title(violated: trace.Violated) -> str:
    if rule := broken_rule(violated):
        return f"the connector breaks its contract by {rule}"
    return TITLES.get(violated.invariant, f"{violated.invariant} is violated")


def _node(name: str, is_alone: bool) -> str:
    if is_alone:
        return "the client" if name == "R" else f"the server ({name})"
    node = NodeName.parse(name)
    if node.is_prefill or node.is_decode:
        return f"{node.role} ({name})"
    return "the bootstrap server" if node.is_bootstrap else "the proxy"


def _timeline(finding: Finding) -> Iterator[str]:
    """The calls up to the last violation. A driver that records none has its requests' states
    instead.
    """
    has_calls, end_t = (
        any(isinstance(each, trace.Called) for each in finding.events),
        finding.violations[-1].t,
    )
    kinds: tuple[type, ...] = SHOWN if has_calls else (*SHOWN, trace.Stepped)
    events: list[Any] = [each for each in finding.events if isinstance(each, kinds)]
    events = sorted(
        [*(each for each in events if each.t <= end_t), *finding.violations],
        key=lambda each: each.t,
    )
    events = [each for each in events if not (isinstance(each, trace.WriteSettled) and each.ok)]
    events = [
        each
        for each in events
        if not (isinstance(each, trace.FaultEnded) and each.kind in OPERATOR)
    ]
    events = [
        next(same)
        for _, same in groupby(
            events, lambda each: (each.node, _room(each), each.t, wording.label(each))
        )
    ]
    rooms = {_room(each) for each in finding.violations}.union(*finding.evidence.left.values()) - {
        0
    }
    if rooms and max(rooms) < ROOM_BASE + PROBE_ROOMS:
        events = [each for each in events if _room(each) < ROOM_BASE + PROBE_ROOMS]
    if len(events) > LINES_MAX and rooms:
        events = [each for each in events if _room(each) in (0, *rooms)]
        yield "(only the affected requests)"
    begin = (
        max(0, events.index(finding.violations[0]) - LINES_MAX * 3 // 4)
        if len(events) > LINES_MAX
        else 0
    )
    width = max(4, *(len(each.node) for each in events))
    yield f"time (s)  {'rank':{width}}  room"
    yield from [f"({begin} earlier lines)"] * bool(begin)
    for each in events[begin : begin + LINES_MAX]:
        text = f">>> {_title(each)}" if isinstance(each, trace.Violated) else wording.label(each)
        text = OPERATOR.get(each.kind, text) if isinstance(each, trace.FaultBegan) else text
        text += f", by {each.code}" if getattr(each, "call", "") == STORE else ""
        yield f"{each.t:8.3f}  {each.node:{width}}  {_room(each) or '':4}  {text}"
    yield from [f"({len(events) - begin - LINES_MAX} later lines)"] * (
        len(events) > begin + LINES_MAX
    )


def _room(event: Any) -> int:
    return int((getattr(event, "incarnation", None) or getattr(event, "pair", None) or (0,))[0])


def _wrapped(words: list[str]) -> str:
    lines = [""]
    for word in map(_quoted, words):
        lines += ["   "] * (len(lines[-1]) + len(word) > 110)
        lines[-1] += f" {word}"
    return " \\\n".join(lines).strip()


def _quoted(word: str) -> str:
    """A shell takes a word as an assignment only if its name is not quoted."""
    name, _, value = word.partition("=")
    return (
        f"{name}={shlex.quote(value)}"
        if re.match(r"[A-Z_][A-Z0-9_]*=", word)
        else shlex.quote(word)
    )


def _inline(text: str) -> str:
    return "`" + text.replace("`", "'") + "`"


def _block(language: str, lines: Iterable[str]) -> list[str]:
    """A code block, or nothing. Its fence is longer than any in the text."""
    text = "\n".join(lines)
    fence = max(["``", *re.findall("`+", text)], key=len) + "`"
    return [f"\n{fence}{language}\n{text}\n{fence}"] if text else []
