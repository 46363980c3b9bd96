"""A plain model on whichever SGLang is importable. ``make check-newest`` runs this on the newest
wheel.
"""

from __future__ import annotations

from pathlib import Path

from engines.sglang.support.legs import traced
from engines.support.asking import alone, answered, is_free
from engines.support.deployments import COUNT, PROMPTS
from support.waiting import until

from kvpoll.harness.servers.server import running
from kvpoll.harness.servers.sglang import SGLangPair


def test_a_plain_model_serves_and_no_feature_is_off(model: Path, tmp_path: Path) -> None:
    with running(SGLangPair(model, tmp_path)) as pair:
        for each in PROMPTS:
            assert answered(pair, each, COUNT) == alone(pair, each, COUNT)
        until(lambda: len(traced(pair.folder, "decode", "Committed")) >= len(PROMPTS))
        assert is_free(pair.prefill) and is_free(pair.decode)
        logs = pair.prefill.log.read_text() + pair.decode.log.read_text()
    assert [line for line in logs.splitlines() if "kvpoll runs without support" in line] == []
    assert [line for line in logs.splitlines() if "so this may not work" in line] == []
