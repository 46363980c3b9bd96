"""docs/serve.md as written. Part of ``make test-deployments``."""

from __future__ import annotations

from pathlib import Path

from engines.sglang.support.legs import metric
from engines.support import page_probe
from engines.support.guides import MODEL, QUESTIONS, answers, commands, download, equal_transfers
from engines.support.routers import Router
from support.waiting import until

from kvpoll.harness.servers.server import Command, ServerGroup, running
from kvpoll.harness.servers.vllm import serve
from kvpoll.harness.workers.ports import free_port

CPU = [
    "--host",
    "127.0.0.1",
    "--dtype",
    "float32",
    "--max-model-len",
    "512",
    "--max-num-seqs",
    "8",
    "--enforce-eager",
]


def serve_probed(arguments):
    page_probe.install()
    serve(arguments)


def test_the_guide_serves_streamed_chat_through_the_router(tmp_path: Path) -> None:
    download()
    with running(
        Command("single", tmp_path, serve, ["--model", MODEL, "--port", str(free_port()), *CPU])
    ) as single:
        wanted = answers(single)
    pairs = [{port: free_port() for port in (30000, 8100, 8200, 8998)} for _ in range(2)]
    given = [each for ports in pairs for each in commands("serve.md", "vllm serve", ports)]
    servers = [
        Command(f"server{at}", tmp_path, serve_probed, ["--model", *each, *CPU])
        for at, each in enumerate(given)
    ]
    first, second = (commands("serve.md", "vllm-router", ports)[0] for ports in pairs)
    arguments = first + second[second.index("--prefill") : second.index("--port")]
    with running(ServerGroup(*servers)), running(Router("vllm", tmp_path, arguments)) as router:
        assert answers(router) == wanted and all(wanted)

        ok = 'kvpoll_transfers_total{cause="ok"'
        until(lambda: sum(metric(each.url, ok) for each in servers) == 2 * len(QUESTIONS))
        assert equal_transfers(tmp_path) == len(QUESTIONS)
        assert all(metric(each.url, ok) for each in servers), "every server had a part"
        assert sum(
            metric(each.url, "kvpoll_transfer_latency_ms_count") for each in servers
        ) == 2 * len(QUESTIONS)
        assert not any(metric(each.url, "sglang:") for each in servers)
        assert not any("no weights found" in each.log.read_text() for each in servers)
