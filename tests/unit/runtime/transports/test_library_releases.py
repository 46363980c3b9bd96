"""The table of supported releases: how a release is found, what is refused, and that the manual has
the same table.
"""

import os
import re
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

from kvpoll.runtime.transports import make
from kvpoll.runtime.transports.agents import libraries
from kvpoll.runtime.transports.interface import TransportError
from kvpoll.runtime.transports.mooncake import transport as mooncake
from kvpoll.runtime.transports.nixl import transport as nixl
from kvpoll.runtime.transports.reading.paths import TwoPathTransport

ROOT = Path(__file__).parents[4]


def installed(folder, package, version, file="mooncake/engine.so"):
    """Install a distribution as pip does, over any other. Returns its module."""
    (info := folder / f"{package}-{version}.dist-info").mkdir()
    (folder / file).parent.mkdir(exist_ok=True)
    (info / "RECORD").write_text(f"{file},sha256=x,{(folder / file).write_text(package)}\r\n")
    (info / "METADATA").write_text(f"Name: {package}\nVersion: {version}\n")
    return SimpleNamespace(__file__=str(folder / file), __name__=package)


@pytest.fixture
def start(monkeypatch):
    """Starts a transport on a library's module, as far as it gets without an agent."""

    def started(name, module, memory, nics=(), variable="UNUSED", **options):
        transport = {"mooncake": mooncake, "nixl": nixl}[name]
        monkeypatch.setattr(transport, "load_engine", lambda *_: module)
        monkeypatch.setattr(transport, "index_of", lambda regions: 0)
        monkeypatch.setattr(mooncake, "open_interfaces", list)
        monkeypatch.setattr(
            TwoPathTransport, "start_agent", lambda self: setattr(self, "_nics", set(nics))
        )
        monkeypatch.setattr(TwoPathTransport, "_export", lambda self, *_: self)
        with mock.patch.dict(os.environ, {variable: "1", "UCX_CUDA_IPC_CACHE": "n"}, clear=True):
            return make(name, "D", 0, lambda: None, lambda *_: None, **options)._export(
                [SimpleNamespace(kind=memory)]
            )

    return started


@pytest.mark.parametrize("version", ["0.3.9", "0.3.11.post1", "0.3.12", "0.4"])
@pytest.mark.parametrize(
    ("memory", "given", "is_tcp"),
    [
        ("host", {}, True),
        ("cuda", {"protocol": "rdma"}, True),
        ("cuda", {"nics": ["mlx5_0"], "variable": "MC_FORCE_TCP"}, True),
        ("cuda", {"nics": ["mlx5_0"]}, False),
        ("cuda", {"variable": "MC_INTRANODE_NVLINK"}, False),
    ],
)
def test_only_an_old_mooncake_over_tcp_is_refused(start, tmp_path, version, memory, given, is_tcp):
    module = installed(tmp_path, "mooncake_transfer_engine", version)
    if is_tcp and version in ("0.3.9", "0.3.11.post1"):
        with pytest.raises(
            TransportError, match=rf"Mooncake {version} reports .* Install 0\.3\.12 or later"
        ):
            start("mooncake", module, memory, **given)
    else:
        assert start("mooncake", module, memory, **given).library.version == version


@pytest.mark.parametrize(
    ("version", "keeps"), [("0.10.1", True), ("1.3.2", True), ("1.4.0", False), ("1.10.0", False)]
)
def test_an_old_nixl_still_reads_but_its_mappings_count_as_kept(start, tmp_path, version, keeps):
    transport = start(
        "nixl", installed(tmp_path, "nixl_cu12", version, "nixl_cu12/_api.py"), "cuda"
    )
    assert (transport.keeps_mappings, transport.leak) == (keeps, "")


@pytest.mark.parametrize("versions", [("0.3.11", "0.3.13"), ("0.3.13", "0.3.11")])
def test_the_build_that_has_overwritten_another_counts(tmp_path, versions):
    installed(tmp_path, "mooncake_transfer_engine", versions[0])
    module = installed(tmp_path, "mooncake_transfer_engine_cuda13", versions[1])
    assert libraries.release_of("mooncake", module).version == versions[1]


def test_a_build_from_source_starts(start, tmp_path):
    module = SimpleNamespace(__file__=str(tmp_path / "mooncake/engine.so"))
    assert "unknown release" in str(start("mooncake", module, "host").library)


def test_the_manual_has_the_table_and_the_suite_installs_the_tested_releases():
    assert libraries.markdown() in (ROOT / "docs/transports.md").read_text()
    rules = "".join(path.read_text() for path in ROOT.glob("tests/**/*.mk"))
    for name, library in libraries.libraries().items():
        assert set(re.findall(rf"\b{name}[\w-]*==([\w.]+)", rules)) == set(library.tested)


@pytest.mark.parametrize(
    ("name", "package", "file", "version", "warnings"),
    [
        ("nixl", "nixl_cu12", "nixl_cu12/_api.py", "1.4.1", 0),
        ("nixl", "nixl_cu12", "nixl_cu12/_api.py", "1.6.0", 0),
        ("nixl", "nixl_cu12", "nixl_cu12/_api.py", "1.6.0+cu12", 0),
        ("nixl", "nixl_cu12", "nixl_cu12/_api.py", "1.6.1rc1", 1),
        ("nixl", "nixl_cu12", "nixl_cu12/_api.py", "1.10.0", 1),
        ("mooncake", "mooncake_transfer_engine", "mooncake/engine.so", "0.3.15", 0),
        ("mooncake", "mooncake_transfer_engine", "mooncake/engine.so", "0.3.15.post1", 1),
        ("mooncake", "mooncake_transfer_engine", "mooncake/engine.so", "0.4", 1),
    ],
)
def test_a_release_newer_than_the_tested_ones_gets_one_warning(
    start, tmp_path, caplog, name, package, file, version, warnings
):
    libraries.warn_if_newer.cache_clear()
    module = installed(tmp_path, package, version, file)
    start(name, module, "host")
    start(name, module, "host")
    assert caplog.text.count(f"{version} is newer") == warnings
    assert caplog.text.count("It is unverified that destroying") == warnings
