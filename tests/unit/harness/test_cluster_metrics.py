"""The metrics of ``kvpoll up --metrics``."""

from types import SimpleNamespace

from kvpoll.harness import cluster_metrics


def test_a_prefill_that_is_down_adds_nothing_to_the_speed(monkeypatch):
    clock = SimpleNamespace(now_s=0.0)
    monkeypatch.setattr(cluster_metrics, "time", SimpleNamespace(monotonic=lambda: clock.now_s))
    stats = {"polls": {}, "queues": {}, "size": 8, "free": 8, "quarantined": 0, "bytes": 0}
    prefill = SimpleNamespace(pid=1, has_begun=True, stats=stats)
    router = SimpleNamespace(active=[], succeeded=0, causes={})
    launcher = SimpleNamespace(members={"P0": prefill}, router=router)
    metrics = cluster_metrics.ClusterMetrics()

    def speed_a_second_later():
        clock.now_s += 1.0
        metrics.update(launcher)
        families = {family.name: family for family in metrics.collect()}
        return families["kvpoll_kv_bytes_per_s"].samples[0].value

    assert speed_a_second_later() == 0

    stats["bytes"] = 4096
    assert speed_a_second_later() == 4096

    prefill.pid = None
    assert speed_a_second_later() == 0
