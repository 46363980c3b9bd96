"""Each kind of cache on whichever vLLM is importable. ``make test-release`` runs this on every
supported release.
"""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import time
from pathlib import Path

import pytest
import requests
from engines.support import claimed_amx, renamed_internals
from engines.support.asking import alone, answered, counting
from engines.support.deployments import BEGIN, COUNT, MODELS, PROMPTS, served
from engines.support.images import chat, make_placing
from packaging.version import Version
from support import processes
from support.markers import in_ci
from support.waiting import until

from kvpoll.engines.vllm import releases
from kvpoll.harness.servers.model import make
from kvpoll.harness.servers.server import START_S, Launch, Refused, running
from kvpoll.harness.servers.vllm import VLLM, VLLMPair
from kvpoll.harness.workers.ports import free_port
from kvpoll.spec.source import BadInput

KINDS = {
    "attention": "llama",
    "all-windows": "window",
    "some-windows": "some-windows",
    "mamba": "granite",
}


@pytest.mark.ci_newest
@pytest.mark.ci
@pytest.mark.parametrize("kind", in_ci(KINDS, "mamba"))
def test_a_kind_of_cache_is_transferred(kind: str, tmp_path: Path) -> None:
    """The prompt of 128 tokens fills its last block, whose hash prefill must drop when it leaves a
    token to decode.
    """
    make(tmp_path / "model", **MODELS[KINDS[kind]])
    flags = dict.fromkeys(("prefill", "decode"), ["--no-enable-prefix-caching"] * (kind == "mamba"))
    made = VLLMPair(
        tmp_path / "model",
        tmp_path,
        "engines.vllm.injected.probed_connector:KvpollConnector",
        policy="fail",
        arguments=flags,
    )
    with running(made) as pair:
        version = requests.get(f"{pair.decode.url}/version", timeout=30).json()["version"]
        assert version.startswith(os.environ.get("EXPECTED_RELEASE", ""))
        wanted = [alone(pair, each, COUNT) for each in PROMPTS]
        assert all(len(set(each)) > 2 for each in wanted), (
            "a model that repeats itself proves nothing"
        )
        with counting(pair.decode, {"ok": 2 * len(PROMPTS) + 1}):
            assert served(pair) == wanted
            assert answered(pair, BEGIN, COUNT) == alone(pair, BEGIN, COUNT)
        pair.decode.slow_down(0.001)
        answered(pair, BEGIN, COUNT)
        assert pair.decode.slowed_passes() >= COUNT - 1, "other tests rely on slow_down"
        is_tested = ".".join(version.split(".")[:2]) in releases.INTERNALS.tested
        assert ("has not been tested" not in pair.decode.log.read_text()) == is_tested
        assert not any(
            "so this may not work" in each.log.read_text() for each in (pair.prefill, pair.decode)
        )


def test_a_mamba_model_serves_on_a_cpu_that_reports_amx(tmp_path: Path) -> None:
    """There vLLM 0.31 would choose a convolution that has no float32."""
    make(tmp_path / "model", **MODELS["granite"])
    with running(VLLM("usual", tmp_path / "model", tmp_path, {}, claimed_amx.VLLM_FLAGS)) as usual:
        wanted = asyncio.run(usual.complete(BEGIN, claimed_amx.COUNT))["choices"][0]["token_ids"]
    assert len(set(wanted)) > 2, "a model that repeats itself proves nothing"
    assert claimed_amx.generate("vllm", tmp_path / "model", tmp_path, BEGIN) == wanted


def test_a_server_is_ready_unless_it_refuses_requests(model: Path, tmp_path: Path) -> None:
    """From 0.33 on, a pause that does not keep requests refuses new ones. Every release does so
    while it shuts down.
    """

    def await_probes(ready: int) -> None:
        urls = f"{server.url}/health", f"{server.url}/ready", f"http://127.0.0.1:{port}/ready"
        time.sleep(1)
        until(
            lambda: (
                [requests.get(each, timeout=30).status_code for each in urls] == [200, ready, ready]
            )
        )

    transfer = {
        "kv_connector": "KvpollConnector",
        "kv_connector_module_path": "kvpoll.engines.vllm",
    }
    transfer |= {
        "kv_role": "kv_both",
        "kv_connector_extra_config": {"ready_port": (port := free_port())},
    }
    refuses = Version(releases.version()).release >= (0, 33)
    pausable = Launch(variables={"VLLM_SERVER_DEV_MODE": "1"})
    with running(
        VLLM("both", model, tmp_path, transfer, ["--shutdown-timeout", "600"], pausable)
    ) as server:
        for route in ("pause?mode=wait", "resume", "pause?mode=keep", "pause?mode=abort", "resume"):
            requests.post(f"{server.url}/{route}", timeout=60).raise_for_status()
            await_probes(503 if refuses and route.endswith(("wait", "abort")) else 200)
        # its blocks delay the exit
        asyncio.run(server.complete(BEGIN, 1, {"do_remote_decode": True}))
        os.kill(server.pid, signal.SIGTERM)
        until(
            lambda: (
                "shutting down" in requests.get(f"http://127.0.0.1:{port}/ready", timeout=30).text
            )
        )
        assert not server.is_ready() and not server.has_ended()


def test_an_image_that_only_prefill_has_is_served_where_vllm_passes_on_its_positions(
    tmp_path: Path,
) -> None:
    """With M-RoPE, the positions behind an image depend on its size."""
    make_placing(tmp_path / "model")
    with running(
        VLLMPair(
            tmp_path / "model",
            tmp_path,
            "engines.vllm.injected.placing_connector:KvpollConnector",
            policy="fail",
        )
    ) as pair:
        wanted = pair.tokens(chat(pair.prefill, "red", COUNT, cache_salt="alone", ignore_eos=True))
        first = chat(pair.prefill, "red", 1, kv_transfer_params={"do_remote_decode": True})
        asked, told = first["prompt_token_ids"], first["kv_transfer_params"]
        if Version(releases.version()).release >= (0, 36):
            assert told["mrope_position_delta"]
            assert pair.tokens(asyncio.run(pair.decode.complete(asked, COUNT, told))) == wanted
        told = chat(pair.prefill, "red", 1, kv_transfer_params={"do_remote_decode": True})[
            "kv_transfer_params"
        ]
        told.pop("mrope_position_delta", None)
        with pytest.raises(Refused):
            asyncio.run(pair.decode.complete(asked, COUNT, told))
        assert "takes its positions (M-RoPE)" in pair.decode.log.read_text()


@pytest.mark.ci_newest
@pytest.mark.ci
def test_a_release_without_the_hook_that_sends_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    from kvpoll.engines.vllm import connector, internals

    monkeypatch.delattr(connector.KVConnectorBase_V1, "wait_for_save")
    with pytest.raises(BadInput, match="the hook wait_for_save is missing"):
        internals.check_hooks(connector.KvpollConnector)


@pytest.mark.ci_newest
@pytest.mark.ci
def test_no_feature_is_off() -> None:
    complaints = renamed_internals.complaints(releases.check, logging.getLogger("vllm.kvpoll"))
    assert "may not work" not in complaints
    assert {
        each.name: releases.INTERNALS.lacks(each)
        for each in releases.INTERNALS.features
        if not releases.has(each)
    } == {}


@pytest.mark.ci_newest
@pytest.mark.ci
def test_each_internal_is_named_when_it_is_renamed() -> None:
    from kvpoll.engines.vllm import connector, internals

    def check() -> None:
        releases.check()
        internals.check_hooks(connector.KvpollConnector)

    declared = renamed_internals.declared_names(releases.INTERNALS, releases.version())
    hooks = [name for name in vars(connector.KvpollConnector) if not name.startswith("_")]
    for base in connector.KvpollConnector.__bases__:
        declared |= {
            f"{base.__module__}:{base.__name__}.{name}" for name in hooks if hasattr(base, name)
        }
    assert renamed_internals.unnoticed(declared, check, logging.getLogger("vllm.kvpoll")) == []


@pytest.mark.ci_newest
@pytest.mark.ci
def test_each_function_is_named_when_its_signature_changes() -> None:
    table = releases.INTERNALS

    def report() -> str:
        found = renamed_internals.complaints(releases.check, logging.getLogger("vllm.kvpoll"))
        # A refusal comes before the warnings about features.
        return " ".join([found, *(each for part in table.features for each in table.lacks(part))])

    declared = renamed_internals.declared_names(table, releases.version())
    silent = renamed_internals.unnoticed_signatures(table, declared, report)
    assert (silent, report()) == ([], "")


def test_a_plain_model_serves_on_a_build_that_has_moved_the_internals_of_every_feature(
    model: Path, tmp_path: Path
) -> None:
    """With the policy "fail", decode cannot hide a failed transfer. ``served`` compares
    the bytes.
    """
    with running(
        VLLMPair(
            model,
            tmp_path,
            "engines.vllm.injected.nightly_connector:KvpollConnector",
            policy="fail",
        )
    ) as pair:
        assert served(pair) == [alone(pair, each, COUNT) for each in PROMPTS]
        assert "kvpoll_transfers" not in requests.get(f"{pair.decode.url}/metrics", timeout=30).text


def test_another_release_is_checked_before_the_connector_is_imported() -> None:
    code = """
import sys, vllm, vllm.v1.request, vllm.distributed.parallel_state as state
from kvpoll.engines.vllm import releases
# An untested release must have the names of the last tested one, so let that be this code.
object.__setattr__(releases.INTERNALS, "tested", ("0.1", vllm.__version__))
vllm.__version__ = "0.99.0"
releases.check()
del state.get_pp_group, vllm.v1.request.RequestStatus._member_map_["FINISHED_STOPPED"]
type.__delattr__(vllm.v1.request.RequestStatus, "FINISHED_STOPPED")
sys.modules["vllm.v1.core.sched.interface"] = None
from kvpoll.engines.vllm import KvpollConnector
"""
    variables = {"VLLM_LOGGING_LEVEL": "WARNING"}
    done = processes.run(
        processes.python("-c", code), status=1, variables=variables, limit_s=START_S
    )
    assert "kvpoll has not been tested with vLLM 0.99.0" in done.stdout + done.stderr
    error = done.stderr.splitlines()[-1]
    assert (
        error.startswith("kvpoll.spec.bad_input.BadInput: kvpoll cannot run in vLLM 0.99.0: ")
        and "; install vLLM 0." in error
    )
    for name in ("parallel_state.get_pp_group", "RequestStatus.FINISHED_STOPPED"):
        assert f"{name} is missing" in error
    assert "PauseState" not in error, "only one feature needs it"
