"""Switches off UCX's cache of CUDA IPC mappings, where that costs a transfer nothing.

The cache keeps a peer's GPU memory mapped until this process ends (openucx/ucx#11753). Without it,
each transfer maps the memory again, unless a memory view of NIXL holds the mappings. UCX demands
one value in the whole process. So the value goes into the environment, and only before UCX has
started.
"""

from __future__ import annotations

import importlib.util
import os
import sys
from collections.abc import Mapping
from importlib import metadata
from pathlib import Path
from typing import Any, Final

from kvpoll.runtime.transports.agents.libraries import is_before

ROCM_MODULE: Final = "nixl_rocm"
MODULES: Final = ("nixl", "nixl_cu13", "nixl_cu12", ROCM_MODULE)
"""The package that engines import, which picks the build for their CUDA; then the builds
themselves.
"""

VIEWS_FROM: Final = "1.5.0"
"""The first NIXL whose Python API has memory views."""


def installed_module() -> str:
    """Return the NIXL package to import. Like vLLM, it prefers ROCm's build on ROCm."""
    torch_version = getattr(sys.modules.get("torch"), "version", None)
    is_rocm = getattr(torch_version, "hip", None) is not None
    candidates = (ROCM_MODULE, *MODULES) if is_rocm else MODULES
    return next(filter(_is_installed, candidates), MODULES[0])


def setting(name: str, parameters: Mapping[str, str]) -> str:
    """Return a setting of UCX, from the environment or the parameters; "" for its default."""
    given = {}
    for assignment in parameters.get("engine_config", "").split(","):
        key, _, value = assignment.partition("=")
        given[key] = value
    return os.environ.get(f"UCX_{name}") or given.get(name, "")


def choose(parameters: Mapping[str, str], has_views: bool, may_leak: bool) -> None:
    """Switch the cache off, unless the user has set it or UCX has already read it.

    has_views: memory views can hold the mappings instead, so transfers lose nothing.
    may_leak: the operator accepts that a dead peer's memory stays mapped.
    """
    is_wanted = has_views or not may_leak
    if not is_wanted or setting("CUDA_IPC_CACHE", parameters):
        return
    has_ucx_started = b"/libuct_cuda" in Path("/proc/self/maps").read_bytes()
    if not has_ucx_started:
        os.environ["UCX_CUDA_IPC_CACHE"] = "n"


def allows_views(parameters: Mapping[str, str]) -> bool:
    """Return whether a memory view can be made without hanging.

    Making one waits for UCX's handshake, which may never happen without UCX's error handling.
    """
    return parameters.get("ucx_error_handling_mode") != "none"


def choose_early(options: Mapping[str, Any]) -> None:
    """Call ``choose`` for a later transport with these options.

    It must not import NIXL, because vLLM still has to set variables that NIXL reads then.
    """
    if options.get("backend", "UCX") != "UCX":
        return
    parameters = options.get("parameters") or {}
    package = options.get("module") or installed_module()
    installed = next(iter(metadata.distributions(name=package)), None)
    is_recent = installed is not None and not is_before(installed.version, VIEWS_FROM)
    choose(
        parameters,
        has_views=is_recent and allows_views(parameters),
        may_leak=options.get("keep_mappings") in (None, True),
    )


def _is_installed(module: str) -> bool:
    try:
        return importlib.util.find_spec(module) is not None
    except ValueError:
        return False
