"""An operator's day on the built-in connector, behind the engine's router, gives no alarm."""

from importlib.util import find_spec

from engines.watch.watching import kinds, validated
from tools.day import episodes
from tools.day.models import Models
from tools.day.play import fleet_class, play_episode

FLEET = fleet_class("vllm" if find_spec("vllm") else "sglang")
ONLY_FOR_KVPOLL = "upgrade"


def test_the_watcher_is_silent_through_the_day(tmp_path, monkeypatch):
    monkeypatch.setenv("KVPOLL_WATCH", str(tmp_path / "watch"))
    models = Models(tmp_path, **FLEET.MODEL)
    with FLEET(FLEET.BUILT_IN, models, tmp_path / "logs") as fleet:
        fleet.open("")
        for name, episode in episodes.of(FLEET).items():
            if name != ONLY_FOR_KVPOLL:
                play_episode(name, episode, [fleet])
        report = validated(tmp_path / "watch")
    print(f"{report['moved']} requests moved KV")
    assert report["paired"] > 100
    assert kinds(report) == []
