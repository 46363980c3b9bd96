"""Writes a finding as a bug report for the engine's maintainers.

Its reader needs no other file, and no knowledge of kvpoll.
"""

from __future__ import annotations

import json
import math
import platform
import re
import shlex
from collections.abc import Iterable, Iterator
from typing import Final

import msgspec

from kvpoll.fuzzing.case import WINDOW_TOKENS, Case, describe, describe_deployment
from kvpoll.fuzzing.findings import http_steps
from kvpoll.fuzzing.findings.finding import FORMATS, Finding
from kvpoll.fuzzing.findings.outcomes import is_probe
from kvpoll.fuzzing.findings.symptoms import broken_rule
from kvpoll.fuzzing.findings.timeline import room_of, timeline
from kvpoll.fuzzing.findings.titles import headline, title_of
from kvpoll.spec import RELEASE, trace
from kvpoll.spec.node_name import NodeName

COMMAND_WIDTH: Final = 110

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


def report(finding: Finding, backend: str) -> str:
    """Return the report of a finding that has violations.

    backend: the arguments of ``kvpoll fuzz`` that name the tested code.
    """
    tested = finding.tested or backend
    tracebacks = dict.fromkeys(error.traceback.rstrip() for error in finding.evidence.raised)
    warnings = [f"{place} on {text}" for place, text in finding.logged.items()]
    sections = {
        "What happens": [*_violations(finding), *_remarks(finding)],
        "Versions and flags": list(_versions_and_flags(finding, tested)),
        "Requests and faults": list(_steps(finding)),
        "Connector calls": _block("text", timeline(finding)),
        "Traceback": _block("text", tracebacks),
        "Warnings": _block("text", warnings),
        "Other symptoms, probably of the same cause": list(_other_symptoms(finding)),
        "To reproduce": _replay_lines(finding, backend),
    }
    parts = [f"# {tested}: {headline(finding)}"]
    for heading, lines in sections.items():
        if lines:
            parts.append(f"## {heading}\n\n" + "\n".join(lines).strip())
    return "\n\n".join(parts) + "\n"


# -- the sections


def _violations(finding: Finding) -> Iterator[str]:
    for violated in finding.violations:
        node = _node(violated.node, finding.case.topology.alone)
        line = f"- On {node}, at {violated.t:.3f} s, {title_of(violated)}"
        # The title of a broken rule already says it all.
        yield line if broken_rule(violated) else f"{line}: {_inline(violated.text)}"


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


def _versions_and_flags(finding: Finding, tested: str) -> Iterator[str]:
    yield (
        f"{tested}; Python {platform.python_version()}; found by the fuzzer of kvpoll {RELEASE}, "
        "on a CPU. The model is a stub that checks the KV that it reads."
    )
    yield f"\nDeployment: {_deployment(finding.case)}."
    for option in finding.case.setup.options:
        if option in OPTIONS:
            yield f"- `{option}`: {OPTIONS[option]}."
    commands = []
    prefill_first = sorted(finding.evidence.commands.items(), reverse=True)
    for side, words in prefill_first:
        if not finding.case.topology.alone:
            commands.append(f"# {side}")
        commands.append(_shell_command(words))
    yield from _block("sh", commands)


def _steps(finding: Finding) -> Iterator[str]:
    probes = _relevant_probes(finding)
    healings = (event.t for event in finding.events if isinstance(event, trace.Healed))
    healed_t = next(healings, math.inf)
    rooms_before_healing = {room_of(event) for event in finding.events if event.t < healed_t}
    repeated = probes - rooms_before_healing
    lines = http_steps.steps(finding.case, finding.evidence, probes, repeated)
    for number, line in enumerate(lines, 1):
        yield f"{number}. {line}"
    if finding.case.topology.alone:
        names = "D0 is the server, and R its client"
    else:
        names = "P0 is prefill, D0 is decode, and R is the proxy"
    yield f"\nNo step waits unless it says so. A room is the number of a request. {names}."


def _relevant_probes(finding: Finding) -> frozenset[int]:
    """Return the rooms of the probe requests that the first violation needs.

    Those are its own. If it names no request, they are all that were sent before it.
    """
    first = finding.violations[0]
    # Without a request, a leak is traced to the rooms of the entries that were left behind.
    rooms = {first.pair[0]} if first.pair else set[int]().union(*finding.evidence.left.values())
    # An outage (L4) is reported only for a second probe, so it needs the earlier ones too.
    if not rooms or first.invariant == "L4":
        rooms = {room_of(event) for event in finding.events if event.t <= first.t}
    return frozenset(room for room in rooms if is_probe(room))


def _other_symptoms(finding: Finding) -> Iterator[str]:
    """Yield one variant for each invariant that the finding itself does not violate."""
    shown = set(finding.broken)
    for variant in finding.variants:
        _, *steps = describe(variant.case)
        for violated in variant.violations:
            if violated.invariant in shown:
                continue
            shown.add(violated.invariant)
            node = _node(violated.node, variant.case.topology.alone)
            yield f"- On {node}, {title_of(violated)}: {_inline(violated.text)}"
            yield f"  Deployment: {_deployment(variant.case)}. Steps: {'; '.join(steps)}."


def _replay_lines(finding: Finding, backend: str) -> list[str]:
    """Return the commands that replay a finding without any other file."""
    case = json.dumps({"kvpoll_fuzz": FORMATS[-1], "case": msgspec.to_builtins(finding.case)})
    commands = [
        f"echo {shlex.quote(case)} > case.json",
        f"kvpoll fuzz {backend} --replay case.json",
    ]
    return [
        "In the engine's environment, with kvpoll. "
        "Add `--real-time` for the real clock and transfer library.",
        *_block("sh", commands),
    ]


# -- words and formatting


def _deployment(case: Case) -> str:
    return describe_deployment(case, lone_engine="one server")


def _node(name: str, is_alone: bool) -> str:
    if is_alone:
        return "the client" if name == "R" else f"the server ({name})"
    node = NodeName.parse(name)
    if node.is_prefill or node.is_decode:
        return f"{node.role} ({name})"
    return "the bootstrap server" if node.is_bootstrap else "the proxy"


def _shell_command(words: list[str]) -> str:
    """Quote the words of a command, and wrap them into continued lines."""
    lines = [""]
    for word in map(_quoted, words):
        if len(lines[-1]) + len(word) > COMMAND_WIDTH:
            lines.append("   ")
        lines[-1] += f" {word}"
    return " \\\n".join(lines).strip()


def _quoted(word: str) -> str:
    # A shell takes a word as an assignment only if the variable's name is not quoted.
    if re.match(r"[A-Z_][A-Z0-9_]*=", word):
        name, _, value = word.partition("=")
        return f"{name}={shlex.quote(value)}"
    return shlex.quote(word)


def _inline(text: str) -> str:
    return "`" + text.replace("`", "'") + "`"


def _block(language: str, lines: Iterable[str]) -> list[str]:
    """Return a code block, or nothing if it would be empty."""
    text = "\n".join(lines)
    if not text:
        return []
    # The fence must be longer than any run of backticks in the text.
    longest_run = max(["``", *re.findall("`+", text)], key=len)
    fence = longest_run + "`"
    return [f"\n{fence}{language}\n{text}\n{fence}"]
