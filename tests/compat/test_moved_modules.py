"""Module paths and names of release 0.1.0 keep working after the code has moved."""

from __future__ import annotations

import pickle
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

import pytest
from support import processes

from kvpoll.moved import BUILDERS, MODULES

LINES = (
    (Path(__file__).with_name("released") / "module-names.txt")
    .read_text(encoding="utf-8")
    .splitlines()
)
RELEASED_PATHS = {line.split()[0] for line in LINES} | {"kvpoll.compat.runtime", *MODULES}
RELEASED_PATHS |= BUILDERS.keys()

PUBLIC_NAMES = {
    "kvpoll.engines.sglang_plugin": ("register",),
    "kvpoll.runtime.bootstrap": (
        "BootstrapClient",
        "BootstrapServer",
        "Limits",
        "RankInfo",
        "Topology",
    ),
    "kvpoll.runtime.transports.memory": ("Fabric", "Fault", "MemoryTransport"),
}
"""The public names of modules that have moved or load lazily. Other names may change
(docs/compatibility.md).
"""

NEED_AN_ENGINE = {
    f"kvpoll.engines.servers.{name}" for name in ("cpu_stubs", "model", "sglang", "vllm")
}
NEED_AN_ENGINE |= {
    f"kvpoll.engines.sglang_{name}"
    for name in ("caches", "recompute", "stages", "timeouts", "transfers")
}
NEED_AN_ENGINE |= {
    f"kvpoll.engines.vllm_{name}" for name in ("caches", "internals", "metrics", "workers")
}
NEED_AN_ENGINE |= {"kvpoll.fuzzing.backend_rank", "kvpoll.engines.vllm.offers"}


@pytest.mark.parametrize("old", sorted((RELEASED_PATHS | PUBLIC_NAMES.keys()) - NEED_AN_ENGINE))
def test_a_released_path_imports_and_has_its_public_names(old: str) -> None:
    module = import_module(old)
    assert [name for name in PUBLIC_NAMES.get(old, ()) if not hasattr(module, name)] == []
    assert not hasattr(module, "no_such_name")
    if old in MODULES:
        assert module is import_module(MODULES[old]) and module.__spec__.name == MODULES[old]


@pytest.mark.parametrize("old", sorted(NEED_AN_ENGINE))
def test_a_module_that_needs_an_engine_is_found(old: str) -> None:
    assert find_spec(old) is not None and find_spec(MODULES[old]) is not None


@pytest.mark.parametrize("name", ["api", "case", "causes", "findings.causes", "vllm.proxy"])
def test_the_fuzzer_is_also_where_it_was_released(name: str) -> None:
    released = import_module(f"kvpoll.testing.fuzzing.{name}")
    assert released is import_module(f"kvpoll.fuzzing.{name}")
    assert find_spec("kvpoll.testing.fuzzing.nothing") is None


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("incident", "incident"),
        ("cluster.launcher", "cluster.launcher"),
        ("cluster.staged", "cluster.injection"),
        ("harness.worker", "workers.worker"),
        ("servers.server", "servers.server"),
    ],
)
def test_the_harness_is_also_where_it_was_released(old: str, new: str) -> None:
    assert import_module(f"kvpoll.staging.{old}") is import_module(f"kvpoll.harness.{new}")
    assert find_spec("kvpoll.staging.nothing") is None


def test_every_form_of_import_works_in_a_fresh_process() -> None:
    program = """
import kvpoll.runtime.cluster.child
from kvpoll.runtime.cluster import config
from kvpoll.commands import incident, staging
from kvpoll.commands.plan import *
from kvpoll.commands.staging import *
print(kvpoll.runtime.cluster.child.Child.__module__, config.__name__, prepare.__module__, plan_of.__module__)
print(Staging is staging.Staging, incident.Result.__module__)
"""
    done = processes.run(processes.python("-c", program))
    expected = "harness.cluster.child harness.cluster.config sim.campaigns.plan commands.plan True harness.incident_result"
    assert (done.stdout.replace("kvpoll.", "").split(), done.stderr) == (expected.split(), "")


@pytest.mark.parametrize(
    "old",
    [
        "runtime.cluster.child",
        "engines.servers.server",
        "commands.incident",
        "commands.staging",
        "staging.servers.server",
        "staging.harness.ports",
        "staging.cluster.staged",
    ],
)
def test_python_m_runs_an_old_path(old: str) -> None:
    done = processes.run(processes.python("-m", f"kvpoll.{old}"), forked=True)
    assert (done.returncode, done.stderr) == (0, "")


def test_a_pickle_that_names_an_old_path_loads() -> None:
    assert pickle.loads(b"ckvpoll.commands.plan\nPlan\n.") is import_module("kvpoll.sim.plan").Plan


@pytest.mark.parametrize("name", ["kvpoll.commands.nothing", "kvpoll.runtime.cluster.nothing"])
def test_a_module_that_never_existed_is_still_not_found(name: str) -> None:
    with pytest.raises(ModuleNotFoundError, match=name):
        import_module(name)
