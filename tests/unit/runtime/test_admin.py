"""What an operator can see and do through the HTTP interface of a rank, and what the engine's own
metrics get.
"""

from __future__ import annotations

from contextlib import closing
from functools import partial
from pathlib import Path

import requests
from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram
from support import processes
from support.endpoint_stage import LIMIT_S, Stage, fill
from support.waiting import until

from kvpoll.runtime import KVPoll
from kvpoll.runtime.operations.admin import Admin
from kvpoll.runtime.operations.metrics_export import Exporter, snapshot

TOKEN = {"Authorization": "Bearer sesame"}


def test_an_operator_sees_the_quarantine_and_ends_it_with_the_token() -> None:
    with Stage(moving=False) as stage, closing(Admin([stage.decode], "sesame", 0)) as admin:
        url = f"http://127.0.0.1:{admin.port}"
        source, target = stage.ready()
        fill(stage.prefill, (0, 1), 1)
        source.send((0, 1), last=True)
        until(lambda: stage.fabric.under_way, "the write")
        stage.one_range()
        target.abort()
        assert target.wait(timeout_s=LIMIT_S) == KVPoll.Failed

        def health() -> dict:
            return requests.get(f"{url}/health", headers=TOKEN, timeout=LIMIT_S).json()["ranks"][
                "D"
            ]

        until(lambda: health()["quarantined_pages"] == 2, "the quarantine")
        (peer,) = health()["waiting_for"]
        assert peer == {"engine": stage.address, "epoch": stage.prefill.epoch, "pages": 2}
        declare = partial(requests.post, f"{url}/declare_dead", timeout=LIMIT_S)
        refused = [
            requests.get(f"{url}/health", timeout=LIMIT_S),
            declare(json=peer),
            declare(json=peer, headers={"Authorization": "Bearer sésame"}),
            declare(json={"engine": 1}, headers=TOKEN),
            declare(data=b"\xff", headers=TOKEN),
            declare(json=peer | {"epoch": 1}, headers=TOKEN),
        ]
        assert [each.status_code for each in refused] == [
            401,
            401,
            401,
            400,
            400,
            404,
        ] and not target.has_returned_pages
        assert (
            'kvpoll_pages_quarantined{node="D"} 2.0'
            in requests.get(f"{url}/metrics", timeout=LIMIT_S).text
        )

        assert declare(json=peer, headers=TOKEN).status_code == 202
        assert target.wait_pages_returned(LIMIT_S) and health()["quarantined_pages"] == 0


def test_without_a_token_only_metrics_are_served_each_name_once() -> None:
    with Stage() as stage, closing(Admin([stage.prefill, stage.decode], None, 0)) as admin:
        url = f"http://127.0.0.1:{admin.port}"
        text = requests.get(f"{url}/metrics", timeout=LIMIT_S).text
        assert (text.count("# TYPE kvpoll_healthy"), text.count("kvpoll_healthy{")) == (1, 2)
        answer = requests.post(
            f"{url}/declare_dead", headers={"Authorization": "Bearer None"}, timeout=LIMIT_S
        )
        assert answer.status_code == 403 and "token_file" in answer.text


def test_exported_metrics_count_each_transfer_once() -> None:
    registry = CollectorRegistry()
    exporter = Exporter(
        {each: partial(each, registry=registry) for each in (Counter, Gauge, Histogram)}
    )
    with Stage() as stage:
        for _ in range(2):
            stage.served()
            exporter.apply(snapshot(stage.decode.metrics, "D"))
            exporter.apply(snapshot(stage.decode.metrics, "D"))
    read, node = registry.get_sample_value, {"node": "D"}
    assert (
        read("kvpoll_transfers_total", node | {"cause": "ok"})
        == read("kvpoll_transfer_latency_ms_count", node)
        == 2
    )
    assert read("kvpoll_healthy", node) == 1 and not any(
        "sglang" in each.name for each in registry.collect()
    )


def test_two_api_processes_that_take_snapshots_in_turn_count_each_transfer_once() -> None:
    registries = CollectorRegistry(), CollectorRegistry()
    with Stage() as stage:
        for registry in registries:
            stage.served()
            classes = {
                each: partial(each, registry=registry) for each in (Counter, Gauge, Histogram)
            }
            Exporter(classes).apply(snapshot(stage.decode.metrics, "D"))
    labels = {"node": "D", "cause": "ok"}
    assert [each.get_sample_value("kvpoll_transfers_total", labels) for each in registries] == [
        1,
        1,
    ]


def test_an_endpoint_writes_nothing_to_the_metrics_files_of_its_engine(tmp_path: Path) -> None:
    """SGLang runs prometheus_client in multiprocess mode, and counted every transfer twice."""
    code = "from support.endpoint_stage import Stage\nwith Stage() as stage: stage.served()"
    processes.run(
        processes.python("-c", code),
        variables={"PROMETHEUS_MULTIPROC_DIR": tmp_path, **processes.WITH_SUPPORT},
    )
    assert not any(b"sglang:" in each.read_bytes() for each in tmp_path.iterdir())
