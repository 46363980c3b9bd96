"""Completes a user's ``--kv-transfer-config``, and knows which set-ups each connector supports."""

from __future__ import annotations

import copy
from collections.abc import Collection, Iterator
from typing import Any, Final

from kvpoll.spec.source import BadInput
from kvpoll.testing.fuzzing.case import Case, Node, Topology
from kvpoll.testing.fuzzing.playing.engine_cluster import TRANSPORTS, kvpoll_options

Config = dict[str, Any]

NAME, MODULE, EXTRA = "kv_connector", "kv_connector_module_path", "kv_connector_extra_config"
POLICY: Final = "kv_load_failure_policy"
HOST: Final = "127.0.0.1"
ROLES: Final = {"prefill": "kv_producer", "decode": "kv_consumer"}
PARTNER: Final = {NAME: "SavingPartner", MODULE: "kvpoll.testing.fuzzing.vllm.partner", "kv_role": "kv_both"}

FAMILIES: Final = {
    "KvpollConnector": "kvpoll", "NixlPushConnector": "push", "NixlPullConnector": "pull", "NixlConnector": "pull",
    "MooncakeConnector": "mooncake", "MooncakeBaseConnector": "mooncake",
}  # fmt: skip
"""By the name of a connector's class or base class."""


def members(config: Any) -> Iterator[Config]:
    """A configuration, and those inside it if it is a MultiConnector's. Raises BadInput."""
    if not (isinstance(config, dict) and isinstance(config.get(NAME), str)):
        raise BadInput(f'{config!r} names no connector; write it as {{"{NAME}": "NixlConnector"}}')
    if not isinstance(extra := config.setdefault(EXTRA, {}), dict):
        raise BadInput(f"{EXTRA} is {extra!r}; give a JSON object")
    yield config
    if config[NAME] == "MultiConnector":
        if not (isinstance(inner := extra.get("connectors"), list) and inner):
            raise BadInput(f'MultiConnector has no members; list them as "connectors" in {EXTRA}')
        for each in inner:
            yield from members(each)


def kv_heads(options: Collection[str]) -> int:
    """Those of the whole model. With more TP ranks than this, several have the same head."""
    return 1 if "one_head" in options else 4 if "mla" in options or "hybrid_mla" in options else 2


def port(side: str, engine: int) -> int:
    """The first of an engine's hundred ports."""
    return 5600 + 200 * engine + 100 * (side == "decode")


def environment(case: Case, node: Node) -> dict[str, str]:
    """The settings that connectors read from variables."""
    return {
        "VLLM_NIXL_SIDE_CHANNEL_PORT": str(port(node.side, node.engine)),
        "VLLM_MOONCAKE_BOOTSTRAP_PORT": str(port(node.side, node.engine) + 20),
        "VLLM_MOONCAKE_ABORT_REQUEST_TIMEOUT": str(case.timeout_s),
    }


class Connectors:
    """The connectors of both sides. Raises BadInput.

    given: by side. classes: by name, once vLLM has been imported.
    """

    def __init__(self, prefill: Config, decode: Config | None) -> None:
        self.given = {"prefill": copy.deepcopy(prefill), "decode": copy.deepcopy(decode or prefill)}
        self.classes: dict[str, type] = {}
        for side, config in self.given.items():
            for each in members(config):
                if each.get("kv_role") in (None, *ROLES.values()):
                    each["kv_role"] = ROLES[side]
                if each[NAME] == "KvpollConnector":
                    each.setdefault(MODULE, "kvpoll.engines.vllm")
        self.all = [each for config in self.given.values() for each in members(config)]

    def _family(self, config: Config) -> str:
        return next((FAMILIES[c.__name__] for c in self.classes[config[NAME]].__mro__ if c.__name__ in FAMILIES), "")

    @property
    def family(self) -> str:
        """That of the first connector which is in ``FAMILIES``; empty if none is."""
        return next(filter(None, map(self._family, self.all)), "")

    @property
    def title(self) -> str:
        """Their names."""
        return " with ".join(dict.fromkeys(each[NAME] for each in self.all))

    def fixes(self, key: str) -> Any:
        """What the user has given for a key of the configuration or of its extra part, or None."""
        return next((part[key] for each in self.all for part in (each, each[EXTRA]) if key in part), None)

    def may_lag(self, options: Collection[str]) -> bool:
        """Whether a pass may run after the hooks of its step, as on a GPU. Copies by torch would have to lag too."""
        is_known = all(each[NAME] in (*FAMILIES, "MultiConnector") for each in self.all)
        return is_known and "host_buffer" not in options and self.fixes("transfer_mode") != "layerwise"

    def options(self, has_groups: bool) -> tuple[tuple[str, ...], ...]:
        """``Cluster.options``. has_groups: the connectors support several groups of caches."""
        family, is_nixl = self.family, self.family in ("pull", "push")
        modes = ["priorities", *["saving_partner"] * bool(family and "MultiConnector" not in self.classes)]
        modes += ["host_buffer"] * (is_nixl and self.fixes("kv_buffer_device") in (None, "cpu"))
        modes += ["bidirectional"] * (family == "pull" and self.fixes("bidirectional_kv_xfer") is None)
        shapes = ["one_head", *["hybrid_mla"] * has_groups, *["kernel_blocks", "blocks_first"] * bool(family)]
        shapes += ["larger_decode_blocks", "larger_prefill_blocks", "permuted"] * (family == "pull")
        groups = [
            ["window", "window", "mamba", "mamba"] * has_groups + ["mla"],
            ["prefix_cache"],
            ["chunks"],
            ["async_scheduling"],
            ["recompute"] * (self.fixes(POLICY) is None),
            ["no_streaming", "speculation"],
            shapes,
            modes,
            [*TRANSPORTS[1:]] * (family == "kvpoll" and self.fixes("transport") is None),
        ]
        return tuple(tuple(each) for each in groups if each)

    def accepts(self, topology: Topology, options: Collection[str]) -> bool:
        """False for what the connector refuses, and for what the model cannot do."""
        prefill, decode, heads = topology.prefill.tp, topology.decode.tp, kv_heads(options)
        is_split = "mla" not in options and "mamba" not in options
        traits = {
            "pp": topology.prefill.pp > 1,
            "no_mamba": "mamba" not in options,
            "gathers": prefill > decode,
            "gathers_copies": is_split and prefill > max(decode, heads),
            "scatters_copies": is_split and decode > max(prefill, heads),
        }
        has = {self.family, *options, *filter(traits.get, traits)}
        return not any(has.issuperset(each.split()) for each in _REFUSED)

    def engine_id(self, side: str, engine: int, restarts: int) -> str:
        """As in vLLM, a restart changes it unless the user has given one."""
        return f"{side}{engine}-{self.given[side].get('engine_id') or restarts}"

    def complete(self, case: Case, node: Node, restarts: int) -> Config:
        """The configuration of a node's engine."""
        config, options = copy.deepcopy(self.given[node.side]), case.setup.options
        for number, each in enumerate(members(config)):
            each.pop("engine_id", None)
            each["kv_buffer_device"], own_port = "cpu", port(node.side, node.engine) + 40 + 10 * number
            each.setdefault("kv_port", own_port)
            each.setdefault("enable_permute_local_kv", "permuted" in options)
            if "cpu_bytes_to_use" in each[EXTRA]:  # about as small as the pools, so that it evicts
                each[EXTRA]["cpu_bytes_to_use"] = 1 << 18
            each[EXTRA] = _extra(self._family(each), each[EXTRA], case, own_port)
        policy = config.setdefault(POLICY, "recompute" if "recompute" in options else "fail")
        if "saving_partner" in options:
            inner = {"connectors": [config, dict(PARTNER)]}
            config = {NAME: "MultiConnector", "kv_role": config["kv_role"], POLICY: policy, EXTRA: inner}
        return config | {"engine_id": self.engine_id(node.side, node.engine, restarts)}


_REFUSED: Final = (
    "mamba speculation async_scheduling", "mla one_head", "hybrid_mla no_mamba",
    "pp speculation", "pp pull", "pp push mamba",
    "pull gathers_copies", "push gathers_copies", "push scatters_copies", "bidirectional scatters_copies",
    "host_buffer mamba", "host_buffer larger_decode_blocks",
    "larger_decode_blocks gathers", "larger_decode_blocks bidirectional",
    "larger_prefill_blocks no_mamba", "larger_prefill_blocks prefix_cache",
    "permuted bidirectional", "permuted window", "permuted mamba",
)  # fmt: skip
"""Combinations of families, options and the traits in ``Connectors.accepts``."""

_OF_THE_SITE: Final = (
    "advertise", "port", "metrics_port", "metrics_host", "ready_port", "trace", "bootstrap_server_address",
)  # fmt: skip
"""The keys that name the user's machines and files."""


def _extra(family: str, given: Config, case: Case, own_port: int) -> Config:
    options, timeout_s = case.setup.options, case.timeout_s
    given = {key: value for key, value in given.items() if not (family and key in _OF_THE_SITE)}
    if family == "kvpoll":
        if isinstance(numbers := given.get("numbers", {}), dict):
            numbers = _at_most(numbers, timeout_s, "bootstrap_timeout_s", "waiting_timeout_s")
            if numbers["bootstrap_timeout_s"] == timeout_s:
                numbers = _at_most(numbers, 0.95 * timeout_s, "admission_timeout_s")
        own = {"numbers": numbers, "host": HOST, "name": f"decode{own_port}", "bootstrap": f"{HOST}:{own_port}"}
        return kvpoll_options(case.setup, given | own)
    if family in ("pull", "push"):
        turns = {"bidirectional_kv_xfer": True, "kv_recompute_threshold": 8} if "bidirectional" in options else {}
        return _at_most(turns | given, timeout_s, "kv_lease_duration", "decoder_kv_blocks_ttl")
    return _at_most(given, timeout_s, *given.keys() & {"kv_lease_duration"})


def _at_most(given: Config, limit_s: float, *keys: str) -> Config:
    """Set timeouts, unless shorter ones are given. A longer one would look like a hang or a leak."""
    found = {key: given.get(key, limit_s) for key in keys}
    return given | {key: min(each, limit_s) for key, each in found.items() if isinstance(each, int | float)}
