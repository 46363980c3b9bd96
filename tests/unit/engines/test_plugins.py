"""Which plugins keep a server from starting, and what its error tells the operator to set."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path

import pytest

from kvpoll.engines.weights import extensions, plugins
from kvpoll.spec.source import BadInput

VLLM, SGLANG = "vllm.general_plugins", "sglang.srt.plugins"
LOADERS = {VLLM: plugins.of_vllm, SGLANG: plugins.of_sglang}

Install = Callable[..., None]


@pytest.fixture
def install(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Install:
    """Installs a package that has an entry point of one name in each of these groups."""
    for variable in ("VLLM_PLUGINS", "SGLANG_PLUGINS", "SGLANG_PLATFORM"):
        monkeypatch.delenv(variable, raising=False)

    def add(package: str, name: str, *groups: str) -> None:
        info = tmp_path / package / f"{package}-1.0.dist-info"
        info.mkdir(parents=True)
        (info / "METADATA").write_text(f"Name: {package}\nVersion: 1.0\n")
        points = "".join(f"[{group}]\n{name} = {package}.plugin:register\n" for group in groups)
        (info / "entry_points.txt").write_text(points)
        monkeypatch.syspath_prepend(info.parent)

    return add


def refusal(group: str, load_format: str = "auto", skipped: tuple[str, ...] = ()) -> str:
    found = extensions.of_plugins(LOADERS[group](), {"--load-format": load_format})
    try:
        extensions.check({"skip_checks": skipped}, found)
    except BadInput as error:
        return str(error)
    return ""


@pytest.mark.parametrize("group", LOADERS)
def test_each_remedy_for_an_unknown_plugin_works_as_printed(
    group: str, install: Install, monkeypatch: pytest.MonkeyPatch
) -> None:
    install("smg_grpc_servicer", "smg-servicer", group)
    assert refusal(group) == ""
    install("mine", "mine", group)
    install("another", "gguf", group)  # The name alone does not make it known.
    error = refusal(group, skipped=("images",))

    assert "(the plugin gguf; the plugin mine)" in error
    assert '"skip_checks": ["images", "extensions"]' in error
    assert refusal(group, skipped=("images", "extensions")) == ""
    [(variable, value)] = re.findall(r"set (\w+)=(\S+)", error)
    assert value == "kvpoll,smg-servicer"
    monkeypatch.setenv(variable, value)
    assert refusal(group) == ""


def test_the_suggested_value_turns_nothing_else_on_or_off(
    install: Install, monkeypatch: pytest.MonkeyPatch
) -> None:
    install("mine", "mine", VLLM)
    install("chip", "chip", "vllm.platform_plugins")
    install("vllm", "lora_hf_hub_resolver", VLLM)
    install("vllm_router", "vllm-router-kv-aware", VLLM, "vllm.endpoint_plugins")
    assert "set VLLM_PLUGINS=chip,kvpoll on" in refusal(VLLM)
    monkeypatch.setenv("VLLM_PLUGINS", "vllm-router-kv-aware,mine")
    assert "set VLLM_PLUGINS=kvpoll,vllm-router-kv-aware on" in refusal(VLLM)


def test_an_empty_variable_loads_no_plugin_in_vllm_and_all_in_sglang(
    install: Install, monkeypatch: pytest.MonkeyPatch
) -> None:
    install("mine", "mine", VLLM, SGLANG)
    monkeypatch.setenv("VLLM_PLUGINS", "")
    monkeypatch.setenv("SGLANG_PLUGINS", "")
    assert refusal(VLLM) == "" and "set SGLANG_PLUGINS=kvpoll on" in refusal(SGLANG)


def test_sglang_does_not_load_the_plugins_of_another_platform(
    install: Install, monkeypatch: pytest.MonkeyPatch
) -> None:
    install("chip", "chip", SGLANG, "sglang.srt.platforms")
    for platform, is_refused in (("chip", True), ("another", False)):
        monkeypatch.setenv("SGLANG_PLATFORM", platform)
        assert bool(refusal(SGLANG)) == is_refused


@pytest.mark.parametrize(
    ("package", "name", "variable", "harmless", "harmful"),
    [
        ("gpu_memory_service", "gms-v1", "DYN_GMS_USE_V1", "false", "true"),
        ("modelexpress", "modelexpress", "MX_LOAD_STRATEGY_CHAIN", "INFERENCE", "rl"),
    ],
)
def test_a_known_plugin_is_refused_once_a_variable_lets_it_write(
    package: str,
    name: str,
    variable: str,
    harmless: str,
    harmful: str,
    install: Install,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    install(package, name, SGLANG)
    monkeypatch.setenv(variable, harmless)
    assert refusal(SGLANG) == ""
    monkeypatch.setenv(variable, harmful)
    assert f"(the plugin {name} with {variable}={harmful}). To allow" in refusal(SGLANG)


def test_a_known_loader_is_refused_once_it_is_selected(install: Install) -> None:
    install("b12x", "b12x_loader", VLLM)
    assert refusal(VLLM) == "" and "with --load-format=b12x" in refusal(VLLM, "b12x")
