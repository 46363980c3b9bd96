"""What the unmodified SGLang 0.5.23 does in the situations of candidates C1, C2, C3, C4 and C7.

Each script in ``sglang_witness/`` runs in its own process, and prints its observations as JSON.

If a test fails, SGLang may have been fixed. Then update the verdict and its date in
tests/tools/matrix/candidates.toml.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

WITNESSES = Path(__file__).parent / "sglang_witness"
LIMIT_S = 120.0

pytestmark = [pytest.mark.engines, pytest.mark.long]


def run(*arguments: str) -> subprocess.CompletedProcess[str]:
    """Run one process, which finds ``support.engine_on_cpu`` and the installed packages."""
    environment = {
        **os.environ,
        "PYTHONPATH": str(WITNESSES.parents[1]),
        "PYTHONDONTWRITEBYTECODE": "1",
    }
    return subprocess.run(
        [sys.executable, *arguments],
        env=environment,
        capture_output=True,
        text=True,
        timeout=LIMIT_S,
        check=False,
    )


def seen(script: str) -> dict[str, Any]:
    """Run a script, and return its observations."""
    done = run(str(WITNESSES / script))
    assert done.returncode == 0, done.stderr[-4000:]
    line = json.loads(done.stdout.splitlines()[-1])
    assert line["candidate"] == script[:2].upper()
    return line["seen"]


def test_c1_a_repeated_put_makes_an_engine_ready_with_a_rank_missing() -> None:
    answer = seen("c1_counted_puts.py")
    reason = answer.pop("reason")
    assert answer == {
        "puts_of_rank_0": 2,
        "engine": 200,
        "rank_0": 200,
        "rank_1": 404,
        "request": "Failed",
    }
    assert "Could not fetch bootstrap info" in reason
    assert "target_tp_rank: 1" in reason


def test_c2_a_worker_overwrites_failed_and_revives_a_cleared_room() -> None:
    assert seen("c2_unlocked_status.py") == {
        "written": ["worker reads WaitingForInput", "other Failed", "worker Success"],
        "prefill": "Success",
        "prefill_sender": "Success",
        "decode_receiver": "Failed",
        "cleared_room_is_back_as": "Success",
        "next_request_of_that_room": "Success",
    }


def test_c3_room_zero_and_a_lost_metadata_write_wait_without_a_timer() -> None:
    """``never_sent`` shows that the timer works, ``common`` that the gate opens."""
    answer = seen("c3_room_zero.py")
    assert answer["timeout_s"] > 0
    assert answer["waited_s"] > 2 * answer["timeout_s"]
    assert answer["handed_on"] == ["common"]
    assert answer["failed"] == ["never_sent"]
    assert answer["kept"] == {"room_zero": "Success", "metadata_lost": "Success"}
    assert answer["kept_after_clients_abort"] == ["metadata_lost"]


def test_c4_cleanup_of_a_node_drops_the_endpoints_of_every_address_with_its_prefix() -> None:
    answer = seen("c4_prefix_cleanup.py")
    key = f"{answer['healthy']}_0_0_0"
    assert answer["healthy"].startswith(answer["lost"])
    assert answer["healthy"] != answer["lost"]
    assert answer["quiet"] == {
        "unrelated_address": {"dropped": [], "kept": [key]},
        "prefix_address": {"dropped": [key], "kept": []},
        "request_of_lost_node": "Failed",
        "healthy_after_cleanup": "WaitingForInput",
        "healthy_at_the_end": "Success",
    }
    assert answer["sending"] == {
        "sending_healthy": "Failed",
        "reason": "send_metadata to prefill ENDPOINT failed",
    }
    assert answer["registering"] == {
        "prefill_worker_died": True,
        "prefill": "WaitingForInput",
        "decode": "WaitingForInput",
    }


def test_c7_a_decision_fails_the_wrong_request_and_an_empty_stage_leaves_a_list_unread() -> None:
    assert seen("c7_positional_decisions.py") == {
        "admitted": [["a", "b"], ["a"]],
        "admitted_then": [[], []],
        "failed": [["c"], ["b"]],
        "left": [[], ["c"]],
        "lists_unread_by_an_empty_stage": 1,
    }
