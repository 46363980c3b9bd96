"""Two servers of vLLM and of SGLang, with kvpoll between them and with what the engine has built
in: ``tests/tools/bench/servers/speed.py`` in their environments, and in a network namespace that has only
loopback.
"""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from statistics import median
from typing import Any, Final

from tools.bench import children
from tools.bench.children import ROOT
from tools.bench.measured import Rounds, Row
from tools.bench.transfers import LONELY

ENGINES: Final = {"vllm": ("vLLM", "NixlConnector"), "sglang": ("SGLang", "Mooncake over TCP")}
FIGURES: Final = {
    "330": ("from prefill's last chunk to decode's first token, 330 tokens", 1.0),
    "8000": ("from prefill's last chunk to decode's first token, 8,000 tokens", 1.0),
    "busy": ("the same for 8 prompts of 2,000 tokens at once", None),
    "busy slowest": ("the slowest of those 8", None),
    "whole 330": ("first token of 330 tokens", None),
    "whole 8000": ("first token of 8,000 tokens", None),
}
"""What is measured, and at most how many times as long as with the built-in connector it
may take.
"""
SLOWER_MAX: Final = 1.03
"""Throughput may be so much lower."""

OVER_TCP: Final = {"UCX_TLS": "self,tcp", "UCX_NET_DEVICES": "lo"}
"""Without these variables, NIXL copies through shared memory, while kvpoll uses TCP."""

STAMPS: Final = {"vllm": ".venv-vllm/nixl/.unpacked", "sglang": ".venv-sglang/.installed"}
"""The make target that installs each engine with the library of its built-in connector."""


def not_installed(engine: str) -> str:
    """The note for an engine that cannot be measured, or an empty text."""
    return "" if (ROOT / STAMPS[engine]).exists() else f"not installed: make {STAMPS[engine]}"


def run_script(engine: str, script: str, *arguments: str, release: str = "") -> list[Any]:
    """The results of a module of ``servers``: kvpoll's, then the built-in connector's.

    release: an unpacked release of the engine, in place of the installed one.
    """
    home = ROOT / f".venv-{engine}"
    command = [*LONELY, *children.command(home / "bin/python", f"servers.{script}", *arguments)]
    environment = children.environment(home / "nixl") | OVER_TCP
    if release:
        environment["PYTHONPATH"] += f":{home / 'releases' / release}"
        environment["TRITON_INTERPRET"] = "1"
    ran = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True, env=environment)
    return list(json.loads(ran.stdout.splitlines()[-1]).values())


def engines(rounds: Rounds) -> Iterator[Row]:
    """Every figure beside that of the built-in connector; the same servers, prompts and machine."""
    for engine, (name, other) in ENGINES.items():
        if note := not_installed(engine):
            yield Row(f"{name} with kvpoll beside {other}", None, "x the time", note=note)
            continue
        rounds.show_progress(f"two {name} servers, and two others, some minutes")
        ours, theirs = run_script(engine, "speed", engine, str(rounds.count))
        for figure, (what, most) in FIGURES.items():
            one, two = median(ours[figure]), median(theirs[figure])
            note = f"{one * 1000:,.1f} ms against {two * 1000:,.1f} ms"
            yield Row(
                f"{name}: {what}, beside {other}", one / two, "x the time", note=note, most=most
            )
        one, two = median(ours["load"]), median(theirs["load"])
        note = f"{200 / one:.1f} against {200 / two:.1f} requests a second"
        yield Row(
            f"{name}: 200 requests, 8 at once, beside {other}",
            one / two,
            "x the time",
            note=note,
            most=SLOWER_MAX,
        )


def busy_prefill(rounds: Rounds) -> Iterator[Row]:
    """vLLM with asynchronous scheduling, its default on a
    GPU: ``tests/tools/bench/servers/busy_prefill.py``.
    """
    what = "vLLM: hand-over from a busy prefill, beside NixlConnector"
    if note := not_installed("vllm"):
        yield Row(what, None, "x the time", note=note)
        return
    rounds.show_progress("two vLLM servers, and then two others, two minutes")
    ours, theirs = run_script("vllm", "busy_prefill", str(rounds.count))
    one, two = median(ours), median(theirs)
    slowest = (
        f"the slowest of {len(ours)}: {max(ours) * 1000:,.0f} and {max(theirs) * 1000:,.0f} ms"
    )
    note = f"{one * 1000:,.1f} ms against {two * 1000:,.1f} ms; {slowest}"
    yield Row(what, one / two, "x the time", note=note, most=1.0)
