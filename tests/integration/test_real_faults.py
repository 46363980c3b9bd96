"""Faults of messages and writes, staged inside real processes: what the simulator says of them
comes true there.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from kvpoll.cli import main

STORY = """
title = "a fault strikes inside a process"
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
{more}
[[expect]]
profile = "{profile}"
marks = ["fault:{kind}"]
causes = [{cause}]
"""
PROFILE = (
    "reference+admission_timeout_s=30,announced_timeout_s=70,bootstrap_timeout_s=60,heartbeat_max_silent=2,"
    "tombstone_timeout_s=80,waiting_timeout_s=60"
)
"""A silent peer is lost within the 11 s of the partition, and everything expires within the short
``quiet_s``.
"""

AT_COMPUTED = 'trigger = { event = "Computed", node = "P0" }'

CASES = [
    # the very next write, and no other
    ("write_fail", f"{AT_COMPUTED}\nfor_s = 3\nshare = 1.0", '"transfer_error"'),
    ("write_partial", f"{AT_COMPUTED}\nfor_s = 3\nshare = 1.0", '"transfer_error"'),
    ("write_late", f"{AT_COMPUTED}\nfor_s = 3\nshare = 1.0\nlate_s = 4", ""),
    ("slow_link", "factor = 1000", ""),
    ("message_delay", "delay_s = 1.0", ""),
    ("message_duplicate", "share = 1.0", ""),
    ("partition", 'peer = "D0"\nat_s = 0.5\nfor_s = 11', '"prefill_lost"'),
]


@pytest.mark.parametrize(("kind", "more", "cause"), CASES, ids=[case[0] for case in CASES])
@pytest.mark.slow
def test_a_fault_strikes_inside_a_process_as_it_does_in_the_simulator(
    kind: str, more: str, cause: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "story.toml"
    path.write_text(STORY.format(kind=kind, more=more, cause=cause, profile=PROFILE))
    for how in ([], ["--real", "--transport", "tcp"]):
        assert main(["run", str(path), "--profile", PROFILE, *how]) == 0
        out = capsys.readouterr().out
        assert "exactly as story expects" in out, out
