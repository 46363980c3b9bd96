"""The features of docs/engines.md that ``combinations`` lacks, on real vLLM servers:
``make test-deployments``.
"""

from __future__ import annotations

import asyncio
import json
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import psutil
import pytest
import requests
from engines.support.asking import answered
from engines.support.deployments import COUNT, MODELS, PROMPTS, Models, served
from engines.support.images import chat, make_seeing
from engines.support.page_probe import recorded
from engines.support.repackaging import repackaged
from engines.vllm.support.models import write_adapter

from kvpoll.harness.servers.model import make
from kvpoll.harness.servers.server import Refused, prompt, running
from kvpoll.harness.servers.vllm import VLLM, VLLMPair
from kvpoll.harness.workers.ports import free_port

TP2, DP2 = (["--" + name + "-parallel-size", "2"] for name in ("tensor", "data"))
NODES = [*TP2, "--nnodes", "2"]
FLAGS = {"granite": ["--no-enable-prefix-caching"]}

TABLE = {
    "prefill-on-two-nodes+decode-dp": ("llama", NODES, DP2),
    "prefill-dp+decode-on-two-nodes": ("llama", DP2, NODES),
    "mla-tp2-to-tp1": ("mla", TP2, []),
    "mla-tp1-to-tp2": ("mla", [], TP2),
    "more-ranks-than-heads-on-prefill": ("one-kv-head", TP2, []),
    "more-ranks-than-heads-on-decode": ("one-kv-head", [], TP2),
    "mamba-tp2": ("granite", TP2, TP2),
    "sliding-window": ("window", [], []),
    "some-sliding-windows": ("some-windows", [], []),
}


@pytest.fixture(scope="module")
def models(tmp_path_factory: pytest.TempPathFactory) -> Models:
    folder = tmp_path_factory.mktemp("models")
    return Models(
        folder,
        lambda model, name: VLLM(name, model, folder, {}, FLAGS.get(name, [])),
        lambda answer: answer["choices"][0]["token_ids"],
    )


def deployed(
    models: Models, name: str, folder: Path, prefill: list[str], decode: list[str], **more: Any
) -> Any:
    """With the policy "fail", decode cannot hide a failed transfer by computing the prompt."""
    arguments = {"prefill": prefill + FLAGS.get(name, []), "decode": decode + FLAGS.get(name, [])}
    connector = "engines.vllm.injected.probed_connector:KvpollConnector"
    return running(
        VLLMPair(
            models.path(name),
            folder,
            connector,
            **{"policy": "fail", "arguments": arguments, **more},
        )
    )


@pytest.mark.parametrize("row", TABLE)
def test_a_deployment_gives_the_tokens_of_one_server(
    models: Models, tmp_path: Path, row: str
) -> None:
    name, prefill, decode = TABLE[row]
    wanted = models.answers(name)
    with deployed(models, name, tmp_path, prefill, decode) as pair:
        assert served(pair) == wanted


def test_mamba_state_arrives_and_a_failed_load_is_computed_again(
    models: Models, tmp_path: Path
) -> None:
    wanted = models.answers("granite")
    with deployed(models, "granite", tmp_path, [], [], policy="recompute") as pair:
        assert served(pair) == wanted
        of_another = asyncio.run(pair.first(prompt(len(PROMPTS[1]), "another")))
        assert (
            pair.tokens(asyncio.run(pair.decode.complete(PROMPTS[1], COUNT, of_another)))
            == wanted[1]
        )
        assert pair.decode.log.read_text().count("its KV did not arrive") == 1


def test_a_busy_prefill_sends_before_its_next_forward_pass(models: Models, tmp_path: Path) -> None:
    """Every pass is held up for far longer than a transfer takes."""
    wanted, step_s = models.answers("llama"), 8
    with deployed(models, "llama", tmp_path, [], []) as pair, ThreadPoolExecutor(1) as pool:
        assert answered(pair, PROMPTS[0], COUNT) == wanted[0]
        pair.prefill.slow_down(step_s)
        pool.submit(asyncio.run, pair.prefill.complete(PROMPTS[0], 8))
        told, begun_s = asyncio.run(pair.first(PROMPTS[1])), time.monotonic()
        assert pair.tokens(asyncio.run(pair.decode.complete(PROMPTS[1], COUNT, told))) == wanted[1]
        assert time.monotonic() - begun_s < step_s - 1
        pair.prefill.slow_down(0)


def test_a_draft_model_and_kv_both_in_both_directions(models: Models, tmp_path: Path) -> None:
    speculation = {
        "method": "draft_model",
        "model": str(models.path("draft")),
        "num_speculative_tokens": 2,
    }
    flags, wanted = ["--speculative-config", json.dumps(speculation)], models.answers("llama")
    with deployed(models, "llama", tmp_path, flags, flags, role="kv_both") as pair:
        assert served(pair) == wanted
        pair.prefill, pair.decode = pair.decode, pair.prefill
        assert served(pair, cache_salt="the other way round") == wanted


def test_another_draft_model_is_refused(models: Models, tmp_path: Path) -> None:
    make(tmp_path / "other", **MODELS["draft"] | {"seed": 6})
    sides = [
        [
            "--speculative-config",
            json.dumps({"method": "draft_model", "model": str(each), "num_speculative_tokens": 2}),
        ]
        for each in (models.path("draft"), tmp_path / "other")
    ]
    with deployed(models, "llama", tmp_path, *sides) as pair:
        assert isinstance(answered(pair, PROMPTS[1], COUNT), str)
        assert "cache group 'draft': weights of the model differs" in pair.decode.log.read_text()


def test_a_draft_model_on_decode_only(models: Models, tmp_path: Path) -> None:
    speculation = {
        "method": "draft_model",
        "model": str(models.path("draft")),
        "num_speculative_tokens": 2,
    }
    with deployed(
        models, "llama", tmp_path, [], ["--speculative-config", json.dumps(speculation)]
    ) as pair:
        assert served(pair) == models.answers("llama")


def test_ipv6_and_the_operators_port(models: Models, tmp_path: Path) -> None:
    """With ``kv_both`` the bootstrap address follows ``host``."""
    (tmp_path / "token").write_text("sesame\n")
    options = {"host": "http://[::1]", "token_file": str(tmp_path / "token")}
    wanted, port = models.answers("llama"), free_port()
    with deployed(models, "llama", tmp_path, [], [], role="kv_both", options=options) as pair:
        pair.decode.close()
        pair.options = options | {"metrics_port": port}
        pair.decode = pair.start("decode")
        pair.decode.wait_ready()
        assert served(pair) == wanted
        health = requests.get(
            f"http://127.0.0.1:{port}/health",
            headers={"Authorization": "Bearer sesame"},
            timeout=30,
        )
        assert [rank["state"] for rank in health.json()["ranks"].values()] == [
            "registered",
            "serving",
        ]
        assert asyncio.run(pair.first(PROMPTS[0]))["bootstrap"].startswith("[::1]:")


def test_dp_ranks_with_both_roles_have_fixed_ports_and_one_readiness_url(
    models: Models, tmp_path: Path
) -> None:
    first, ready = 19_000, free_port()
    transfer = {
        "kv_connector": "KvpollConnector",
        "kv_connector_module_path": "kvpoll.engines.vllm",
    }
    transfer |= {
        "kv_role": "kv_both",
        "kv_connector_extra_config": {"port": first, "ready_port": ready},
    }
    with closing(VLLM("both", models.path("llama"), tmp_path, transfer, DP2)) as server:
        server.wait_ready()
        assert requests.get(f"http://127.0.0.1:{ready}/ready", timeout=30).json() == {
            "ok": True,
            "problems": {},
        }
        processes = psutil.Process(server.pid).children(recursive=True)
        ports = {
            each: {at.laddr.port for at in each.net_connections() if at.status == "LISTEN"}
            for each in processes
        }
        [second] = [each for each in processes if {first + 2, first + 3} <= ports[each]]
        assert any({first, first + 1, ready} <= each for each in ports.values())
        second.suspend()
        until_s = time.monotonic() + 60
        while server.is_ready():
            assert time.monotonic() < until_s
            time.sleep(0.5)
        assert list(
            requests.get(f"http://127.0.0.1:{ready}/ready", timeout=30).json()["problems"]
        ) == ["rank 1"]


def test_a_lora_adapter_must_have_the_same_weights_on_both_sides(
    models: Models, tmp_path: Path
) -> None:
    one, copy, other = (
        write_adapter(tmp_path / name, seed)
        for name, seed in (("one", 1), ("copy", 1), ("other", 2))
    )
    copy = str(repackaged(Path(copy), tmp_path / "bin", "bin"))
    flags = ["--dtype", "bfloat16", "--enable-lora", "--max-cpu-loras", "2", "--lora-modules"]
    sides = [*flags, f"same={one}", f"differs={one}"], [*flags, f"same={copy}", f"differs={other}"]
    with deployed(models, "llama", tmp_path, *sides) as pair:

        def serve(on_prefill: str, on_decode: str) -> Any:
            more = {"cache_salt": str(time.monotonic_ns())}
            first = asyncio.run(
                pair.prefill.complete(
                    PROMPTS[1], 1, {"do_remote_decode": True}, model=on_prefill, **more
                )
            )
            return asyncio.run(
                pair.decode.complete(
                    PROMPTS[1], COUNT, first["kv_transfer_params"], model=on_decode, **more
                )
            )

        assert len(pair.tokens(serve("same", "same"))) == COUNT
        for names in (("differs", "differs"), ("tiny", "same")):
            with pytest.raises(Refused):
                serve(*names)
        for cause in (
            "prefill has computed another prompt",
            "layout_mismatch: the LoRA adapter differs",
        ):
            assert pair.decode.log.read_text().count(f"its KV did not arrive: {cause}") == 1
        shutil.rmtree(one)
        shutil.copytree(other, one)
        assert len(pair.tokens(serve("same", "same"))) == COUNT, (
            "prefill's files have changed, but not its adapter"
        )


def test_a_lora_adapter_is_compared_as_it_was_last_loaded(
    models: Models, tmp_path: Path, monkeypatch: Any
) -> None:
    """Both servers read one folder, whose contents change."""
    start, allowed = VLLM.start, {"VLLM_ALLOW_RUNTIME_LORA_UPDATING": "1"}
    monkeypatch.setattr(
        VLLM, "start", lambda self, main, flags, more: start(self, main, flags, more | allowed)
    )
    folder, newer = write_adapter(tmp_path / "adapter", 1), write_adapter(tmp_path / "newer", 2)
    flags = ["--dtype", "bfloat16", "--enable-lora", "--lora-modules", f"tuned={folder}"]
    with deployed(models, "llama", tmp_path, flags, flags) as pair:

        def serve(salt: str) -> Any:
            more = {"model": "tuned", "cache_salt": salt}
            first = asyncio.run(
                pair.prefill.complete(PROMPTS[1], 1, {"do_remote_decode": True}, **more)
            )
            return pair.tokens(
                asyncio.run(
                    pair.decode.complete(PROMPTS[1], COUNT, first["kv_transfer_params"], **more)
                )
            )

        def load_again(server: VLLM) -> None:
            body = {"lora_name": "tuned", "lora_path": folder, "load_inplace": True}
            requests.post(
                f"{server.url}/v1/load_lora_adapter", json=body, timeout=120
            ).raise_for_status()

        old = serve("old")
        shutil.copytree(newer, folder, dirs_exist_ok=True)
        assert serve("only the files") == old
        load_again(pair.prefill)
        with pytest.raises(Refused):
            serve("only prefill")
        assert "the LoRA adapter differs" in pair.decode.log.read_text()
        load_again(pair.decode)
        assert serve("both") != old


def test_an_image_is_handed_over_and_the_kv_of_another_image_is_not_used(tmp_path: Path) -> None:
    make_seeing(tmp_path / "model")
    with running(
        VLLMPair(
            tmp_path / "model",
            tmp_path,
            "engines.vllm.injected.probed_connector:KvpollConnector",
            policy="fail",
        )
    ) as pair:

        def serve(on_prefill: str, on_decode: str, room: int) -> Any:
            first = chat(
                pair.prefill,
                on_prefill,
                1,
                kv_transfer_params={"do_remote_decode": True, "room": room},
            )
            return pair.tokens(
                chat(pair.decode, on_decode, COUNT, kv_transfer_params=first["kv_transfer_params"])
            )

        red, blue = (
            pair.tokens(chat(pair.prefill, each, COUNT, cache_salt="alone"))
            for each in ("red", "blue")
        )
        assert serve("red", "red", 1) == red != blue
        sent, received = recorded(tmp_path, 1)
        assert received and sent == received
        with pytest.raises(Refused):
            serve("red", "blue", 2)
        assert (
            "its KV did not arrive: prefill has computed another prompt"
            in pair.decode.log.read_text()
        )
        assert serve("blue", "blue", 3) == blue
