"""The declarations of the connectors that move KV from prefill to decode, with their proxies."""

from __future__ import annotations

from collections.abc import Mapping
from importlib import import_module
from typing import Final
from unittest.mock import patch

from kvpoll.fuzzing.adapter_options import kvpoll_options, kvpoll_paths
from kvpoll.fuzzing.libraries.device import current_stream
from kvpoll.fuzzing.vllm.declaration import (
    EXTRA,
    MODULE,
    NAME,
    Call,
    Config,
    Connector,
    Options,
    Proxy,
    Site,
)

BLOCKS: Final[dict[str, Config]] = {"kernel_blocks": {}, "blocks_first": {}}
UNEQUAL_BLOCKS: Final[dict[str, Config]] = {"larger_decode_blocks": {}, "larger_prefill_blocks": {}}
MOONCAKE_PORT: Final = 20
"""That of its bootstrap server, above an engine's first."""

OF_THE_SITE: Final = (
    "advertise", "port", "metrics_port", "metrics_host", "ready_port", "trace",
    "bootstrap_server_address",
)  # fmt: skip
"""The keys that name the user's machines and files."""


def at_most(given: Config, limit_s: float, *keys: str) -> Config:
    """Set timeouts, unless shorter ones are given. A longer one would look like a hang or
    a leak.
    """
    found = {key: given.get(key, limit_s) for key in keys}
    return given | {
        key: min(each, limit_s) for key, each in found.items() if isinstance(each, int | float)
    }


class _Transfer(Connector):
    """A built-in connector, whose own checks decide which deployments it runs in."""

    options: Options = {"shape": BLOCKS | UNEQUAL_BLOCKS, "mode": {"saving_partner": {}}}
    pipelines = lags = True
    decode_pipelines = data_parallel = context_parallel = True

    def configure(self, config: Config, site: Site) -> None:
        extra = {key: value for key, value in config[EXTRA].items() if key not in OF_THE_SITE}
        config[EXTRA] = at_most(extra, site.timeout_s, *extra.keys() & {"kv_lease_duration"})


class ConversationProxy(Proxy):
    """Tells prefill where decode keeps the previous turn of a conversation, for half of the
    timeout.
    """

    def __init__(self) -> None:
        self._turns: list[tuple[Call, list[int], Config]] = []

    def prefill(self, call: Call) -> Config:
        params = super().prefill(call) or {}
        for index, (earlier, text, kept) in enumerate(self._turns):
            is_usable = call.t < earlier.t + call.decode.timeout_s / 2 and call.salt == earlier.salt
            if is_usable and len(text) + 1 < len(call.prompt) and call.prompt[: len(text)] == text:
                del self._turns[index]
                return params | kept
        return params

    def finished(self, call: Call, output: list[int], answer: Config | None) -> None:
        if answer and answer.get("remote_num_tokens"):
            self._turns.append(
                (call, (call.prompt + output)[: answer["remote_num_tokens"]], answer)
            )


class ConcurrentProxy(Proxy):
    """Sends both legs at once, with a common ``transfer_id``."""

    is_concurrent = True

    def prefill(self, call: Call) -> Config:
        return {
            "do_remote_decode": True,
            "do_remote_prefill": False,
            "transfer_id": f"xfer-{call.id}",
        }

    def decode(self, call: Call, answer: Config | None) -> Config:
        ids = {"remote_engine_id": call.prefill.engine_id, "transfer_id": f"xfer-{call.id}"}
        return {"do_remote_decode": False, "do_remote_prefill": True, **ids}


class PushProxy(ConcurrentProxy):
    """Tells decode the address of prefill's side channel."""

    def prefill(self, call: Call) -> Config:
        return (Proxy.prefill(self, call) or {}) | super().prefill(call)

    def decode(self, call: Call, answer: Config | None) -> Config:
        site = call.prefill
        address = {
            "remote_host": site.host,
            "remote_port": site.port + site.dp_rank,
            "remote_request_id": call.id,
        }
        return super().decode(call, answer) | address | {"tp_size": site.tp, "pp_size": site.pp}


class MooncakeProxy(ConcurrentProxy):
    """Tells decode the address of prefill's bootstrap server."""

    def decode(self, call: Call, answer: Config | None) -> Config:
        address = f"http://{call.prefill.host}:{call.prefill.port + MOONCAKE_PORT}"
        return super().decode(call, answer) | {"remote_bootstrap_addr": address}


class _Nixl(_Transfer):
    def __init__(self, given: Config) -> None:
        super().__init__(given)
        if given.get("kv_buffer_device", "cpu") == "cpu":
            self.options = {**self.options, "mode": {**self.options["mode"], "host_buffer": {}}}

    def configure(self, config: Config, site: Site) -> None:
        super().configure(config, site)
        config.setdefault("enable_permute_local_kv", "permuted" in site.options)
        config[EXTRA] = at_most(
            config[EXTRA], site.timeout_s, "kv_lease_duration", "decoder_kv_blocks_ttl"
        )


class Nixl(_Nixl):
    """NixlConnector, whose decode reads."""

    config = {NAME: "NixlConnector"}
    proxy = ConversationProxy
    options = {
        "shape": BLOCKS | UNEQUAL_BLOCKS | {"permuted": {}},
        "mode": {
            "saving_partner": {},
            "bidirectional": {"bidirectional_kv_xfer": True, "kv_recompute_threshold": 8},
        },
    }

    def leg_timeout_s(self, config: Config, site: Site) -> float:
        """Return the lease without its last sixth, in which decode declines to read."""
        return super().leg_timeout_s(config, site) * 5 / 6


class NixlPush(_Nixl):
    """NixlPushConnector, whose prefill writes."""

    config = {NAME: "NixlPushConnector"}
    proxy = PushProxy


class Mooncake(_Transfer):
    """MooncakeConnector and MooncakePullConnector."""

    config = {NAME: "MooncakeConnector"}
    proxy = MooncakeProxy


class Kvpoll(_Transfer):
    """kvpoll's own connector."""

    config = {NAME: "KvpollConnector", MODULE: "kvpoll.engines.vllm"}
    options = {**_Transfer.options, "token": {"decode_samples": {"first_token": False}}}
    # Together with the field ``stop_token``, this makes prefill draw its token a second time.
    fields = {"min_tokens": {"min_tokens": 1}}

    def __init__(self, given: Config) -> None:
        super().__init__(given)
        self.options = {**self.options, "path": {each: {} for each in kvpoll_paths(self.extra)}}

    def prepare(self) -> None:
        """Have the connector record its events, which it would skip because the caches are in host
        memory.
        """
        connector = import_module("kvpoll.engines.vllm.connector").KvpollConnector
        # Unlike an assignment, this raises if the method has been renamed.
        patch.object(connector, "_record_event", lambda _: current_stream().record_event()).start()
        # The stub's backend has the CPU's name, but indexes a cache by its axes as a GPU's does.
        vars(import_module("kvpoll.engines.vllm.block_sizes"))["PLAIN_BACKENDS"] += ("CPU_ATTN",)
        # The fuzzer's worker follows a GPU's model runner, so it can continue behind a token.
        vars(import_module("kvpoll.engines.vllm.token_rules"))["WORKERS"] += ("auto",)
        patch("kvpoll.engines.vllm.releases.has_standalone_runner", lambda: False).start()

    def configure(self, config: Config, site: Site) -> None:
        super().configure(config, site)
        if isinstance(numbers := config[EXTRA].get("numbers", {}), dict):
            numbers = at_most(numbers, site.timeout_s, "bootstrap_timeout_s", "waiting_timeout_s")
            if numbers["bootstrap_timeout_s"] == site.timeout_s:
                numbers = at_most(numbers, 0.95 * site.timeout_s, "admission_timeout_s")
        port = site.port + 30
        own = {
            "numbers": numbers,
            "host": site.host,
            "name": f"decode{port}",
            "bootstrap": f"{site.host}:{port}",
        }
        config[EXTRA] = kvpoll_options(site.options, config[EXTRA] | own)


def side_channels(site: Site) -> Mapping[str, str]:
    """vLLM's variables for these connectors. Every engine gets them, because undeclared forks read
    them too.
    """
    return {
        "VLLM_NIXL_SIDE_CHANNEL_PORT": str(site.port),
        "VLLM_MOONCAKE_BOOTSTRAP_PORT": str(site.port + MOONCAKE_PORT),
        "VLLM_MOONCAKE_ABORT_REQUEST_TIMEOUT": str(site.timeout_s),
    }
