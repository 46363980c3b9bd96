"""The example engine stays short, and runs as the manual describes."""

import ast
from pathlib import Path

import pytest
from support import processes

TOY_ENGINE = Path(__file__).parents[2] / "examples" / "toy_engine.py"


@pytest.mark.slow
def test_the_toy_engine_stays_short() -> None:
    nodes = ast.walk(ast.parse(TOY_ENGINE.read_text(encoding="utf-8")))
    statements = [node for node in nodes if isinstance(node, ast.stmt)]
    assert len(statements) < 65


@pytest.mark.slow
def test_the_toy_engine_prints_the_documented_output() -> None:
    ran = processes.run(processes.python(TOY_ENGINE), forked=True)
    warnings = [(line.split()[0], line.split("cause=")[1]) for line in ran.stderr.splitlines()]
    assert warnings == [("event=failed", "the client left")] * 2
    assert ran.stdout.splitlines() == [
        "decode 101: 2 pages right, tokens [31, 32, 33, 34]",
        "decode 102: 1 pages right, tokens [18, 19, 20, 21]",
        "decode 103: 3 pages right, tokens [12, 13, 14, 15]",
        "decode 104: Failed (the client left)",
        "prefill 101: Success (all sent)",
        "prefill 102: Success (all sent)",
        "prefill 103: Success (all sent)",
        "prefill 104: Failed (the client left)",
    ]
