"""Each step of a rolling upgrade from the last release, on real vLLM servers with LoRA."""

import asyncio
import time
from contextlib import ExitStack
from itertools import permutations

import pytest
from engines.vllm.support.models import write_adapter
from support.release_source import LAST_COMMIT, unpacked
from support.waiting import until

from kvpoll.harness.servers.server import Launch, Refused, prompt, running
from kvpoll.harness.servers.vllm import VLLM

COUNT = 8
TRANSFER = {
    "kv_connector": "KvpollConnector",
    "kv_connector_module_path": "kvpoll.engines.vllm",
    "kv_role": "kv_both",
    "kv_load_failure_policy": "fail",
}


def complete(server, asked, count, params, adapter):
    more = {"model": adapter, "cache_salt": str(time.monotonic_ns())}
    return asyncio.run(server.complete(asked, count, params, **more))


def tokens(prefill, decode, asked, adapter):
    params = complete(prefill, asked, 1, {"do_remote_decode": True}, adapter)["kv_transfer_params"]
    return complete(decode, asked, COUNT, params, adapter)["choices"][0]["token_ids"]


def test_both_mixed_pairs_serve_an_equal_adapter_and_refuse_another(model, tmp_path):
    same = write_adapter(tmp_path / "same", 1)
    launches = {"old": Launch(source=str(unpacked(LAST_COMMIT, tmp_path) / "src")), "new": Launch()}
    with ExitStack() as stack:
        servers = []
        for seed, (name, launch) in enumerate(launches.items(), 2):
            own = write_adapter(tmp_path / f"only {name}", seed)
            flags = ["--dtype", "bfloat16", "--enable-lora", "--max-cpu-loras", "2"]
            flags += ["--lora-modules", f"same={same}", f"differs={own}"]
            server = VLLM(name, model, tmp_path, TRANSFER, flags, launch)
            servers.append(stack.enter_context(running(server)))

        asked = prompt(70)
        for prefill, decode in permutations(servers):
            answers = {each: tokens(prefill, decode, asked, each) for each in ("tiny", "same")}
            for adapter, got in answers.items():
                alone = complete(decode, asked, COUNT, None, adapter)
                assert got == alone["choices"][0]["token_ids"]
            assert answers["same"] != answers["tiny"]
            # The metrics lag by up to a second.
            until(lambda decode=decode: decode.transfers()["ok"] >= 2, "both transfers")
            with pytest.raises(Refused):
                tokens(prefill, decode, asked, "differs")
            assert "the LoRA adapter differs" in decode.log.read_text()
