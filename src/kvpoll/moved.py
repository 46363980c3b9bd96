"""Aliases that keep the import paths of earlier releases working after code has moved. New code
uses the new paths.

``kvpoll/__init__.py`` installs an import hook that asks ``find_spec`` about modules that are not on
disk. A module that still exists but lost some names ends with ``__getattr__ = forward(__name__)``.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from importlib import import_module, util
from importlib.abc import Loader
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any, Final

from kvpoll.lazy import import_lazily

TREES: Final = {
    "kvpoll.testing.fuzzing": "kvpoll.fuzzing",
    "kvpoll.staging.harness": "kvpoll.harness.workers",
    "kvpoll.staging": "kvpoll.harness",
}
"""Old package -> its new name, if it moved with everything below it.

The first match counts, so a package comes before its parent. The other tables use the new name.
"""

DOCS: Final = Path(__file__).resolve().parents[2] / "docs"
BUILDERS: Final = {
    "kvpoll.commands.picture": "builders.up_picture",
    "kvpoll.commands.reference": "builders.command_reference",
    "kvpoll.reports.viewer.screenshot": "builders.screenshot",
    **{
        f"{package}.{name}": f"builders.{name}"
        for package in ("kvpoll.reports", "kvpoll.reports.pages")
        for name in ("defect_pages", "engines", "race_list")
    },
    **{
        f"kvpoll.reports.pages.{name}": f"builders.{name}"
        for name in ("day", "exemptions", "invariant_names")
    },
}
"""Old module -> the builder of the manual that it has become. Only a checkout has these."""

PACKAGES: Final = {
    "kvpoll.runtime.cluster": ("kvpoll.harness.cluster", "child config launcher pattern process"),
    "kvpoll.engines.servers": ("kvpoll.harness.servers", "cpu_stubs model server sglang vllm"),
    "kvpoll.sim.mechanisms": (
        "kvpoll.sim.simulator.mechanisms",
        "cluster decode network prefill pull pull_engines router stage transport",
    ),
}
"""Old package -> its new name and its released modules."""

GROUPED: Final = {
    "engines.weights": "checkpoints corners digests file_weights stamps tensors",
    "sim.inputs": (
        "own_invariants released scenario topology triggers workload workload_formats workload_rows"
    ),
    "sim.simulator": "bootstrap cluster collector detectors engines run transport world",
    "statemachine.scheduling": "pins room_choice verdicts",
    "statemachine.hosting": "dp_table probes serials",
    "sim.schedulers": "simulated",
    "sim.campaigns": (
        "campaign mutants plan races ray_campaign replay seed_file seed_store shrink swarm"
    ),
    "sim.outcomes": "catalogue findings results shrunk_text steps symptoms",
    "runtime.api": "endpoint metrics rank_client settings transfer",
    "runtime.hosting": (
        "codec guard host live_watch lookups loop memory outages peer_watch probes silences writes"
    ),
    "runtime.observability": "health metrics_server page_trace trace_file",
    "runtime.operations": "admin metrics_export readiness",
    "runtime.system": "addresses forks linux logs own_host threads",
    "runtime.transports.agents": "agent_peer engine generations nics renewal",
    "runtime.transports.gpu": "bounce cuda_device strided",
    "runtime.transports.plans": "compact memcpy parts ranges whole",
    "runtime.transports.reading": "offers paths reads",
    "runtime.transports.tcp": "payload",
    "runtime.transports.writing": "discards posting writer_thread",
    "reports.drawing": (
        "gauges palette perfetto races reading spacetime style timeline workload_fit"
    ),
    "reports.pages": "diagrams matrix presets",
    "reports.model_checking": "tla tlc",
    "fuzzing.generation": "deployments generator shrinker",
    "fuzzing.playing": "cluster engine_cluster injector player router runner",
    "fuzzing.checks": "memory message_events polls sources tables tags",
    "fuzzing.findings": "causes finding",
    "fuzzing.searching": "search worker",
    "fuzzing.system": "clock forks messages namespace processes rebinding",
    "fuzzing.backend": "backend_driver backend_rank",
}
"""Package -> its modules that were released directly in its parent."""

ENGINES: Final = {
    "sglang": "caches hooks plugin quarantine recompute stages timeouts transfers",
    "vllm": "caches internals metrics timeouts workers",
}
"""Package of ``kvpoll.engines`` -> its modules that were released as ``ENGINE_MODULE``."""

MODULES: Final = {
    **{
        f"kvpoll.{new.rpartition('.')[0]}.{name}": f"kvpoll.{new}.{name}"
        for new, names in GROUPED.items()
        for name in names.split()
    },
    **{
        f"kvpoll.compat.{name}": f"kvpoll.commands.released.{name}"
        for name in ("campaign", "convert", "flags", "saved", "up", "verbs")
    },
    **{
        f"kvpoll.engines.{new}_{name}": f"kvpoll.engines.{new}.{name}"
        for new, names in ENGINES.items()
        for name in names.split()
    },
    **{
        f"kvpoll.runtime.observability.{new.partition('.')[2]}": f"kvpoll.runtime.{new}"
        for new in (
            "api.metrics",
            "hosting.live_watch",
            "system.logs",
            "operations.admin",
            "operations.metrics_export",
            "operations.readiness",
        )
    },
    **{
        f"kvpoll.runtime.transports.{new.replace('.', '_')}": f"kvpoll.runtime.transports.{new}"
        for new in ("nixl.lists", "shm.memory", "shm.or_tcp", "tcp.owner")
    },
    "kvpoll.runtime.transports.open_files": "kvpoll.runtime.system.open_files",
    "kvpoll.engines.vllm.offers": "kvpoll.engines.vllm.sends",
    "kvpoll.engines.dynamo_sglang": "kvpoll.engines.sglang.dynamo",
    "kvpoll.sim.mechanisms.model": "kvpoll.sim.inputs.model",
    "kvpoll.compat.rules": "kvpoll.spec.rule_migration",
    "kvpoll.compat.traces": "kvpoll.spec.trace_migration",
    "kvpoll.compat.scenarios": "kvpoll.sim.inputs.migration",
    "kvpoll.compat.memory_transport": "kvpoll.runtime.transports.memory",
    "kvpoll.commands.incident": "kvpoll.harness.incident",
    "kvpoll.runtime.cluster.staged": "kvpoll.harness.cluster.injection",
    "kvpoll.staging.cluster.staged": "kvpoll.harness.cluster.injection",
    **{
        f"kvpoll.statemachine.ranks.{name}": f"kvpoll.statemachine.{side}.{name}"
        for side, names in (
            ("prefill", "aux_rows backlog chunks decode_ranks inbox registration sender"),
            ("decode", "finder reads receiver successors"),
        )
        for name in names.split()
    },
    "kvpoll.statemachine.ranks.departure": "kvpoll.statemachine.prefill.drain",
    "kvpoll.statemachine.ranks.epochs": "kvpoll.statemachine.prefill.epoch_check",
    "kvpoll.statemachine.ranks.proofs": "kvpoll.statemachine.decode.path_checks",
    "kvpoll.statemachine.ranks.claims": "kvpoll.statemachine.decode.mapping_claims",
    "kvpoll.statemachine.ranks.probes": "kvpoll.statemachine.hosting.probes",
    "kvpoll.statemachine.ranks.router": "kvpoll.sim.schedulers.router",
    "kvpoll.statemachine.ranks.uses": "kvpoll.statemachine.ranks.attempt_numbers",
    "kvpoll.statemachine.ranks.rejections": "kvpoll.statemachine.prefill.conflict_relay",
    "kvpoll.statemachine.ranks.memory_waits": "kvpoll.statemachine.decode.backoff",
    "kvpoll.statemachine.ranks.untold": "kvpoll.statemachine.decode.endings",
    "kvpoll.statemachine.ranks.lockstep": "kvpoll.sim.schedulers.lockstep",
    **{
        f"{old}.{name}": f"{new}.{name}"
        for old, (new, names) in PACKAGES.items()
        for name in names.split()
    },
}
"""Old module -> new module. Both names give the same object, so patching one patches the other."""

RANKS: Final = "kvpoll.statemachine.ranks"

SPLIT: Final = {
    "kvpoll.commands.doctor": ("kvpoll.harness.transport_check", "kvpoll.commands.doctor_hosts"),
    "kvpoll.commands.engine": ("kvpoll.harness.engine_run",),
    "kvpoll.commands.live": ("kvpoll.harness.supervised",),
    "kvpoll.commands.plan": ("kvpoll.sim.campaigns.plan",),
    "kvpoll.commands.released.diagram": ("kvpoll.commands.diagram",),
    "kvpoll.commands.released.verbs": (
        "kvpoll.commands.diagram",
        *(f"kvpoll.commands.released.{name}" for name in ("check", "matrix", "mutants", "report")),
    ),
    "kvpoll.commands.reproduce": ("kvpoll.sim.campaigns.races",),
    "kvpoll.commands.screen": ("kvpoll.harness.signals",),
    "kvpoll.commands.seeds": ("kvpoll.sim.campaigns.campaign", "kvpoll.sim.campaigns.seed_file"),
    "kvpoll.commands.staging": ("kvpoll.harness.real_run", "kvpoll.commands.real"),
    "kvpoll.commands.verdict": ("kvpoll.sim.outcomes.results",),
    "kvpoll.compat.runtime": ("kvpoll.runtime.transports.retired",),
    "kvpoll.engines.weights.stamps": ("kvpoll.engines.weights.comparison",),
    "kvpoll.fuzzing.findings.causes": ("kvpoll.fuzzing.findings.known",),
    "kvpoll.sim.faults": ("kvpoll.sim.inputs.faults", "kvpoll.sim.simulator.injector"),
    "kvpoll.sim.inputs.workload_formats": (
        "kvpoll.sim.inputs.workload_reader",
        "kvpoll.sim.inputs.workload_units",
        "kvpoll.sim.inputs.workload_values",
    ),
    "kvpoll.sim.logs.diagnosis": ("kvpoll.sim.logs.candidates", "kvpoll.sim.logs.consequences"),
    "kvpoll.sim.ordered": (
        "kvpoll.sim.simulator.ordered",
        "kvpoll.sim.simulator.ordered_world",
        "kvpoll.sim.simulator.call_names",
        "kvpoll.sim.inputs.order",
    ),
    "kvpoll.sim.scenario_text": (
        "kvpoll.sim.inputs.scenario_text",
        "kvpoll.sim.outcomes.run_document",
    ),
    "kvpoll.runtime.api.transfer": (
        "kvpoll.runtime.api.prefill_transfer",
        "kvpoll.runtime.api.decode_transfer",
    ),
    "kvpoll.harness.incident": ("kvpoll.harness.incident_result",),
    "kvpoll.runtime.embedded": (
        "kvpoll.statemachine.prefill.sender",
        "kvpoll.statemachine.decode.receiver",
        "kvpoll.statemachine.prefill.backlog",
    ),
    f"{RANKS}.prefill": (
        "kvpoll.statemachine.prefill.sender",
        "kvpoll.statemachine.prefill.backlog",
        "kvpoll.sim.schedulers.prefill",
    ),
    f"{RANKS}.decode": ("kvpoll.statemachine.decode.receiver", "kvpoll.sim.schedulers.decode"),
}
"""Old module -> the modules that now hold some or all of its names."""

RENAMED: Final = {
    "SenderRank": "Sender",
    "ReceiverRank": "Receiver",
    "EmbeddedRank": "Rank",
    "PrefillRank": "PrefillScheduler",
    "DecodeRank": "DecodeScheduler",
    "Described": "Description",
    "TUNING": "RETIRED_OPTIONS",
}
"""Old name -> the name that does its job now."""


def forward(old: str) -> Callable[[str], Any]:
    """A module-level ``__getattr__`` that finds the names which have left the module ``old``."""

    def find(name: str) -> Any:
        if name == "__all__":  # for `from old import *`
            modules = [sys.modules[old], *map(import_lazily, SPLIT[old])]
            return sorted(
                {each for module in modules for each in vars(module) if not each.startswith("_")}
            )
        for home in () if name.startswith("__") else map(import_lazily, SPLIT[old]):
            if RENAMED.get(name, name) in vars(home):
                return vars(home)[RENAMED.get(name, name)]
        raise AttributeError(f"module {old!r} has no attribute {name!r}")

    return find


def find_spec(name: str) -> ModuleSpec | None:
    """The import spec of an old module path, or None if ``name`` is not one."""
    if name in PACKAGES or name in MODULES or name in SPLIT:
        # An old package has an empty search path; with the new one, its modules would be loaded a
        # second time.
        return ModuleSpec(name, _AliasLoader(), is_package=name in PACKAGES)
    if name in BUILDERS and (DOCS / "builders").is_dir():
        if str(DOCS) not in sys.path:
            sys.path.append(str(DOCS))
        return ModuleSpec(name, _AliasLoader())
    new = _in_moved_tree(name)
    found = util.find_spec(new) if new else None
    if found is None:
        return None
    return ModuleSpec(name, _AliasLoader(), is_package=found.submodule_search_locations is not None)


def _in_moved_tree(name: str) -> str | None:
    """The new name of a module in one of ``TREES``, or None for any other module."""
    for old, new in TREES.items():
        if name == old or name.startswith(f"{old}."):
            return new + name.removeprefix(old)
    return None


class _AliasLoader(Loader):
    """Loads an old module path."""

    def exec_module(self, module: ModuleType) -> None:
        old = module.__name__
        if old in MODULES:
            sys.modules[old] = import_module(MODULES[old])
        elif old in BUILDERS:
            sys.modules[old] = import_module(BUILDERS[old])
        elif old in SPLIT:
            vars(module)["__getattr__"] = forward(old)
        elif (new := _in_moved_tree(old)) and not hasattr(module, "__path__"):
            sys.modules[old] = import_module(new)

    def get_code(self, old: str) -> CodeType:
        """What ``python -m`` runs for an old module."""
        new = MODULES.get(old) or BUILDERS.get(old) or _in_moved_tree(old) or SPLIT[old][0]
        return compile(
            f"import runpy; runpy.run_module({new!r}, run_name='__main__', alter_sys=True)",
            old,
            "exec",
        )
