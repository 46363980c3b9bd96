"""Joins a user's ``--kv-transfer-config`` with the declarations of the connectors in it."""

from __future__ import annotations

import copy
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any, Final

from kvpoll.fuzzing import limits
from kvpoll.fuzzing.architecture import WINDOWED
from kvpoll.fuzzing.case import SIDES, Case, Topology
from kvpoll.fuzzing.libraries import modules
from kvpoll.fuzzing.playing.cluster import cannot_run
from kvpoll.fuzzing.virtual import packages
from kvpoll.fuzzing.vllm import catalogue, shapes
from kvpoll.fuzzing.vllm.declaration import (
    EXTRA,
    HOST,
    MODULE,
    NAME,
    Cache,
    Config,
    Connector,
    Proxy,
    Site,
)
from kvpoll.fuzzing.vllm.transfer_connectors import Kvpoll, side_channels
from kvpoll.spec.source import BadInput

POLICY, MULTI = "kv_load_failure_policy", "MultiConnector"
ROLES: Final = {"prefill": "kv_producer", "decode": "kv_consumer"}
PARTNER: Final = {
    NAME: "SavingPartner",
    MODULE: "kvpoll.fuzzing.vllm.partner",
    "kv_role": "kv_both",
}

COMBINABLE: Final = frozenset(
    {
        "no_streaming", "speculation", "priorities", "saving_partner", "host_buffer",
        "bidirectional", "one_head", "hybrid_mla", "blocks_first", "context_parallel", "arc",
        "store_threshold", "sync_loads", "fixed_engine_id",
    }
)  # fmt: skip
"""``Cluster.combinable``."""


def members(config: Any) -> Iterator[Config]:
    """A configuration, and those inside it if it is a MultiConnector's. Raises BadInput."""
    if not (isinstance(config, dict) and isinstance(config.get(NAME), str)):
        raise BadInput(f'{config!r} names no connector; write it as {{"{NAME}": "NixlConnector"}}')
    if not isinstance(extra := config.setdefault(EXTRA, {}), dict):
        raise BadInput(f"{EXTRA} is {extra!r}; give a JSON object")
    yield config
    if config[NAME] == MULTI:
        if not (isinstance(inner := extra.get("connectors"), list) and inner):
            raise BadInput(f'MultiConnector has no members; list them as "connectors" in {EXTRA}')
        for each in inner:
            yield from members(each)


def _leaves(config: Config) -> list[Config]:
    return [each for each in members(config) if each[NAME] != MULTI]


def _refuse(name: str, lacks: str | None) -> None:
    if lacks:
        raise cannot_run(name, lacks)


class Connectors:
    """The connectors of both sides. own: the user's declarations. Raises BadInput.

    given: the configuration of each side. After ``load``, classes: by name; declared: those of each
    side's connectors.
    """

    def __init__(
        self, prefill: Config, decode: Config | None, own: Sequence[type[Connector]] = ()
    ) -> None:
        self.given = {"prefill": copy.deepcopy(prefill), "decode": copy.deepcopy(decode or prefill)}
        self.configs = [each for config in self.given.values() for each in members(config)]
        self.classes: dict[str, type] = {}
        self.declared: dict[str, list[Connector]] = {}
        self._own = {each.config[NAME]: each for each in own}
        for name in self._own.keys() - {each[NAME] for each in self.configs if each[NAME] != MULTI}:
            raise BadInput(
                f"the declaration of {name} is unused; declare the members of the configuration"
            )
        for each in self.configs:
            if each[NAME] == Kvpoll.config[NAME]:
                each.setdefault(MODULE, Kvpoll.config[MODULE])
            if each[NAME] not in self._own and not each.get(MODULE):
                _refuse(each[NAME], catalogue.LACKING.get(each[NAME]))

    def load(self, find: Callable[[Config], type]) -> None:
        """Import the connectors over their stand-ins, and choose their declarations. Raises
        BadInput.
        """
        for kind in (*dict.fromkeys(catalogue.DECLARED.values()), *self._own.values()):
            # a class shows only after its import which connector it derives from
            modules.provide(kind.libraries)
        self.classes = {
            each[NAME]: find(each | {"kv_role": each.get("kv_role") or "kv_both"})
            for each in self.configs
        }
        self.declared = {
            side: list(map(self._declare, _leaves(self.given[side]))) for side in SIDES
        }
        for each in self.all:
            _refuse(each.given[NAME], each.lacks)
        for each in {type(each): each for each in self.all}.values():
            each.prepare()

    def adopt_packages(self) -> None:
        """Give each process its own state in the packages of outside connectors, but not in their
        stand-ins.
        """
        outside = [each for each in self.classes.values() if not catalogue.is_built_in(each)]
        names = {each.__module__.partition(".")[0] for each in outside}
        shared = {type(each).__module__ for each in self.all}
        for each in self.all:
            names.update(each.private_packages)
            shared.update(each.shared_modules, each.libraries)
            shared.update(getattr(library, "__name__", "") for library in each.libraries.values())
        if names:
            packages.adopt(names, shared)

    def _declare(self, config: Config) -> Connector:
        if config[NAME] in self._own:
            return self._own[config[NAME]](config)
        kind = self.classes[config[NAME]]
        names = [each.__name__ for each in kind.__mro__ if catalogue.is_built_in(each)]
        for name in names:
            _refuse(config[NAME], catalogue.LACKING.get(name))
        found = next(filter(None, map(catalogue.DECLARED.get, names)), Connector)(config)
        found.lags &= catalogue.is_built_in(kind)  # a subclass may copy with torch
        return found

    @property
    def all(self) -> list[Connector]:
        """The declarations of both sides."""
        return [each for side in SIDES for each in self.declared[side]]

    @property
    def caches(self) -> list[Cache]:
        """Those of them that are caches."""
        return [each for each in self.all if isinstance(each, Cache)]

    @property
    def proxy(self) -> type[Proxy]:
        """That of the first transfer connector. A declared one comes before an unknown one."""
        return min(
            self.all, key=lambda each: (isinstance(each, Cache), type(each) is Connector)
        ).proxy

    @property
    def title(self) -> str:
        """Their names."""
        return " with ".join(dict.fromkeys(each[NAME] for each in self.configs))

    def with_required(self, options: Collection[str]) -> frozenset[str]:
        """The options of a case, and those that are always on."""
        return frozenset(options).union(*(each.required for each in self.all))

    @property
    def may_lag(self) -> bool:
        """Whether a pass may run after the hooks of its step, as on a GPU. Copies by torch would
        have to lag too.
        """
        return all(each.lags for each in self.all)

    def options(self, has_groups: bool) -> tuple[tuple[str, ...], ...]:
        """``Cluster.options``. has_groups: the connectors support several groups of caches."""
        hybrids = [
            "window",
            "window",
            *(f"window+{each}" for each in WINDOWED),
            *["mamba"] * 3,
            "mamba+window",
        ]
        groups = {
            "model": hybrids * has_groups + ["mla"] * (1 + has_groups),
            **{name: [name] for name in ("prefix_cache", "chunks", "async_scheduling")},
            "policy": ["recompute"] * all(POLICY not in each for each in self.configs),
            "output": ["no_streaming", "speculation"],
            "shape": ["one_head", *["hybrid_mla"] * has_groups],
            "mode": ["priorities"],
        }
        has_given_id = any("engine_id" in config for config in self.given.values())
        if not has_given_id and self.caches != self.all:
            groups["mode"].append("fixed_engine_id")
        fixed = {*self.with_required(()), *["saving_partner"] * (MULTI in self.classes)}
        for each in self.all:
            for group, options in each.options.items():
                groups[group] = [
                    *groups.get(group, ()),
                    *(name for name in options if name not in groups.get(group, ())),
                ]
                fixed |= {name for name, extra in options.items() if extra.keys() & each.extra}
        if all(declared.context_parallel for declared in self.all):
            groups["model"].append("mla+context_parallel")
        shaped = [each.options.get("shape", {}) for each in self.all]
        fixed |= {
            name for each in shaped for name in each if not all(name in other for other in shaped)
        }
        return tuple(
            filter(
                None,
                (tuple(name for name in group if name not in fixed) for group in groups.values()),
            )
        )

    def accepts(self, topology: Topology, options: Collection[str]) -> bool:
        """Return whether all declarations accept a deployment."""
        return all(declared.accepts(topology, self.with_required(options)) for declared in self.all)

    def conflicts(self, topology: Topology, options: Collection[str]) -> dict[str, limits.Conflict]:
        """Return the conflicts of a deployment. The keys of a configuration are features too."""
        options = self.with_required(options)
        present = limits.features(topology, options) | shapes.head_features(topology, options)
        scopes = {limits.VLLM}
        for declared in self.all:
            present.update(f"key {key}" for key, value in declared.extra.items() if value)
            bases = (base for base in type(declared).__mro__ if issubclass(base, Connector))
            scopes.update(
                base.config.get(NAME, "") for base in bases if catalogue.is_built_in(base)
            )
        present.update(f"the connector {name}" for name in scopes)
        return limits.conflicts_in(scopes, present)

    def site(
        self, case: Case, side: str, engine: int, dp_rank: int, restarts: int, folder: str
    ) -> Site:
        """Where an engine runs after so many restarts."""
        sizes = case.topology.engine(side)
        # By default, vLLM draws a new id at each start.
        suffix = "fixed" if "fixed_engine_id" in case.setup.options else restarts
        engine_id = f"{side}{engine}-{self.given[side].get('engine_id') or suffix}"
        return Site(
            side=side,
            engine_id=f"{engine_id}_dp{dp_rank}" if sizes.dp > 1 else engine_id,
            host=HOST,
            port=(5700 if side == "decode" else 5600) + 200 * engine,
            tp=sizes.tp,
            pp=sizes.pp,
            options=self.with_required(case.setup.options),
            timeout_s=case.timeout_s,
            pages=case.setup.pages(side),
            page_bytes=shapes.page_bytes(case, side),
            folder=folder,
            dp_rank=dp_rank,
        )

    def environment(self, site: Site) -> dict[str, str]:
        """The environment variables of an engine."""
        parts = side_channels(site), *(each.environment(site) for each in self.declared[site.side])
        return {name: value for each in parts for name, value in each.items()}

    def variables(self, site: Site) -> dict[str, str]:
        """Those of ``environment`` that a real server needs. Caches have no side channels."""
        found = self.environment(site)
        unused = side_channels(site) if self.caches == self.all else {}
        layout = {"VLLM_SSM_CONV_STATE_LAYOUT": "DS"} if "mamba" in site.options else {}
        return layout | {name: value for name, value in found.items() if unused.get(name) != value}

    def leg_timeout_s(self, site: Site) -> float:
        """Return how long an engine's connectors wait for the other leg of a request."""
        # A saving partner comes last, and has no declaration.
        configs = _leaves(self.complete(site, is_alone=False))
        pairs = zip(self.declared[site.side], configs, strict=False)
        return min(declared.leg_timeout_s(config, site) for declared, config in pairs)

    def complete(self, site: Site, is_alone: bool) -> Config:
        """The configuration of an engine."""
        config, options = copy.deepcopy(self.given[site.side]), site.options
        leaves = list(zip(_leaves(config), self.declared[site.side], strict=True))
        for each, declared in leaves:
            if isinstance(declared, Cache):
                each.setdefault("kv_role", "kv_both")
        for number, each in enumerate(members(config)):
            each.pop("engine_id", None)
            each["kv_buffer_device"] = "cpu"
            each["kv_role"] = (
                "kv_both" if is_alone or each.get("kv_role") == "kv_both" else ROLES[site.side]
            )
            each.setdefault("kv_port", site.port + 40 + 10 * number)
        for each, declared in leaves:
            for group in declared.options.values():
                for name in sorted(options & group.keys()):
                    each[EXTRA] = copy.deepcopy(group[name]) | each[EXTRA]
            declared.configure(each, site)
        policy = config.setdefault(POLICY, "recompute" if "recompute" in options else "fail")
        if "saving_partner" in options:
            inner = {"connectors": [config, dict(PARTNER)]}
            config = {NAME: MULTI, "kv_role": config["kv_role"], POLICY: policy, EXTRA: inner}
        return config | {"engine_id": site.engine_id}
