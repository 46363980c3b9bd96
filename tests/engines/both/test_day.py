"""The episodes that need no long wait, on the engine that is installed. Needs ``make test-day``."""

from importlib.util import find_spec

from tools.day.comparison import RIGHT, regressions
from tools.day.play import fleet_class, play

ENGINE = "vllm" if find_spec("vllm") else "sglang"
SHORT = ["upgrade", "burst", "pause, keep", "RL cycle", "LoRA", "rejections"]
SLOWER_S = 20
"""Only a wait for a timeout is to fail this test. ``make day`` compares the times more closely."""

fleet_class(ENGINE)


def test_kvpoll_is_no_worse_than_the_built_in_connector(tmp_path):
    played = {ours.name: (ours, theirs) for ours, theirs in play(ENGINE, tmp_path, SHORT)}
    assert {name: [*regressions(*both, SLOWER_S)] for name, both in played.items()} == {
        name: [] for name in SHORT
    }
    rejections, _ = played["rejections"]
    assert rejections.outcomes["too long, rejected by one side"].startswith("HTTP "), (
        "its client gets no answer"
    )
    assert played["pause, keep"][0].outcomes["queued"] == RIGHT
