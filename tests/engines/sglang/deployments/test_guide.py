"""docs/serve.md as written. Part of ``make test-deployments``."""

from __future__ import annotations

from pathlib import Path

from engines.sglang.support.legs import metric
from engines.support.guides import (
    MODEL,
    QUESTIONS,
    answers,
    chat,
    commands,
    download,
    equal_transfers,
)
from engines.support.routers import MODULES, Router
from support.waiting import until

from kvpoll.harness.servers.server import Command, ServerGroup, running
from kvpoll.harness.servers.sglang import CPU, MODES, serve
from kvpoll.harness.workers.ports import free_port


def test_the_guide_serves_streamed_chat_through_the_router(tmp_path: Path) -> None:
    download()
    alone = ["--model-path", MODEL, "--port", str(free_port()), *CPU]
    with running(Command("single", tmp_path, serve, alone, "")) as single:
        wanted = answers(single)
    pairs = [{port: free_port() for port in (30000, 30001, 30002, 8998)} for _ in range(2)]
    servers = []
    for ports in pairs:
        for side, given in zip(
            ("prefill", "decode"), commands("serve.md", "sglang serve", ports), strict=True
        ):
            more = [
                *CPU,
                *MODES[side][2:],
                "--enable-metrics",
                "--disaggregation-bootstrap-port",
                str(ports[8998]),
            ]
            servers.append(
                Command(
                    f"{side}{ports[8998]}",
                    tmp_path,
                    serve,
                    given + more,
                    "engines.sglang.injected.multiprocess_metrics",
                )
            )
    first, second = (
        commands("serve.md", f"python -m {MODULES['sglang']}", ports)[0] for ports in pairs
    )
    arguments = first + second[second.index("--prefill") : second.index("--port")]
    with running(ServerGroup(*servers)), running(Router("sglang", tmp_path, arguments)) as router:
        until(lambda: chat(router, "Hello").ok, limit_s=60)
        for _ in range(12):  # enough to open the router's circuit breaker, if they counted
            refused = chat(router, "Hello", max_tokens=10**6)
            assert refused.status_code == 400, refused.text
        assert answers(router) == wanted and all(wanted)

        served, ok = len(QUESTIONS) + 1, 'kvpoll_transfers_total{cause="ok"'
        until(lambda: sum(metric(each.url, ok) for each in servers) == 2 * served)
        assert equal_transfers(tmp_path) == served
        assert all(metric(each.url, ok) for each in servers), "every server had a part"
        assert (
            sum(metric(each.url, "sglang:kv_transfer_latency_ms_count") for each in servers)
            == served
        ), "and not twice"
        assert [metric(each.url, "kvpoll_healthy") for each in servers] == [1] * 4
