"""The start-up check on SGLang: an untested release gets a warning or a refusal by name, and other
backends still work.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import re
import sys
from collections import defaultdict
from contextlib import closing
from enum import Enum
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path
from pkgutil import resolve_name
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

if find_spec("sglang") is None:
    pytest.skip("needs SGLang: make test-adapter ENGINE=sglang", allow_module_level=True)

from engines.sglang.support.legs import ADMIN_KEY, administer
from engines.support import claimed_amx, renamed_internals
from engines.support.asking import answered

from kvpoll.engines import uses
from kvpoll.engines.sglang import hooks, plugin, releases
from kvpoll.engines.sglang.streams import Streams
from kvpoll.harness.servers.model import ROUNDING, shortfall
from kvpoll.harness.servers.server import prompt, running
from kvpoll.harness.servers.sglang import SGLang, SGLangPair
from kvpoll.harness.workers.ports import free_port
from kvpoll.spec.source import BadInput

pytestmark = pytest.mark.ci


def manager_class() -> Any:
    """Ask the plugin for its manager, as the scheduler of a new process does."""
    plugin._classes.cache_clear()
    return plugin.kv_class(print, SimpleNamespace(value="kvpoll"), SimpleNamespace(value="manager"))


def own_log(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [each.getMessage() for each in caplog.records if each.name.startswith("kvpoll")]


def kvpoll_prefill(model: Path, folder: Path, *more: str, mistake: str = "") -> closing[SGLang]:
    flags = [
        "--disaggregation-transfer-backend",
        "kvpoll",
        "--disaggregation-bootstrap-port",
        str(free_port()),
    ]
    return closing(SGLang("prefill", model, folder, [*flags, *more], {}, mistake))


def test_only_an_untested_release_gets_a_warning(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.WARNING)
    assert manager_class().__name__ == "Manager" and own_log(caplog) == []
    series, _, patch = version("sglang").rpartition(".")
    next_release = f"{series}.{int(patch) + 1}"
    # The next number may be that of a tested release, which has other internals.
    monkeypatch.setattr(
        releases, "TESTED", releases.TESTED[: releases.TESTED.index(version("sglang")) + 1]
    )
    monkeypatch.setattr("sglang.__version__", next_release)
    releases.check_plugin()
    assert own_log(caplog) == [], "a server with another backend"
    assert manager_class().__name__ == "Manager"
    (warning,) = own_log(caplog)
    assert (
        f"has not been tested with SGLang {next_release}" in warning
        and f"tested: {', '.join(releases.TESTED)}" in warning
    )


def test_each_internal_is_named_when_it_is_renamed() -> None:
    def check() -> None:
        releases.check_plugin()
        releases.check()

    declared = renamed_internals.declared_names(releases._internals()[0], version("sglang"))
    declared.update(releases._qualified(releases.PLUGIN_MEMBERS))
    assert renamed_internals.unnoticed(declared, check, releases.logger) == []


def test_each_function_is_named_when_its_signature_changes() -> None:
    def report() -> str:
        checks = (releases.check_plugin, releases.check)
        found = [renamed_internals.complaints(check, releases.logger) for check in checks]
        table, _ = releases._internals()
        # A refusal comes before the warnings about features.
        return " ".join([*found, *(each for part in table.features for each in table.lacks(part))])

    table, _ = releases._internals()
    declared = renamed_internals.declared_names(table, version("sglang"))
    declared.update(releases._qualified(releases.PLUGIN_MEMBERS))
    silent = renamed_internals.unnoticed_signatures(table, declared, report)
    assert (silent, report().strip()) == ([], "")


def test_missing_internals_are_refused_by_name_before_the_adapter_is_imported(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    from sglang.srt.disaggregation.base import conn
    from sglang.srt.managers.scheduler import Scheduler

    for name in ("backend", "transfers"):
        monkeypatch.delitem(sys.modules, f"kvpoll.engines.sglang.{name}", raising=False)
    monkeypatch.delattr(conn, "BaseKVManager")
    monkeypatch.delattr(Scheduler, "ingest_requests")
    source = uses.module_source
    swapped = mock.Mock(
        side_effect=lambda name: source(name).replace(
            "def release_kv_cache(", "def release_kv_cache(tree, "
        )
    )
    monkeypatch.setattr(uses, "module_source", swapped)
    with pytest.raises(BadInput) as told:
        manager_class()
    for part in (
        "conn.BaseKVManager is missing",
        "Scheduler.ingest_requests is missing",
        "release_kv_cache takes (tree, req, tree_cache",
        "install SGLang 0.5.21, 0.5.23, 1.0.1 or 1.0.2",
    ):
        assert part in str(told.value)


@pytest.mark.parametrize(
    ("old", "new", "says"),
    [
        ("_send_wait_event", "_fence", r"sets an unknown sender\._\w+_fence"),
        ("disagg_prefill_dp_rank", "prefill_rank", r"Req\.disagg_prefill_dp_rank is missing"),
    ],
    ids=["gpu event", "request attribute"],
)
def test_a_renamed_attribute_is_refused(
    monkeypatch: pytest.MonkeyPatch, old: str, new: str, says: str
) -> None:
    source = inspect.getsource
    monkeypatch.setattr(inspect, "getsource", lambda each: source(each).replace(old, new))
    with pytest.raises(BadInput, match=says):
        releases.check()


class BackendWithMethod(Enum):
    MOONCAKE = "mooncake"

    def is_rdma(self) -> bool:
        return True


@pytest.mark.parametrize("change", ["missing import", "other enum"])
def test_a_plugin_that_cannot_run_logs_why_and_hooks_nothing(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, change: str
) -> None:
    from sglang.srt.arg_groups import choices
    from sglang.srt.disaggregation import utils
    from sglang.srt.plugins.hook_registry import HookRegistry

    monkeypatch.setattr(HookRegistry, "_hooks", defaultdict(list))
    if change == "missing import":
        monkeypatch.delattr(choices, "add_disagg_transfer_backend_choices")
    else:
        monkeypatch.setattr(utils, "TransferBackend", BackendWithMethod)
    plugin.register()
    (error,) = own_log(caplog)
    assert (
        "backend_choices is missing" if change == "missing import" else "not a plain Enum"
    ) in error
    assert HookRegistry._hooks == {}


@pytest.mark.parametrize("is_watchable", [True, False])
def test_a_release_that_the_backend_cannot_run_in_is_watched_if_it_can_be(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, is_watchable: bool
) -> None:
    from sglang.srt.plugins.hook_registry import HookRegistry

    monkeypatch.setattr(HookRegistry, "_hooks", defaultdict(list))
    monkeypatch.setenv("KVPOLL_WATCH", "unused")
    monkeypatch.delattr(f"sglang.srt.{hooks.SETUP_STATE if is_watchable else hooks.PUBLISH}")
    plugin.register()
    registered = [hook for each in HookRegistry._hooks.values() for _, hook, _ in each]
    assert registered == [plugin.only_watch] * is_watchable
    assert ("kvpoll watch is off" in caplog.text) != is_watchable


def test_a_hook_that_cannot_be_applied_stops_no_server(monkeypatch: pytest.MonkeyPatch) -> None:
    from sglang.srt import plugins
    from sglang.srt.plugins.hook_registry import HookRegistry

    monkeypatch.setattr(HookRegistry, "_hooks", defaultdict(list))
    monkeypatch.setattr(HookRegistry, "_patched", set())
    monkeypatch.setattr(HookRegistry, "_applied_count", {}, raising=False)
    monkeypatch.setattr(HookRegistry, "_apply_target", apply := mock.Mock(side_effect=TypeError))
    monkeypatch.setattr(plugins, "_plugins_loaded", False)
    plugins.load_plugins()
    assert f"sglang.srt.{hooks.PUBLISH}" in [call.args[0] for call in apply.call_args_list]


@pytest.mark.parametrize("backend", ["nixl", "kvpoll"])
def test_only_a_server_that_uses_kvpoll_gets_more_than_the_registration(
    monkeypatch, backend: str
) -> None:
    from sglang.srt.plugins.hook_registry import HookRegistry

    settings, later = (
        SimpleNamespace(disaggregation_transfer_backend=backend, disaggregation_mode="prefill"),
        {},
    )
    monkeypatch.setattr("sglang.srt.runtime_context.get_disagg", lambda: settings)
    monkeypatch.setattr(HookRegistry, "_hooks", defaultdict(list))
    monkeypatch.setattr(hooks, "install_on_top", later.update)
    monkeypatch.setattr(plugin, "_activate", plugin._activate.__wrapped__)
    monkeypatch.setattr("kvpoll.runtime.transports.nixl.ipc_cache.choose", choose := mock.Mock())
    monkeypatch.setenv("KVPOLL_OPTIONS", '{"transport": "nixl"}')
    plugin.register()
    plugin.configure(lambda: None)
    chosen = mock.call({}, has_views=True, may_leak=True)
    assert choose.call_args_list == [chosen] * (backend == "kvpoll"), "before UCX can start"
    declared = {
        f"sglang.srt.{each}"
        for row in hooks.PATCHES.rows
        if row.when == "every server"
        for each in row.targets
    }
    assert set(HookRegistry._hooks) == declared and len(later) == (4 if backend == "kvpoll" else 0)
    with pytest.raises(LookupError, match="not in the adapter's table"):
        hooks.install({f"{hooks.UPDATER}.flush_cache_after_weight_update": print})


def test_a_release_gets_only_the_waits_for_the_gpu_that_it_lacks() -> None:
    streams, scheduler, release = Streams(), mock.MagicMock(), version("sglang")
    scheduler.disaggregation_mode.value = "decode"
    streams.begin_step(scheduler)
    events = (scheduler.device_module.Event.return_value,) * 2
    assert (streams.before_send(None), streams.before_publish()) == (
        events if release < "1" else (None, None)
    )
    recorded = [mock.call(blocking=True), mock.call().record(scheduler.forward_stream)]
    assert scheduler.device_module.Event.mock_calls == (recorded * 2 if release < "1" else recorded)
    found = streams.hooks("decode", True) | streams.hooks("prefill", True)
    assert set(found) == ({hooks.RESTORE_KV, hooks.SEND_PREFIX} if release == "0.5.21" else set())
    assert not streams.hooks("prefill", False)
    assert (hooks.RESET_STATE in streams.hooks("decode", False, has_request_state=True)) == (
        release < "1"
    )


@pytest.mark.parametrize("is_launch", [True, False], ids=["pipeline", "cached prefix"])
def test_sglangs_own_event_decides_but_is_never_awaited(is_launch):
    pending = mock.Mock(query=lambda: False)
    scheduler = mock.Mock(launch_event=pending if is_launch else None)
    streams = Streams()
    streams.begin_step(scheduler)
    event = streams.before_send(pending)
    make_event = scheduler.device_module.Event
    make_event.assert_called_once_with(blocking=True)
    assert event.query is pending.query
    assert event.synchronize is make_event.return_value.synchronize


@pytest.mark.skipif(version("sglang") >= "1", reason="it orders the reset itself")
@pytest.mark.parametrize("overlap", [True, False])
def test_deepseek_v4s_reset_follows_the_pass_in_flight_and_precedes_the_publish(
    overlap: bool,
) -> None:
    streams, scheduler = Streams(), mock.MagicMock(enable_overlap=overlap)
    scheduler.disaggregation_mode.value = "decode"
    assert callable(resolve_name(f"sglang.srt.{hooks.RESET_STATE}"))
    streams.begin_step(scheduler)
    streams.before_publish()  # for an earlier request of this step
    scheduler.reset_mock()
    streams.hooks("decode", False, has_request_state=True)[hooks.RESET_STATE](
        scheduler.device_module.reset, 3
    )
    streams.before_publish()
    ordered = [
        "stream",
        "stream().__enter__",
        "reset",
        "stream().__exit__",
        "Event",
        "Event().record",
    ]
    assert [name for name, *_ in scheduler.device_module.mock_calls] == (
        ordered if overlap else ["reset"]
    )
    assert (
        scheduler.device_module.stream.call_args_list
        == [mock.call(scheduler.forward_stream)] * overlap
    )


def test_the_hooks_of_the_plugin_only_pass_on_the_calls_of_another_backend(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    settings = SimpleNamespace(
        disaggregation_transfer_backend="nixl", disaggregation_mode="prefill"
    )
    monkeypatch.setattr("sglang.srt.runtime_context.get_disagg", lambda: settings)

    def original(*arguments: Any, **more: Any) -> Any:
        return arguments, more

    nixl, pool, samples = (
        SimpleNamespace(value="nixl"),
        SimpleNamespace(owner=1),
        SimpleNamespace(parallel_sample_num=2),
    )
    assert plugin.kv_class(original, nixl, None, new=1) == ((nixl, None), {"new": 1})
    assert plugin.note_pool(original, None, storage=pool) == ((None,), {"storage": pool})
    assert plugin.separate_samples(original, samples) == ((samples,), {})


def test_a_real_server_of_an_unfit_release_refuses_kvpoll_and_serves_without_it(
    model: Path, tmp_path: Path
) -> None:
    with (
        kvpoll_prefill(
            model, tmp_path, mistake="engines.sglang.injected.untested_sglang"
        ) as prefill,
        pytest.raises(RuntimeError),
    ):
        prefill.wait_ready()
    log = prefill.log.read_text()
    for part in (
        "cannot run in SGLang 9.9.9",
        "KVTransferMetric is missing",
        "detach_kv is missing",
    ):
        assert part in log
    with closing(
        SGLang("single", model, tmp_path, [], {}, "engines.sglang.injected.untested_sglang")
    ) as single:
        single.wait_ready()
        assert len(asyncio.run(single.complete(prompt(20), 4))["output_ids"]) == 4


def test_a_release_without_the_internals_of_features_serves_a_plain_model(
    model: Path, tmp_path: Path
) -> None:
    """Weight updates cannot be followed there, so they need a version."""
    more = {
        "mistake": "engines.sglang.injected.nightly_sglang",
        "arguments": {"prefill": ADMIN_KEY, "decode": ADMIN_KEY},
        "has_single": False,
    }
    with running(SGLangPair(model, tmp_path, **more)) as pair:
        wanted = answered(pair, prompt(40), 4)
        assert shortfall(model, prompt(40), wanted) < ROUNDING
        off = re.findall("runs without support for (.*) in SGLang", pair.decode.log.read_text())
        assert {each.split()[0] for each in off} == {
            "pipeline",
            "Mamba",
            "LoRA",
            "weight",
            "computing",
            "reporting",
        }
        administer(pair.prefill, "update_weights_from_disk", model_path=str(model))
        assert "prefill has unknown weights" in answered(pair, prompt(40), 4)
        for each in pair.servers:
            administer(each, "update_weights_from_disk", model_path=str(model), weight_version="2")
        assert answered(pair, prompt(40), 4) == wanted


@pytest.mark.long
def test_a_model_serves_on_a_cpu_that_reports_amx(model: Path, tmp_path: Path) -> None:
    """There SGLang would call kernels that take only 16-bit floats."""
    tokens = claimed_amx.generate("sglang", model, tmp_path, prompt(40))
    assert shortfall(model, prompt(40), tokens) < ROUNDING


def test_a_server_that_uses_a_missing_feature_is_refused_with_a_remedy(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    from sglang.srt.lora.lora_manager import LoRAManager

    with monkeypatch.context() as nightly:
        nightly.delattr(LoRAManager, "load_lora_adapter_from_tensors")
        releases.check()
    releases.require(["pipeline", "dp", "prefix cache", "mamba", "images"])
    with pytest.raises(
        BadInput,
        match=r"with LoRA adapters, because .*from_tensors is missing \(drop --enable-lora",
    ):
        releases.require(["lora"])
    releases.check()


def test_a_name_of_one_kind_of_cache_refuses_only_the_models_that_have_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    from sglang.srt.mem_cache.memory_pool import DSATokenToKVPool

    from kvpoll.engines.sglang import support

    def start(*states: str) -> None:
        args = SimpleNamespace(state_types=[SimpleNamespace(value=each) for each in states])
        support.check_features(args, mock.Mock(), SimpleNamespace(is_multimodal=False), {})

    parallel = SimpleNamespace(pp_size=1, dp_size=1, attn_dp_size=1)
    monkeypatch.setattr(support, "get_parallel", lambda: parallel)
    monkeypatch.setattr(support, "get_disagg", mock.Mock())
    monkeypatch.setattr(support, "get_exec", mock.Mock())
    with monkeypatch.context() as nightly:
        nightly.delattr(DSATokenToKVPool, "get_compress_tail_buf_infos")
        releases.check()
    start("swa")
    with pytest.raises(BadInput, match=r"with sparse attention, because .*buf_infos is missing"):
        start("dsa")
    releases.check()
    start("dsa")


@pytest.mark.skipif(version("sglang") != "0.5.21", reason="later releases serve with these flags")
@pytest.mark.parametrize(
    ("flag", "says"),
    [
        ("--pp-size", "does not support: --pp-size 2 in SGLang 0.5.21"),
        ("--tokenizer-worker-num", "(use --tokenizer-worker-num 1)"),
    ],
)
def test_0_5_21_refuses_a_flag_by_name(model: Path, tmp_path: Path, flag: str, says: str) -> None:
    with kvpoll_prefill(model, tmp_path, flag, "2") as prefill, pytest.raises(RuntimeError):
        prefill.wait_ready()
    assert says in prefill.log.read_text()
