"""Switches off UCX's cache of CUDA IPC mappings, where that costs a transfer nothing.

The cache keeps a peer's GPU memory mapped until this process ends (openucx/ucx#11753). Without it,
each transfer maps the memory again, unless a memory view of NIXL holds the mappings. UCX demands
one value in the whole process. So the value goes into the environment, and only before UCX has
started.
"""

from __future__ import annotations

import importlib.util
import os
from collections.abc import Mapping
from importlib import metadata
from pathlib import Path
from typing import Any, Final

from kvpoll.runtime.transports.agents.libraries import is_before

MODULES: Final = ("nixl", "nixl_cu13", "nixl_cu12")
"""The package that engines import, which picks the build for their CUDA; then the builds
themselves.
"""

VIEWS_FROM: Final = "1.5.0"
"""The first NIXL whose Python API has memory views."""


def installed_module() -> str:
    """The NIXL package to import."""
    return next(filter(_is_installed, MODULES), MODULES[0])


def setting(name: str, parameters: Mapping[str, str]) -> str:
    """The value that UCX gets for a setting, from the environment or the backend's parameters; ""
    for its default.
    """
    given = dict(
        each.partition("=")[::2] for each in parameters.get("engine_config", "").split(",")
    )
    return os.environ.get(f"UCX_{name}") or given.get(name, "")


def choose(parameters: Mapping[str, str], has_views: bool, may_leak: bool) -> None:
    """Switch the cache off if that is free or demanded, unless the user has set it or it is too
    late.
    """
    is_wanted = (has_views or not may_leak) and not setting("CUDA_IPC_CACHE", parameters)
    if is_wanted and b"/libuct_cuda" not in Path("/proc/self/maps").read_bytes():
        os.environ["UCX_CUDA_IPC_CACHE"] = "n"


def allows_views(parameters: Mapping[str, str]) -> bool:
    """Making a view waits for UCX's handshake without a limit. Without error handling, there may be
    none.
    """
    return parameters.get("ucx_error_handling_mode") != "none"


def choose_early(options: Mapping[str, Any]) -> None:
    """``choose`` for a later transport with these options. NIXL is not imported: vLLM sets
    variables before that.
    """
    if options.get("backend", "UCX") == "UCX":
        parameters = options.get("parameters") or {}
        found = next(
            iter(metadata.distributions(name=options.get("module") or installed_module())), None
        )
        has_views = (
            found is not None
            and not is_before(found.version, VIEWS_FROM)
            and allows_views(parameters)
        )
        choose(parameters, has_views, options.get("keep_mappings") in (None, True))


def _is_installed(module: str) -> bool:
    try:
        return importlib.util.find_spec(module) is not None
    except ValueError:
        return False
