"""Each check of the set-up notices its fault on a made-up host, and nothing on the healthy one."""

import resource
import shutil
from types import SimpleNamespace

import pytest

from kvpoll.harness.transport_check import explained
from kvpoll.runtime.transports.agents import nics, setup_checks
from kvpoll.spec.causes import KINDS, known_causes

PORT = "sys/class/infiniband/mlx5_0/ports/1"
HEALTHY = {
    f"{PORT}/state": "4: ACTIVE", f"{PORT}/gids/3": "0000:ffff:0a00:0001", "dev/infiniband/uverbs0": "",
    "dev/nvidiactl": "", "dev/nvidia-caps-imex-channels/channel0": "", "sys/module/nvidia_peermem": "",
    "dev/shm/a": "", "proc/self/status": "CapEff:\t4000", "plugins/libplugin_UCX.so": "",
    "UCX_NET_DEVICES": "mlx5_0:1,lo", "UCX_TLS": "rc,cuda_copy", "MC_GID_INDEX": "3", "MC_FORCE_MNNVL": "1",
    "NIXL_PLUGIN_DIR": "plugins", "VLLM_HOST_IP": "127.0.0.1", "http_proxy": "p", "no_proxy": "*",
    "PYTORCH_ALLOC_CONF": "expandable_segments:False", resource.RLIMIT_MEMLOCK: 65536, resource.RLIMIT_NOFILE: -1,
}  # fmt: skip
"""Files, variables and limits."""

FAULTS = [
    ("foreign-address", "VLLM_HOST_IP", "not an address"),
    ("http-proxy", "no_proxy", None),
    ("no-device", "UCX_NET_DEVICES", "mlx5_1:1"),
    ("no-device", "dev/infiniband/uverbs0", None),
    ("link-down", f"{PORT}/state", "1: DOWN"),
    ("wrong-gid", f"{PORT}/gids/3", "0000:0000"),
    ("no-gpudirect", "sys/module/nvidia_peermem", None),
    ("unshareable-memory", "PYTORCH_ALLOC_CONF", "expandable_segments:True"),
    ("no-nvlink", "dev/nvidia-caps-imex-channels/channel0", None),
    ("no-plugin", "NIXL_PLUGIN_DIR", "dev"),
    ("no-cuda-support", "UCX_TLS", "^cuda"),
    ("locked-memory", "proc/self/status", "CapEff:\t0"),
    ("open-files", resource.RLIMIT_NOFILE, 1024),
    ("shared-memory", "dev/shm/a", None),
]


@pytest.fixture
def host(monkeypatch, tmp_path):
    def make(changes):
        given = {name: value for name, value in (HEALTHY | changes).items() if value is not None}
        for name in [each for each in given if "/" in str(each)]:
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(given.pop(name))
        monkeypatch.chdir(tmp_path)
        monkeypatch.setattr(setup_checks, "os", SimpleNamespace(environ=given))
        monkeypatch.setattr(
            setup_checks, "metadata", SimpleNamespace(distributions=lambda name: [])
        )
        monkeypatch.setattr(setup_checks, "ROOT", tmp_path)
        monkeypatch.setattr(nics, "CLASSES", tmp_path / "sys/class")
        monkeypatch.setattr(resource, "getrlimit", lambda limit: (given[limit],) * 2)
        monkeypatch.setattr(shutil, "disk_usage", lambda folder: SimpleNamespace(free=1 << 30))

    return make


@pytest.mark.parametrize(("cause", "name", "value"), FAULTS)
def test_a_fault_is_observed_and_no_other(host, cause, name, value):
    host({name: value})
    assert list(setup_checks.observed()) == [cause]


def test_every_check_has_a_cause_and_a_test():
    assert {each[0] for each in FAULTS} == setup_checks.CHECKS.keys() <= known_causes().keys()
    assert {each.kind for each in known_causes().values()} == KINDS.keys()


def test_advice_names_what_the_error_or_the_host_shows_and_else_all_usual_causes(host):
    host({"sys/module/nvidia_peermem": None})
    assert setup_checks.advice("register_gpu").startswith("nvidia_peermem is not loaded: load")
    assert "is not loaded" in setup_checks.advice("register_gpu", "Failed to register memory")
    assert "ulimit -n" in setup_checks.advice("register_gpu", "Too many open files")
    host({})
    assert not setup_checks.observed()
    assert all(
        each in setup_checks.advice("register_gpu")
        for each in ("peermem", "expandable", "CUDA build", "memlock")
    )


@pytest.mark.parametrize(
    ("logged", "is_known"), [("no usable transports/devices", True), ("something new", False)]
)
def test_doctor_quotes_the_library_and_lists_the_usual_remedies_only_for_an_unknown_error(
    host, logged, is_known
):
    host({})
    note = explained(setup_checks.advice("start"), f"a.c:1 UCX  ERROR {logged}")
    assert logged in note and "log above" not in note and "/dev/infiniband" in note
    assert ("memlock" in note) != is_known
