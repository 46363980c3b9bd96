"""The page that leads through the code is true: a simulated request takes its steps, in its order."""

from __future__ import annotations

import re
import sys
from pathlib import Path
from types import FrameType
from typing import Any

import kvpoll.statemachine
from kvpoll.sim.inputs.scenario import parse_scenario
from kvpoll.sim.simulator.run import Run
from kvpoll.spec.protocol import load
from kvpoll.spec.source import Source

ROOM = Path(kvpoll.statemachine.__file__).resolve().parent
ONE_REQUEST = """
title = "one request"
[workload]
kind = "requests"
requests = [{ at_s = 20.0, input_tokens = 4000, output_tokens = 16 }]
[timing]
probes = 0
"""


def steps() -> list[tuple[str, str]]:
    """(file, function) in the order of the page."""
    found, file = [], ""
    listed = (ROOM / "README.md").read_text(encoding="utf-8").partition("\n1. ")[2].partition("\nWhen anything")[0]
    for word in re.findall(r"`([\w./]+)`", listed):
        if word.endswith(".py"):
            file = word
        else:
            found.append((file, word))
    return found


def test_a_request_takes_the_steps_of_the_page_in_its_order() -> None:
    protocol, called = load(), dict[tuple[str, str], int]()
    scenario = parse_scenario(Source("one.toml", ONE_REQUEST), protocol, "one")

    def note(frame: FrameType, event: str, _: Any) -> None:
        path = Path(frame.f_code.co_filename)
        if event == "call" and ("statemachine" in path.parts or "schedulers" in path.parts):
            is_scheduler = path.parent.name == "schedulers"
            file = "/".join(path.parts[-3 if is_scheduler else path.parts.index("statemachine") + 1 :])
            called.setdefault((file, frame.f_code.co_qualname), len(called))

    former = sys.getprofile()
    sys.setprofile(note)
    try:
        outcome = Run(protocol, scenario, protocol.profile("reference"))()
    finally:
        sys.setprofile(former)
    assert outcome.succeeded == 1 and len(steps()) > 20
    missing = [step for step in steps() if step not in called]
    assert not missing
    assert steps() == sorted(steps(), key=called.__getitem__)
