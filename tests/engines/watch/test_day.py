"""An operator's day on the built-in connector, behind the engine's router, gives no false alarm."""

from importlib.util import find_spec

from engines.watch.watching import kinds, validated
from tools.day import episodes
from tools.day.models import Models
from tools.day.play import fleet_class, play_episode

ENGINE = "vllm" if find_spec("vllm") else "sglang"
FLEET = fleet_class(ENGINE)
ONLY_FOR_KVPOLL = "upgrade"


def expires_leases(episode_name):
    """NixlConnector reads expired leases after a pause, and the day's report shows wrong tokens."""
    return ENGINE == "vllm" and episode_name.startswith(("pause, ", "long pause", "RL cycle"))


def test_only_the_reads_of_expired_leases_are_named_in_a_day(tmp_path, monkeypatch):
    monkeypatch.setenv("KVPOLL_WATCH", str(tmp_path / "watch"))
    models = Models(tmp_path, **FLEET.MODEL)
    named = []
    with FLEET(FLEET.BUILT_IN, models, tmp_path / "logs") as fleet:
        fleet.open("")
        for name, episode in episodes.of(FLEET).items():
            if name == ONLY_FOR_KVPOLL:
                continue
            play_episode(name, episode, [fleet])
            report = validated(tmp_path / "watch")
            newly_named = len(report["wrong_kv"]) - len(named)
            named = report["wrong_kv"]
            print(f"{name}: {newly_named} named", flush=True)
            assert expires_leases(name) or not newly_named
    assert report["paired"] > 100
    assert set(kinds(report)) <= ({"stale_read"} if ENGINE == "vllm" else set())
