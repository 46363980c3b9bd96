"""The watcher in Dynamo's vLLM workers, with NixlConnector. Needs ``make test-dynamo``."""

import shutil
from importlib.util import find_spec

import pytest

if find_spec("dynamo") is None or find_spec("vllm") is None:
    pytest.skip("needs Dynamo: make test-dynamo ENGINE=vllm", allow_module_level=True)

from engines.sglang.support.legs import metric
from engines.support.dynamo_cluster import Frontend, Worker
from engines.watch.watching import validated
from support.waiting import until

from kvpoll.engines.watch.recorder.vllm_metrics import CHECKED, MISSING
from kvpoll.harness.servers.server import ServerGroup, prompt, running
from kvpoll.harness.workers.ports import free_port

NIXL = {"kv_connector": "NixlConnector", "kv_role": "kv_both", "kv_buffer_device": "cpu"}


def test_dynamo_serves_decodes_gauges(model, tmp_path):
    chat_model = shutil.copytree(model, tmp_path / "model")
    (chat_model / "chat_template.jinja").write_text("{{ messages[0]['content'] }}")
    recordings = tmp_path / "watch"
    variables = {"KVPOLL_WATCH": str(recordings), "UCX_TLS": "self,tcp", "UCX_NET_DEVICES": "lo"}
    prefill, decode = (
        Worker(
            side,
            chat_model,
            tmp_path,
            NIXL,
            VLLM_NIXL_SIDE_CHANNEL_HOST="127.0.0.1",
            VLLM_NIXL_SIDE_CHANNEL_PORT=str(free_port()),
            **variables,
        )
        for side in ("prefill", "decode")
    )
    frontend = Frontend(chat_model, tmp_path)
    lengths = iter(range(40, 2000))

    def has_moved_kv():
        # The frontend learns of a worker a moment after that is ready.
        frontend.streamed(prompt(next(lengths)))
        return validated(recordings)["paired"]

    with running(ServerGroup(frontend, prefill, decode)):
        moved = until(has_moved_kv, limit_s=120)
        until(lambda: metric(decode.url, f"vllm:{CHECKED}") == moved)
        assert metric(decode.url, f"vllm:{MISSING}") == 0
        assert validated(recordings)["verdict"] == "holds"
