"""``transports.make``: by name, lazily, and one clear line for what cannot be made."""

from __future__ import annotations

import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from support import processes

from kvpoll.runtime.transports import NAMES, make
from kvpoll.runtime.transports.agents.engine import cause_and_remedy, load_engine
from kvpoll.runtime.transports.interface import TransportError
from kvpoll.runtime.transports.mooncake import Descriptor, open_interfaces, refuse_open_interfaces
from kvpoll.runtime.transports.nixl import Descriptor as NixlDescriptor
from kvpoll.runtime.transports.nixl.ipc_cache import installed_module
from kvpoll.runtime.transports.writing.descriptors import decode, encode
from kvpoll.spec.source import BadInput


def made(name: str, **options: object) -> object:
    return make(name, "decode0", 0, lambda: None, lambda *life: None, **options)


def test_an_unknown_transport_is_named_with_the_nearest() -> None:
    with pytest.raises(
        BadInput, match=r"unknown transport 'mooncakes' \(did you mean 'mooncake'\?\)"
    ):
        made("mooncakes")


def test_an_unknown_option_is_named_with_the_nearest() -> None:
    with pytest.raises(BadInput, match=r"the transport nixl has no option 'modul' .*'module'"):
        made("nixl", modul="nixl_cu13")


def test_the_factory_imports_no_engine() -> None:
    """An embedding process that uses tcp pays for neither torch nor NIXL nor Mooncake."""
    script = "import sys, kvpoll.runtime.transports as t; print(sorted(set(sys.modules) & set(%r)))"
    heavy = ["torch", "triton", "mooncake", "nixl_cu12", "zmq"]
    source = str(Path(__file__).parents[4] / "src")
    told = processes.run(processes.python("-c", script % heavy), env={"PYTHONPATH": source})
    assert told.stdout == "[]\n"
    assert set(NAMES) == {"shm", "tcp", "mooncake", "nixl", "cuda_ipc"}


@pytest.mark.parametrize(
    ("installed", "hip", "expected"),
    [
        (["nixl_rocm"], None, "nixl_rocm"),
        (["nixl", "nixl_rocm"], "7.0", "nixl_rocm"),
        (["nixl", "nixl_rocm"], None, "nixl"),
        (["nixl"], "7.0", "nixl"),
    ],
)
def test_the_package_of_nixl_fits_the_platform(tmp_path, monkeypatch, installed, hip, expected):
    for name in installed:
        (tmp_path / f"{name}.py").touch()
    monkeypatch.setattr(sys, "path", [str(tmp_path)])
    monkeypatch.setitem(sys.modules, "torch", SimpleNamespace(version=SimpleNamespace(hip=hip)))
    assert installed_module() == expected


# --- engines that are not there -------------------------------------------------------------------


@pytest.mark.parametrize(("name", "module"), [("nixl", "nixl"), ("mooncake", "mooncake")])
def test_an_engine_that_is_not_installed_is_told_with_the_mend(
    monkeypatch: pytest.MonkeyPatch, name: str, module: str
) -> None:
    for hidden in (module, f"{module}._api", f"{module}.engine", "nixl_cu12", "nixl_cu13"):
        monkeypatch.setitem(sys.modules, hidden, None)  # as if it were not installed
    options = {"allow_all_interfaces": True} if name == "mooncake" else {}
    with pytest.raises(BadInput) as caught:
        made(name, **options)
    assert str(caught.value).startswith(
        f"the transport {name} cannot be used: {module} is not installed; pip install {name}"
    )


def test_a_missing_shared_library_is_told_with_its_debian_package() -> None:
    def told(said: str) -> str:
        return cause_and_remedy(ImportError(said), "mooncake.engine", "mooncake")

    missing = "{}: cannot open shared object file: No such file or directory"
    for library, mend in (
        ("libibverbs.so.1", "apt-get install libibverbs1"),
        ("libcudart.so.12", "pip install nvidia-cuda-runtime-cu12"),
        ("libodd.so.3", "install the system package that provides libodd.so.3"),
    ):
        assert told(missing.format(library)) == f"the shared library {library} is missing; {mend}"
    other = told("undefined symbol:\n foo")
    assert (
        other
        == "mooncake.engine cannot be imported: undefined symbol: foo; reinstall the package that it comes with"
    )
    assert load_engine("json", "nixl").__name__ == "json"


def test_without_a_gpu_cuda_ipc_says_so() -> None:
    torch = pytest.importorskip("torch")
    if torch.cuda.is_available():
        pytest.skip("there is a GPU")
    with pytest.raises(BadInput, match="the transport cuda_ipc finds no GPU: torch"):
        made("cuda_ipc")


# --- where Mooncake may listen --------------------------------------------------------------------


def test_mooncake_is_refused_where_other_machines_could_reach_it() -> None:
    if not open_interfaces():
        pytest.skip("this machine has no interface but loopback")
    with pytest.raises(TransportError) as caught:
        refuse_open_interfaces()
    said = str(caught.value)
    assert (
        open_interfaces()[0] in said
        and "unshare -rn" in said
        and "allow_all_interfaces=True" in said
    )
    with pytest.raises(TransportError, match="listens on every interface"):
        made("mooncake")


def test_a_namespace_with_only_loopback_is_recognised() -> None:
    """Read by ioctl: /sys still shows the interfaces of the machine in there."""
    script = "from kvpoll.runtime.transports.mooncake import *\nfrom kvpoll.runtime.system.linux import leave_network\nleave_network()\nprint(open_interfaces())"
    alone = {"OPENBLAS_NUM_THREADS": "1"}  # numpy's threads could not go along
    told = processes.run(processes.python("-c", script), variables=alone, status=None)
    if "cannot create a network namespace" in told.stderr:
        pytest.skip(told.stderr.strip().splitlines()[-1])
    assert told.stdout == "[]\n", told.stderr


# --- descriptors ----------------------------------------------------------------------------------

BODY = Descriptor("decode0", 2, "127.0.0.1:12345", [(4096, 100), (8192, 7)])


def test_a_descriptor_comes_back_as_it_was() -> None:
    assert decode("mooncake", encode("mooncake", BODY), Descriptor, "decode0", 2) == BODY
    binary = NixlDescriptor("d", 0, "d#0#ab", bytes(range(256)), [(1, 2)], "host", 0)
    assert decode("nixl", encode("nixl", binary), NixlDescriptor, "d", 0) == binary


def test_a_descriptor_that_does_not_fit_is_refused_in_one_line() -> None:
    sealed = encode("mooncake", BODY)
    for wrong, said in (
        (sealed.replace(b"4096", b'"x"'), "mooncake: the descriptor is damaged"),
        (sealed.replace(b"4096", b"-1"), "mooncake: the descriptor is damaged"),
        (sealed.replace(b"4096", str(1 << 63).encode()), "mooncake: the descriptor is damaged"),
        (encode("nixl", BODY), "the peer's descriptor begins b'kvpoll-transport/3 nixl"),
    ):
        with pytest.raises(TransportError, match=said) as caught:
            decode("mooncake", wrong, Descriptor, "decode0", 2)
        assert "\n" not in str(caught.value)
