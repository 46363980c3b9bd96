"""Joins a user's ``--kv-transfer-config`` with the declarations of the connectors in it."""

from __future__ import annotations

import copy
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Final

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

POLICY: Final = "kv_load_failure_policy"
MULTI: Final = "MultiConnector"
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
"""See ``Cluster.combinable``."""

HYBRID_MODELS: Final = (
    "window",
    "window",
    *(f"window+{variant}" for variant in WINDOWED),
    "mamba",
    "mamba",
    "mamba",
    "mamba+window",
)
"""The models with several cache groups. A choice that is repeated is drawn more often."""

FIRST_PORTS: Final = {"prefill": 5600, "decode": 5700}
SECOND_ENGINE_PORTS: Final = 200
"""How far the ports of a side's second engine are above those of its first."""


def members(config: object) -> Iterator[Config]:
    """Yield a configuration, and those inside it if it is a MultiConnector's. Raises BadInput."""
    if not (isinstance(config, dict) and isinstance(config.get(NAME), str)):
        raise BadInput(f'{config!r} names no connector; write it as {{"{NAME}": "NixlConnector"}}')
    extra = config.setdefault(EXTRA, {})
    if not isinstance(extra, dict):
        raise BadInput(f"{EXTRA} is {extra!r}; give a JSON object")
    yield config
    if config[NAME] != MULTI:
        return
    inner_configs = extra.get("connectors")
    if not (isinstance(inner_configs, list) and inner_configs):
        raise BadInput(f'MultiConnector has no members; list them as "connectors" in {EXTRA}')
    for inner in inner_configs:
        yield from members(inner)


def _leaves(config: Config) -> list[Config]:
    return [member for member in members(config) if member[NAME] != MULTI]


def _refuse_if_lacking(name: str, lacks: str | None) -> None:
    if lacks:
        raise cannot_run(name, lacks)


class Connectors:
    """The connectors of both sides. own: the user's declarations. Raises BadInput.

    * given: the configuration of each side.
    * configs: those two, and all that are nested in them.
    * classes: after ``load``, vLLM's class for each connector's name.
    * declared: after ``load``, the declarations of each side's connectors.
    """

    def __init__(
        self, prefill: Config, decode: Config | None, own: Sequence[type[Connector]] = ()
    ) -> None:
        self.given = {"prefill": copy.deepcopy(prefill), "decode": copy.deepcopy(decode or prefill)}
        self.configs = [member for config in self.given.values() for member in members(config)]
        self.classes: dict[str, type] = {}
        self.declared: dict[str, list[Connector]] = {}
        self._own = {declaration.config[NAME]: declaration for declaration in own}
        used = {config[NAME] for config in self.configs} - {MULTI}
        for name in self._own.keys() - used:
            raise BadInput(
                f"the declaration of {name} is unused; declare the members of the configuration"
            )
        for config in self.configs:
            name = config[NAME]
            if name == Kvpoll.config[NAME]:
                config.setdefault(MODULE, Kvpoll.config[MODULE])
            if name not in self._own and not config.get(MODULE):
                _refuse_if_lacking(name, catalogue.LACKING.get(name))

    def load(self, import_class: Callable[[Config], type]) -> None:
        """Import the connectors over their stand-ins, and choose declarations. Raises BadInput."""
        # Only after its import does a class show what it derives from, so provide all stand-ins.
        for declaration in (*dict.fromkeys(catalogue.DECLARED.values()), *self._own.values()):
            modules.provide(declaration.libraries)
        self.classes = {}
        for config in self.configs:
            with_role = config | {"kv_role": config.get("kv_role") or "kv_both"}
            self.classes[config[NAME]] = import_class(with_role)
        for side in SIDES:
            self.declared[side] = [self._declare(config) for config in _leaves(self.given[side])]
        for declared in self.all:
            _refuse_if_lacking(declared.given[NAME], declared.lacks)
        one_of_each_class = {type(declared): declared for declared in self.all}
        for declared in one_of_each_class.values():
            declared.prepare()

    def adopt_packages(self) -> None:
        """Give each process its own state in outside connectors, but not in their stand-ins."""
        outside = [found for found in self.classes.values() if not catalogue.is_built_in(found)]
        private = {connector.__module__.partition(".")[0] for connector in outside}
        shared = {type(declared).__module__ for declared in self.all}
        for declared in self.all:
            private.update(declared.private_packages)
            shared.update(declared.shared_modules, declared.libraries)
            stand_ins = declared.libraries.values()
            shared.update(getattr(module, "__name__", "") for module in stand_ins)
        if private:
            packages.adopt(private, shared)

    def _declare(self, config: Config) -> Connector:
        """Return the user's declaration, or that of the nearest built-in base class."""
        name = config[NAME]
        if name in self._own:
            return self._own[name](config)
        connector = self.classes[name]
        bases = [base.__name__ for base in connector.__mro__ if catalogue.is_built_in(base)]
        for base in bases:
            _refuse_if_lacking(name, catalogue.LACKING.get(base))
        known = [catalogue.DECLARED[base] for base in bases if base in catalogue.DECLARED]
        declared = known[0](config) if known else Connector(config)
        if not catalogue.is_built_in(connector):
            declared.lags = False  # A subclass may copy with torch.
        return declared

    @property
    def all(self) -> list[Connector]:
        """The declarations of both sides."""
        return [declared for side in SIDES for declared in self.declared[side]]

    @property
    def caches(self) -> list[Cache]:
        """The declarations that are caches."""
        return [declared for declared in self.all if isinstance(declared, Cache)]

    @property
    def has_only_caches(self) -> bool:
        """Whether no connector transfers KV from prefill to decode."""
        return self.caches == self.all

    @property
    def proxy(self) -> type[Proxy]:
        """The proxy of the first transfer connector. A declared one comes before an unknown one."""

        def precedence(declared: Connector) -> tuple[bool, bool]:
            is_unknown = type(declared) is Connector
            return isinstance(declared, Cache), is_unknown

        return min(self.all, key=precedence).proxy

    @property
    def title(self) -> str:
        """The names of the connectors."""
        return " with ".join(dict.fromkeys(config[NAME] for config in self.configs))

    @property
    def may_lag(self) -> bool:
        """Whether a pass may run after the hooks of its step, as on a GPU.

        That is wrong for a connector that copies with torch, because its copies would not lag.
        """
        return all(declared.lags for declared in self.all)

    def with_required(self, options: Collection[str]) -> frozenset[str]:
        """Return the options of a case, and those that are always on."""
        return frozenset(options).union(*(declared.required for declared in self.all))

    # -- what cases may contain

    def options(self, has_groups: bool) -> tuple[tuple[str, ...], ...]:
        """Return ``Cluster.options``. has_groups: the connectors support several cache groups."""
        groups = self._engine_options(has_groups)
        for declared in self.all:
            for group, options in declared.options.items():
                choices = groups.setdefault(group, [])
                choices += [name for name in options if name not in choices]
        if all(declared.context_parallel for declared in self.all):
            groups["model"].append("mla+context_parallel")
        fixed = self._fixed_options()
        varied = []
        for choices in groups.values():
            remaining = tuple(name for name in choices if name not in fixed)
            if remaining:
                varied.append(remaining)
        return tuple(varied)

    def _engine_options(self, has_groups: bool) -> dict[str, list[str]]:
        """Return vLLM's own options, by group. The order decides which cases a seed draws."""
        has_given_policy = any(POLICY in config for config in self.configs)
        groups = {
            "model": [*HYBRID_MODELS, "mla", "mla"] if has_groups else ["mla"],
            "prefix_cache": ["prefix_cache"],
            "chunks": ["chunks"],
            "async_scheduling": ["async_scheduling"],
            "policy": [] if has_given_policy else ["recompute"],
            "output": ["no_streaming", "speculation"],
            "shape": ["one_head", "hybrid_mla"] if has_groups else ["one_head"],
            "mode": ["priorities"],
        }
        has_given_id = any("engine_id" in config for config in self.given.values())
        if not has_given_id and not self.has_only_caches:
            groups["mode"].append("fixed_engine_id")
        return groups

    def _fixed_options(self) -> set[str]:
        """Return the options that are not varied: always on, set by the user, or unsupported."""
        fixed = set(self.with_required(()))
        if MULTI in self.classes:
            fixed.add("saving_partner")
        for declared in self.all:
            for options in declared.options.values():
                fixed |= {name for name, extra in options.items() if extra.keys() & declared.extra}
        # A shape is the engine's, so every connector must support it.
        shapes_of = [set(declared.options.get("shape", {})) for declared in self.all]
        return fixed | (set.union(*shapes_of) - set.intersection(*shapes_of))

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
            for base in type(declared).__mro__:
                if issubclass(base, Connector) and catalogue.is_built_in(base):
                    scopes.add(base.config.get(NAME, ""))
        present.update(f"the connector {name}" for name in scopes)
        return limits.conflicts_in(scopes, present)

    # -- one engine

    def site(
        self, case: Case, side: str, engine: int, dp_rank: int, restarts: int, folder: str
    ) -> Site:
        """Return where an engine runs after so many restarts."""
        sizes = case.topology.engine(side)
        # By default, vLLM draws a new id at each start.
        suffix = "fixed" if "fixed_engine_id" in case.setup.options else restarts
        engine_id = f"{side}{engine}-{self.given[side].get('engine_id') or suffix}"
        return Site(
            side=side,
            engine_id=f"{engine_id}_dp{dp_rank}" if sizes.dp > 1 else engine_id,
            host=HOST,
            port=FIRST_PORTS[side] + SECOND_ENGINE_PORTS * engine,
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
        """Return the environment variables of an engine."""
        variables = dict(side_channels(site))
        for declared in self.declared[site.side]:
            variables.update(declared.environment(site))
        return variables

    def variables(self, site: Site) -> dict[str, str]:
        """Return the variables that a real server needs. Caches need no side channels."""
        unused = side_channels(site) if self.has_only_caches else {}
        needed = {"VLLM_SSM_CONV_STATE_LAYOUT": "DS"} if "mamba" in site.options else {}
        for name, value in self.environment(site).items():
            if unused.get(name) != value:
                needed[name] = value
        return needed

    def leg_timeout_s(self, site: Site) -> float:
        """Return how long an engine's connectors wait for the other leg of a request."""
        # A saving partner comes last, and has no declaration.
        configs = _leaves(self.complete(site, is_alone=False))
        pairs = zip(self.declared[site.side], configs, strict=False)
        return min(declared.leg_timeout_s(config, site) for declared, config in pairs)

    def complete(self, site: Site, is_alone: bool) -> Config:
        """Return an engine's configuration: the user's, with its roles, ports and options."""
        config = copy.deepcopy(self.given[site.side])
        leaves = list(zip(_leaves(config), self.declared[site.side], strict=True))
        for leaf, declared in leaves:
            if isinstance(declared, Cache):
                leaf.setdefault("kv_role", "kv_both")
        for number, member in enumerate(members(config)):
            member.pop("engine_id", None)
            member["kv_buffer_device"] = "cpu"
            has_both_roles = is_alone or member.get("kv_role") == "kv_both"
            member["kv_role"] = "kv_both" if has_both_roles else ROLES[site.side]
            member.setdefault("kv_port", site.port + 40 + 10 * number)
        for leaf, declared in leaves:
            for group in declared.options.values():
                for name in sorted(site.options & group.keys()):
                    leaf[EXTRA] = copy.deepcopy(group[name]) | leaf[EXTRA]
            declared.configure(leaf, site)
        policy = config.setdefault(POLICY, "recompute" if "recompute" in site.options else "fail")
        if "saving_partner" in site.options:
            extra = {"connectors": [config, dict(PARTNER)]}
            config = {NAME: MULTI, "kv_role": config["kv_role"], POLICY: policy, EXTRA: extra}
        return config | {"engine_id": site.engine_id}
