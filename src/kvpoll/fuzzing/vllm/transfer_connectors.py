"""The declarations of the connectors that move KV from prefill to decode, with their proxies."""

from __future__ import annotations

from collections.abc import Mapping
from importlib import import_module
from typing import Final, NamedTuple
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
KVPOLL_PORT: Final = 30
"""The ports of their bootstrap servers, as offsets from an engine's first port."""

SITE_KEYS: Final = (
    "advertise", "port", "metrics_port", "metrics_host", "ready_port", "trace",
    "bootstrap_server_address",
)  # fmt: skip
"""The keys that name the user's machines and files, and so are dropped."""


def at_most(given: Config, limit_s: float, *keys: str) -> Config:
    """Return a configuration with these timeouts, unless it has shorter ones.

    A longer one would look like a hang or a leak.
    """
    limited = dict(given)
    for key in keys:
        timeout_s = given.get(key, limit_s)
        if isinstance(timeout_s, int | float):  # The connector may reject any other value.
            limited[key] = min(timeout_s, limit_s)
    return limited


class _Transfer(Connector):
    """A built-in connector, whose own checks decide which deployments it runs in."""

    options: Options = {"shape": BLOCKS | UNEQUAL_BLOCKS, "mode": {"saving_partner": {}}}
    pipelines = True
    decode_pipelines = True
    data_parallel = True
    context_parallel = True
    lags = True

    def configure(self, config: Config, site: Site) -> None:
        extra = {key: value for key, value in config[EXTRA].items() if key not in SITE_KEYS}
        if "kv_lease_duration" in extra:
            extra = at_most(extra, site.timeout_s, "kv_lease_duration")
        config[EXTRA] = extra


class _Turn(NamedTuple):
    """A served call whose KV decode keeps. params: tell prefill where that is."""

    call: Call
    tokens: list[int]
    params: Config

    def is_continued_by(self, call: Call) -> bool:
        is_fresh = call.t < self.call.t + call.decode.timeout_s / 2
        has_new_tokens = len(call.prompt) > len(self.tokens) + 1
        is_prefix = call.prompt[: len(self.tokens)] == self.tokens
        return is_fresh and call.salt == self.call.salt and has_new_tokens and is_prefix


class ConversationProxy(Proxy):
    """Tells prefill where decode keeps a conversation's previous turn, for half of the timeout."""

    def __init__(self) -> None:
        self._turns: list[_Turn] = []

    def prefill(self, call: Call) -> Config:
        params = super().prefill(call) or {}
        for index, turn in enumerate(self._turns):
            if turn.is_continued_by(call):
                del self._turns[index]
                return params | turn.params
        return params

    def finished(self, call: Call, output: list[int], answer: Config | None) -> None:
        if answer and answer.get("remote_num_tokens"):
            kept_tokens = (call.prompt + output)[: answer["remote_num_tokens"]]
            self._turns.append(_Turn(call, kept_tokens, answer))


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
    """What NIXL's two connectors have in common."""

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
        self.options = {**self.options, "path": {path: {} for path in kvpoll_paths(self.extra)}}

    def prepare(self) -> None:
        """Make the connector treat the fuzzer's worker as a GPU's."""
        connector = import_module("kvpoll.engines.vllm.connector").KvpollConnector
        # It would record no events, because the caches are in host memory. Unlike an assignment,
        # this patch raises if the method has been renamed.
        patch.object(connector, "_record_event", lambda _: current_stream().record_event()).start()
        # The stub's backend has the CPU's name, but indexes a cache by its axes as a GPU's does.
        vars(import_module("kvpoll.engines.vllm.block_sizes"))["PLAIN_BACKENDS"] += ("CPU_ATTN",)
        # The fuzzer's worker follows a GPU's model runner, so it can continue behind a token.
        vars(import_module("kvpoll.engines.vllm.token_rules"))["WORKERS"] += ("auto",)
        patch("kvpoll.engines.vllm.releases.has_standalone_runner", lambda: False).start()

    def configure(self, config: Config, site: Site) -> None:
        super().configure(config, site)
        numbers = config[EXTRA].get("numbers", {})
        if isinstance(numbers, dict):
            numbers = at_most(numbers, site.timeout_s, "bootstrap_timeout_s", "waiting_timeout_s")
            if numbers["bootstrap_timeout_s"] == site.timeout_s:
                # Admission must still time out before the bootstrap does.
                numbers = at_most(numbers, 0.95 * site.timeout_s, "admission_timeout_s")
        port = site.port + KVPOLL_PORT
        of_site = {
            "numbers": numbers,
            "host": site.host,
            "name": f"decode{port}",
            "bootstrap": f"{site.host}:{port}",
        }
        config[EXTRA] = kvpoll_options(site.options, config[EXTRA] | of_site)


def side_channels(site: Site) -> Mapping[str, str]:
    """Return vLLM's variables for the side channels of these connectors.

    Every engine gets them, because an undeclared fork of a connector reads them too.
    """
    return {
        "VLLM_NIXL_SIDE_CHANNEL_PORT": str(site.port),
        "VLLM_MOONCAKE_BOOTSTRAP_PORT": str(site.port + MOONCAKE_PORT),
        "VLLM_MOONCAKE_ABORT_REQUEST_TIMEOUT": str(site.timeout_s),
    }
