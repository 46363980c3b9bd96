"""Finds the test helpers that patch a name which the installed engine, or kvpoll, does not have.

Python accepts such an assignment, and the test then runs without its fault or its stand-in.
"""

import ast
from importlib import import_module
from pathlib import Path
from pkgutil import resolve_name

from packaging.version import Version
from support.processes import TESTS

from kvpoll.harness import servers

TOOLS_WITH_SERVERS = ("bench/servers", "combinations", "confirm", "day")
FOLDERS = (
    TESTS / "engines",
    *(TESTS / "tools" / name for name in TOOLS_WITH_SERVERS),
    Path(servers.__file__).parent,
)

ADD_NAMES = {
    "host_caches.py": "a row of the combinations fails if its host cache was not used",
    "placing_connector.py": "its test requires the positions that only this patch gives",
    "released_memory.py": "the server would not start, and its control must give wrong tokens",
}
"""The helpers that add names on purpose, and what shows that they have their effect."""

MOONCAKE_SENDER = "sglang.srt.disaggregation.mooncake.conn.MooncakeKVSender"
PREALLOCATION = "sglang.srt.disaggregation.decode.DecodePreallocQueue"
SINCE = {
    f"{PREALLOCATION}.publish_pending_destinations": "1.0.1",
    f"{MOONCAKE_SENDER}.supports_host_tensor_indices": "0.5.23",
    "vllm.v1.sample.ops.topk_topp_sampler.apply_top_k_top_p_cpu": "0.35.0",
}
"""The patches that turn a feature on or off, and the first tested release that has the feature."""


def missing(engine, folders=FOLDERS):
    """Return each such patch of "vllm" or "sglang", as its file and the attribute's name."""
    packages = (f"{engine}.", f"kvpoll.engines.{engine}.", "kvpoll.engines.weights.")
    packages += ("kvpoll.runtime.", "kvpoll.statemachine.")
    found = []
    for folder in folders:
        for path in sorted(folder.rglob("*.py")):
            if path.name in ADD_NAMES:
                continue
            for name in _assigned(ast.parse(path.read_text())):
                if name.startswith(packages) and _is_needed(name, engine) and not _exists(name):
                    found.append(f"{path.name}: {name}")
    return found


def _assigned(module):
    """Yield the full name of each attribute that a module sets on something it has imported."""
    imported = {
        alias.asname or alias.name: f"{node.module}.{alias.name}"
        for node in ast.walk(module)
        if isinstance(node, ast.ImportFrom)
        for alias in node.names
    }
    for node in ast.walk(module):
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store):
            owner, _, attribute = ast.unparse(node).partition(".")
            if owner in imported:
                yield f"{imported[owner]}.{attribute}"


def _is_needed(name, engine):
    """Return whether the installed release should have this name, according to ``SINCE``."""
    # vLLM's CPU wheel has another distribution name, so the module gives the release.
    release = Version(import_module(engine).__version__)
    return name not in SINCE or release >= Version(SINCE[name])


def _exists(name):
    try:
        resolve_name(name)
    except AttributeError:
        return False
    return True
