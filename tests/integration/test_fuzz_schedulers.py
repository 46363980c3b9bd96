"""``kvpoll fuzz --schedulers`` on the installed SGLang. The races of older releases are in tests/upstream."""

import json
import subprocess
import sys

import msgspec
import pytest

from kvpoll.cli import main
from kvpoll.testing.fuzzing.case import Abort, Case, Engine, Request, Topology, Wait


@pytest.mark.engines
def test_both_pipeline_stages_drop_an_aborted_request_and_serve_the_next(tmp_path):
    case = Case(Topology(Engine(pp=2)), (Request(late="decode", late_s=3), Wait(4), Abort("prefill")))
    path = tmp_path / "case.jsonl"
    path.write_text(json.dumps({"kvpoll_fuzz": 1, "case": msgspec.to_builtins(case)}))
    words = ["fuzz", "kvpoll", "--schedulers", "--replay", path, "--out", tmp_path / "out"]
    done = subprocess.run([sys.executable, "-P", "-m", "kvpoll", *words], capture_output=True, text=True, timeout=900)
    assert done.returncode == 0, done.stdout + done.stderr
    _, *events = map(json.loads, next((tmp_path / "out").iterdir()).read_text().splitlines())

    def having(kind, *keys):
        return [tuple(each[key] for key in keys) for each in events if each["event"] == kind]

    for stage in ("P0/pp0", "P0/pp1"):
        moves = [each[2] for each in having("Queued", "node", "rid", "entered") if each[:2] == (stage, "r0")]
        assert moves == ["prefill_bootstrap", ""], stage
    assert having("Resulted", "rid", "ok") == [("r0", False), ("r1", True)]
    assert having("Surveyed", "node", "tables") == [("P0/pp0", []), ("P0/pp1", []), ("D0", [])]


def test_the_schedulers_refuse_a_backend_that_sglang_cannot_name(capsys):
    assert main(["fuzz", "mine.py:Backend", "--schedulers"]) == 2
    assert "the schedulers run over mooncake, nixl, kvpoll" in capsys.readouterr().err
