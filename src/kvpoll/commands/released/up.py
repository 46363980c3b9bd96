"""Translates the first release's cluster and load flags of ``kvpoll up`` to a scenario file."""

from __future__ import annotations

import argparse
import random
from itertools import pairwise
from typing import Any, Final

from kvpoll.commands.options import Parser, counted, lasting, whole
from kvpoll.commands.released.saved import saved
from kvpoll.sim.inputs.faults import FOR_EVER_S
from kvpoll.sim.inputs.scenario import find
from kvpoll.sim.inputs.scenario_text import write
from kvpoll.sim.inputs.workload import WORKLOADS, poisson, read_model
from kvpoll.spec.source import BadInput, Source

SIZES: Final = {
    "prefill": ("prefill", "count"), "decode": ("decode", "count"), "tp-prefill": ("prefill", "tp"),
    "dp-prefill": ("prefill", "dp"), "pp-prefill": ("prefill", "pp"), "tp-decode": ("decode", "tp"),
    "dp-decode": ("decode", "dp"),
}  # fmt: skip
"""Flag -> the side and the key of [topology] that it sets."""


def rewritten(words: list[str]) -> list[str]:
    """The words with these flags replaced by the path of a generated scenario. Raises BadInput."""
    if "--no-restart" in words:
        words = _without_restart([word for word in words if word != "--no-restart"])
    parser = Parser(prog="kvpoll up", add_help=False)
    for flag in (*SIZES, "pages", "requests"):
        parser.add_argument(f"--{flag}", type=counted, dest=flag)
    parser.add_argument("--rate", type=lasting)
    parser.add_argument("--abort-share", type=float)
    given, rest = parser.parse_known_args(words)
    if all(value is None for value in vars(given).values()):
        return words
    # These two shape the load, but stay on the command line.
    parser.add_argument("--minutes", type=lasting)
    parser.add_argument("--seed", type=whole, default=0)
    given, _ = parser.parse_known_args(words)
    return [saved("up", write(_scenario(given))), *rest]


def _without_restart(words: list[str]) -> list[str]:
    """Translate --no-restart: each --kill without its own --for lasts until the load has ended."""
    starts = [
        place for place, word in enumerate(words) if word in ("--kill", "--stop", "--restart")
    ]
    # From the end, so that an insertion does not move the places that are still to come.
    for start, end in reversed(list(pairwise([*starts, len(words)]))):
        if words[start] == "--kill" and "--for" not in words[start:end]:
            words[start + 2 : start + 2] = ["--for", f"{FOR_EVER_S:g}"]
    return words


def _scenario(given: argparse.Namespace) -> dict[str, Any]:
    document: dict[str, Any] = dict(Source(find("two-pairs")).data)
    document["title"] = "the cluster and load of the command line"
    del document["story"], document["expect"]
    for flag, (side, key) in SIZES.items():
        shape = document["topology"][side]
        if vars(given)[flag]:
            shape[key] = vars(given)[flag]
        if given.pages:
            shape["kv_pages"] = given.pages

    rate = given.rate or 4.0
    is_counted = given.requests is not None and given.minutes is None
    minutes = given.minutes or 1 / 3
    # For a given count, arrivals are drawn for long enough that there are surely as many.
    lasts_s = 2 * given.requests / rate + 30 if is_counted else 60 * minutes
    lengths = read_model(WORKLOADS / "conversation.toml").lengths
    arrivals = poisson(random.Random(f"{given.seed}/up"), rate, lasts_s, lengths)[: given.requests]
    if not arrivals:
        raise BadInput(
            f"--rate {rate:g}: no request arrives in {lasts_s:g} s; raise it, or --minutes"
        )
    document["timing"]["hostile_s"] = arrivals[-1].t + 0.5 if is_counted else lasts_s
    listed = [
        {"at_s": t, "input_tokens": prompt, "output_tokens": output}
        for t, prompt, output, *_ in arrivals
    ]
    faults = []
    if given.abort_share:
        faults.append({"kind": "client_abort", "share": given.abort_share, "after_s": 0.2})
    return document | {"workload": {"kind": "requests", "requests": listed}, "fault": faults}
