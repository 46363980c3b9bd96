"""Checks this machine for the set-up faults of ``spec/causes.toml``, for ``kvpoll doctor`` and the
transports' errors.

A check reads only files, limits and variables. What it observes is a lead and no verdict: a
transfer may work anyway.
"""

from __future__ import annotations

import contextlib
import os
import resource
import shutil
from collections.abc import Callable
from importlib import metadata
from pathlib import Path
from typing import Final, Literal

from kvpoll.runtime.system.addresses import WILDCARDS, is_own
from kvpoll.runtime.transports.agents import nics
from kvpoll.spec.causes import cause_in, known_causes

ROOT: Final = Path("/")
CAP_IPC_LOCK: Final = 14
LOCKED_BYTES_MIN: Final = 1 << 30
SHARED_BYTES_MIN: Final = 128 << 20
OPEN_FILES_MIN: Final = 4096
SEE_LOG: Final = "the library's own message is in the log above"


def observed() -> dict[str, str]:
    """What the checks have found, by the name of its cause."""
    return {name: found for name, check in CHECKS.items() if (found := check())}


def advice(call: Literal["start", "register", "register_gpu"], error: str = "") -> str:
    """What to do about a failed call of NIXL or Mooncake, which mostly return only a status.

    That is the cause that the error names, or else those that this machine shows, or else all that
    break this call.
    """
    if (named := cause_in(error)) is not None and not named.is_general:
        return named.remedy
    usual = [cause for cause in known_causes().values() if call in cause.breaks]
    seen = []
    for cause in usual:
        if cause.name in CHECKS and (found := CHECKS[cause.name]()):
            seen.append(f"{found}: {cause.remedy}")
    if seen:
        return "; ".join(seen)
    remedies = "; ".join(f"({number}) {cause.remedy}" for number, cause in enumerate(usual, 1))
    return f"{SEE_LOG}; the usual remedies: {remedies}"


def _variable(is_wrong: Callable[[str], object], *names: str) -> str:
    """Return the first of these variables that has a wrong value, as NAME=VALUE; or ""."""
    for name in names:
        value = os.environ.get(name)
        if value and is_wrong(value):
            return f"{name}={value}"
    return ""


def _read(path: Path) -> str:
    with contextlib.suppress(OSError):  # The kernel refuses to read an unused entry.
        return path.read_text(errors="replace", encoding="utf-8").strip()
    return ""


def _has_gpu() -> bool:
    return (ROOT / "dev/nvidiactl").exists()


def _foreign_address() -> str:
    names = "SGLANG_HOST_IP", "VLLM_HOST_IP", "VLLM_NIXL_SIDE_CHANNEL_HOST"
    found = _variable(lambda host: host not in WILDCARDS and not is_own(host), *names)
    return found and f"{found} is no address of this host"


def _http_proxy() -> str:
    has_proxy = _variable(bool, "http_proxy", "HTTP_PROXY")
    has_exceptions = _variable(bool, "no_proxy", "NO_PROXY")
    # The value may hold a password, so it is not shown.
    return "http_proxy is set, and no_proxy is not" if has_proxy and not has_exceptions else ""


def _no_device() -> str:
    known = {"all", *nics.present(), *nics.traffic(is_sent=True)}
    wanted = os.environ.get("UCX_NET_DEVICES", "")
    names = [] if wanted.startswith("^") else wanted.replace(",", " ").split()
    if missing := [name for name in names if name.partition(":")[0] not in known]:
        return f"UCX_NET_DEVICES names {', '.join(missing)}, which this host lacks"
    is_hidden = nics.present() and not any(ROOT.glob("dev/infiniband/uverbs*"))
    return "the host has RDMA devices, but /dev/infiniband has none" if is_hidden else ""


def _link_down() -> str:
    down = sorted(set(nics.present()) - nics.active(nics.present()))
    return f"no port of {', '.join(down)} is active" if down else ""


def _wrong_gid() -> str:
    def is_empty(index: str) -> bool:
        if not index.isdecimal():
            return False
        entries = nics.CLASSES.glob(f"infiniband/*/ports/*/gids/{index}")
        # An unused entry is all zeros, with or without the link-local prefix.
        return not any(_read(entry).removeprefix("fe80").strip("0:") for entry in entries)

    found = _variable(is_empty, "MC_GID_INDEX", "UCX_IB_GID_INDEX") if nics.present() else ""
    return found and f"{found} is an empty entry on every device"


def has_peer_memory_module() -> bool:
    """Return whether a kernel module lets NICs reach the memory of NVIDIA's GPUs."""
    names = ("nvidia_peermem", "nv_peer_mem", "efa_nv_peermem")
    return any((ROOT / "sys/module" / name).exists() for name in names)


def _no_gpudirect() -> str:
    is_needed = _has_gpu() and nics.present()
    return "nvidia_peermem is not loaded" if is_needed and not has_peer_memory_module() else ""


def _unshareable_memory() -> str:
    names = "PYTORCH_CUDA_ALLOC_CONF", "PYTORCH_ALLOC_CONF"
    return _variable(
        lambda value: "expandable_segments:true" in value.lower().replace(" ", ""), *names
    )


def _no_nvlink() -> str:
    found = _variable(
        lambda value: value[0] in "1yYT", "MC_FORCE_MNNVL", "UCX_CUDA_IPC_ENABLE_MNNVL"
    )
    has_channel = any(ROOT.glob("dev/nvidia-caps-imex-channels/*"))
    return f"{found}, but there is no IMEX channel" if found and not has_channel else ""


def _no_plugin() -> str:
    found = _variable(
        lambda folder: not any(Path(folder).glob("libplugin_*.so")), "NIXL_PLUGIN_DIR"
    )
    return found and f"{found} holds no plugin"


def _no_cuda_support() -> str:
    def lacks_cuda(value: str) -> bool:
        is_named = not {"all", "cuda", "cuda_copy"}.isdisjoint(value.removeprefix("^").split(","))
        is_exclusion = value.startswith("^")
        return is_named if is_exclusion else not is_named

    if not _has_gpu():
        return ""
    if found := _variable(lacks_cuda, "UCX_TLS"):
        return f"{found} leaves out cuda_copy"
    wheel = "mooncake-transfer-engine-non-cuda"
    return f"{wheel} is installed" if any(metadata.distributions(name=wheel)) else ""


def _locked_memory() -> str:
    limit = resource.getrlimit(resource.RLIMIT_MEMLOCK)[0]
    capabilities = _read(ROOT / "proc/self/status").partition("CapEff:")[2].split() or ["0"]
    is_exempt = int(capabilities[0], 16) & (1 << CAP_IPC_LOCK)
    is_low = 0 <= limit < LOCKED_BYTES_MIN and not is_exempt
    return f"memlock is {limit >> 10:,} KiB" if is_low and nics.present() else ""


def _open_files() -> str:
    # Only the hard limit matters, since the engines raise the soft one themselves.
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    return f"the hard limit of open files is {limit:,}" if 0 <= limit < OPEN_FILES_MIN else ""


def _shared_memory() -> str:
    folder = ROOT / "dev/shm"
    free = shutil.disk_usage(folder).free if folder.is_dir() else 0
    return f"/dev/shm has {free >> 20} MiB free" if free < SHARED_BYTES_MIN else ""


CHECKS: Final[dict[str, Callable[[], str]]] = {
    "foreign-address": _foreign_address,
    "http-proxy": _http_proxy,
    "no-device": _no_device,
    "link-down": _link_down,
    "wrong-gid": _wrong_gid,
    "no-gpudirect": _no_gpudirect,
    "unshareable-memory": _unshareable_memory,
    "no-nvlink": _no_nvlink,
    "no-plugin": _no_plugin,
    "no-cuda-support": _no_cuda_support,
    "locked-memory": _locked_memory,
    "open-files": _open_files,
    "shared-memory": _shared_memory,
}
"""By the name of a cause: returns what it has observed, or ""."""
