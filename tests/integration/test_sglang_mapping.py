"""Our rank mapping and head slices agree with those of SGLang 0.5.23.

The scripts in ``sglang_mapping/`` run in a process of their own and answer a list of questions with
a line of JSON.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tomllib
from itertools import product
from pathlib import Path
from typing import Any

import pytest

from kvpoll.runtime.pools.layout import Layout
from kvpoll.runtime.pools.plan import share
from kvpoll.statemachine.mapping import Sizes, map_ranks

HERE = Path(__file__).parent
SCRIPTS = HERE / "sglang_mapping"
TESTS = HERE.parent  # for support.engine_on_cpu
TOPOLOGIES: list[dict[str, Any]] = tomllib.loads((SCRIPTS / "topologies.toml").read_text())[
    "topology"
]
LIMIT_S = 240.0

pytestmark = pytest.mark.engines


def run(*arguments: str, questions: object = None) -> subprocess.CompletedProcess[str]:
    """Run a script with the questions on its standard input."""
    environment = {**os.environ, "PYTHONPATH": str(TESTS), "PYTHONDONTWRITEBYTECODE": "1"}
    return subprocess.run(
        [sys.executable, *arguments],
        env=environment,
        input=json.dumps(questions),
        capture_output=True,
        text=True,
        timeout=LIMIT_S,
        check=False,
    )


def answers(script: str, questions: list[dict[str, Any]], *arguments: str) -> list[Any]:
    done = run(str(SCRIPTS / script), *arguments, questions=questions)
    assert done.returncode == 0, done.stderr[-4000:]
    found = json.loads(done.stdout.splitlines()[-1])
    assert len(found) == len(questions)
    return found


def stages(question: dict[str, Any]) -> list[int]:
    """Return prefill's pipeline stages, the last one first."""
    return [*reversed(range(question["prefill"].get("pp", 1)))]


def pinned(topology: dict[str, Any]) -> dict[str, Any]:
    """Return SGLang's answer according to the table."""
    return {
        "tp_ranks": topology["tp_ranks"],
        "cp_ranks": [0],
        "pp_ranks": stages(topology),
        "destinations": topology["destinations"],
        "responses": topology["responses"],
        "dummies": topology.get("dummies", False),
    }


def ours(question: dict[str, Any]) -> dict[str, Any]:
    prefill = Sizes(**question["prefill"])
    decode = Sizes(**question["decode"])
    try:
        mapping = map_ranks(prefill, decode, question["rank"], question.get("mla", False))
    except ValueError:
        return {"refused": True}
    tp_ranks, destinations, responses, dummies = mapping[:4]
    return {
        "tp_ranks": list(tp_ranks),
        "cp_ranks": [0],
        "pp_ranks": stages(question),
        "destinations": destinations,
        "responses": responses,
        "dummies": dummies,
    }


def test_the_table_is_what_real_decode_managers_answer() -> None:
    """Each of the managers is constructed for real, with that topology's sizes."""
    found = answers("resolve.py", TOPOLOGIES, "construct")
    for topology, answer in zip(TOPOLOGIES, found, strict=True):
        assert answer == pinned(topology), topology["name"]


def every_topology() -> list[dict[str, Any]]:
    """Return every decode rank for TP up to 16, CP up to 4 and PP up to 3, with and without MLA."""
    questions = []
    widths = (1, 2, 4, 8, 16)
    for ptp, dtp, cp, pp, mla in product(widths, widths, (1, 2, 4), (1, 2, 3), (False, True)):
        sizes = {"prefill": {"tp": ptp, "cp": cp, "pp": pp}, "decode": {"tp": dtp}}
        questions += [{**sizes, "rank": tp, "mla": mla} for tp in range(dtp)]
    return questions


def test_every_rank_of_every_topology_is_mapped_or_refused_alike() -> None:
    questions = every_topology()
    found = answers("resolve.py", questions)
    different = [
        (question, theirs)
        for question, theirs in zip(questions, found, strict=True)
        if ours(question) != theirs
    ]
    assert different == []
    assert len(questions) > 1_000


def every_pair() -> list[list[int]]:
    """Return every pair of ranks that are in contact, for TP and KV heads up to 16."""
    questions = []
    for ptp, dtp, heads in product((1, 2, 4, 8, 16), (1, 2, 4, 8, 16), (1, 2, 4, 8, 16)):
        for rank in range(dtp):
            contacted = map_ranks(Sizes(tp=ptp), Sizes(tp=dtp), rank).tp_ranks
            questions += [[ptp, dtp, source, rank, heads] for source in contacted]
    return questions


def test_each_pair_of_ranks_shares_the_heads_that_sglang_slices() -> None:
    """Unlike in SGLang, copies of one head divide a page's tokens, so each byte has one writer."""
    questions = every_pair()
    page_tokens = 16
    for question, theirs in zip(questions, answers("slices.py", questions), strict=True):
        ptp, dtp, source, target, heads = question
        part = share(
            Layout((0,), 1, page_tokens, heads, 8, tp_size=ptp, tp_rank=source),
            Layout((0,), 1, page_tokens, heads, 8, tp_size=dtp, tp_rank=target),
        )
        assert part is not None, question
        assert [part.source_head, part.heads, part.target_head] == theirs, question
        copies_of_head = max(1, ptp // max(heads, dtp))
        assert part.tokens == page_tokens // copies_of_head, question
