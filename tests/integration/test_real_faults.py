"""Faults of messages and writes have the same outcome in real processes as in the simulator."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvpoll.cli import main

SCENARIO = """
title = "a fault inside a process"
[workload]
kind = "requests"
requests = [{{ at_s = 1.0, input_tokens = 4000, output_tokens = 16 }}, {{ at_s = 12.0, input_tokens = 4000, output_tokens = 16 }}]
[timing]
hostile_s = 20
real_speed = 5
probes = 2
quiet_s = 160
[[fault]]
kind = "{kind}"
target = "P0"
{parameters}
[[expect]]
profile = "{profile}"
marks = ["fault:{kind}"]
causes = {causes}
"""

PROFILE = (
    "reference+admission_timeout_s=30,announced_timeout_s=70,bootstrap_timeout_s=60,"
    "heartbeat_max_silent=2,tombstone_timeout_s=80,waiting_timeout_s=60"
)
"""A silent peer is lost within the partition's 11 s, and everything expires within ``quiet_s``."""

NEXT_WRITE = 'trigger = { event = "Computed", node = "P0" }\nfor_s = 3\nshare = 1.0'
"""The parameters of a fault that hits the first request's write, and no other."""

CASES = [
    # The fault, its parameters, and the causes with which requests fail.
    ("write_fail", NEXT_WRITE, ["transfer_error"]),
    ("write_partial", NEXT_WRITE, ["transfer_error"]),
    ("write_late", f"{NEXT_WRITE}\nlate_s = 4", []),
    ("slow_link", "factor = 1000", []),
    ("message_delay", "delay_s = 1.0", []),
    ("message_duplicate", "share = 1.0", []),
    ("partition", 'peer = "D0"\nat_s = 0.5\nfor_s = 11', ["prefill_lost"]),
]


@pytest.mark.parametrize(("kind", "parameters", "causes"), CASES, ids=[case[0] for case in CASES])
@pytest.mark.slow
def test_a_fault_has_the_same_outcome_in_the_simulator_and_in_real_processes(
    kind: str,
    parameters: str,
    causes: list[str],
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
) -> None:
    path = tmp_path / "fault.toml"
    scenario = SCENARIO.format(kind=kind, parameters=parameters, causes=causes, profile=PROFILE)
    path.write_text(scenario)
    command = ["run", str(path), "--profile", PROFILE]

    assert main(command) == 0
    assert "exactly as fault expects" in capsys.readouterr().out

    assert main([*command, "--real", "--transport", "tcp"]) == 0
    assert "exactly as fault expects" in capsys.readouterr().out
