"""Carries the settings of an engine's built-in connectors over to kvpoll's options
(``docs/recipes.md``).

Each one is translated, or named in a warning. The transport is never inferred: both servers must
have the same one, and their recipes may differ. This module imports no engine.
"""

from __future__ import annotations

import difflib
import json
import os
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

from kvpoll.engines import options
from kvpoll.runtime import transports
from kvpoll.runtime.system.addresses import WILDCARDS, is_loopback, is_own
from kvpoll.spec.adapters import ADAPTERS
from kvpoll.spec.protocol import load
from kvpoll.spec.source import BadInput

VARIABLE: Final = "KVPOLL_OPTIONS"
"""Holds the options in SGLang."""

VLLM_SWITCHES: Final = ("group_by_heads", "first_token", "ignore_min_tokens", "tokenize_once")
VLLM_ONLY: Final = ("bootstrap", *VLLM_SWITCHES)

MISSPELT_SIMILARITY: Final = 0.75
"""One wrong letter in the shortest options, such as ``host``, leaves this similarity."""

MISPLACED_SIMILARITY: Final = 0.85
"""This limit is higher, because the timeouts of all connectors have similar names."""

OWN_PREFIXES: Final = ("kvpoll", "secret_", "token_", "bootstrap_", "transport_")
"""A key such as ``secret_path`` is a guess at one of kvpoll's options, and must not be dropped."""


class Translation(NamedTuple):
    """Declares how a setting of a built-in connector becomes one of kvpoll's options.

    * option: the option's path. One below ``options`` belongs to the transport, and is set only if
      that lists it in its property ``carried_options``.
    * convert: turns the setting's value into the option's.
    """

    option: str
    convert: Callable[[Any], object] = lambda value: value


class Recipe(NamedTuple):
    """Holds the completed options, and warnings for the settings that have no effect."""

    options: dict[str, Any]
    warnings: list[str]


Rules = Mapping[str, Translation | str | None]
"""By a pattern for a setting's name: its translation, the reason why it is not used, or None if it
still has its effect. The first match applies, and of two settings for one option the earlier wins.
"""


def _parameters(value: object) -> dict[str, str]:
    table = json.loads(value) if isinstance(value, str) else value
    if not isinstance(table, dict):
        raise ValueError("give a JSON object")
    return {name: str(setting) for name, setting in table.items()}


def _only_backend(names: object) -> str:
    if not isinstance(names, list) or len(names) != 1:
        raise ValueError('kvpoll uses one backend of NIXL; give a list such as ["UCX"]')
    return str(names[0])


ADVERTISE: Final = Translation("advertise")
NICS: Final = Translation("options.nics")
PROTOCOL: Final = Translation("options.protocol")
PARAMETERS: Final = Translation("options.parameters", convert=_parameters)
LEASE: Final = Translation("numbers.bootstrap_timeout_s", convert=float)

THREADS: Final = "each peer has a thread of its own"
HEARTBEATS: Final = "heartbeats find peers that have failed or returned"
BOOTSTRAP: Final = "set the option bootstrap on prefill"
NO_COUNTERPART: Final = "it has no such setting"

SGLANG: Final[Rules] = {
    "--disaggregation-ib-device": NICS,
    "MOONCAKE_PROTOCOL": PROTOCOL,
    "SGLANG_DISAGGREGATION_NIXL_BACKEND": Translation("options.backend"),
    "SGLANG_DISAGGREGATION_NIXL_BACKEND_PARAMS": PARAMETERS,
    "SGLANG_HOST_IP": ADVERTISE,
    "HOST_IP": ADVERTISE,
    "SGLANG_LOCAL_IP_NIC": "set the option advertise, or SGLANG_HOST_IP",
    # ``sglang/timeouts.py`` reads these.
    "SGLANG_DISAGGREGATION_((BOOTSTRAP|WAITING)_TIMEOUT|HEARTBEAT_(INTERVAL|MAX_FAILURE))": None,
    "SGLANG_DISAGGREGATION_FORCE_QUERY_PREFILL_DP_RANK|SGLANG_(MOONCAKE_)?CUSTOM_MEM_POOL": None,
    "SGLANG_DISAGGREGATION_SAMPLING_MASK_.*": None,  # SGLang's scheduler reads these.
    # These belong to expert parallelism.
    "SGLANG_(MOONCAKE|NIXL)_EP_.*|SGLANG_MORI_.*(EP_|MOE|DISPATCH|COMBINE|RECV).*": None,
    "SGLANG_DISAGGREGATION_(THREAD_POOL|QUEUE)_SIZE": THREADS,
    "SGLANG_DISAGGREGATION_.*_RELEASE.*": (
        "pages are held until no write can reach them, and never freed on a timer"
    ),
    "SGLANG_DISAGGREGATION_ALL_CP_RANKS_TRANSFER": "the first CP rank sends",
    "SGLANG_(ENABLE_)?FAILED_SESSION_.*": HEARTBEATS,
    "SGLANG_((DISAGG_)?STAGING|PLB_SCATTER|(ENABLE_)?NIXL_KV_PACK).*": (
        "it gathers slices in buffers of its own"
    ),
    "SGLANG_(DISAGGREGATION|MOONCAKE|NIXL|MORI)_.*": NO_COUNTERPART,
}

VLLM: Final[Rules] = {
    "device_name": NICS,
    "mooncake_protocol": PROTOCOL,
    "backends": Translation("options.backend", convert=_only_backend),
    "ucx_backend_params": PARAMETERS,
    "kv_lease_duration": LEASE,
    "VLLM_(NIXL|MOONCAKE)_ABORT_REQUEST_TIMEOUT": LEASE,
    "transfer_timeout_s": Translation("numbers.waiting_timeout_s", convert=float),
    "VLLM_NIXL_SIDE_CHANNEL_HOST": ADVERTISE,
    "VLLM_HOST_IP": ADVERTISE,
    "VLLM_NIXL_SIDE_CHANNEL_PORT|VLLM_MOONCAKE_BOOTSTRAP_PORT|bootstrap_server_address": BOOTSTRAP,
    "num_threads|num_workers": THREADS,
    "engine_ttl": HEARTBEATS,
    "bidirectional_kv_xfer|decoder_kv_blocks_ttl|kv_recompute_threshold": (
        "KV moves only from prefill to decode"
    ),
    "enforce_handshake_compat": (
        "the servers are always compared; see the options model and skip_checks"
    ),
    "kv_buffer_device": (
        "the transport tcp copies through the host, and the others register the cache itself"
    ),
    "enable_permute_local_kv|canonical_kv": "it asks vLLM for the same cache layout on both sides",
    "layerwise_transfer_interval|mamba_checkpoint_backoff": NO_COUNTERPART,
    "push_registration_timeout|transfer_mode": NO_COUNTERPART,
    "tent_config|preferred_segment|VLLM_(NIXL|MOONCAKE)_.*": NO_COUNTERPART,
}


def json_object(text: str, where: str) -> dict[str, Any]:
    """Parse options. Raises BadInput, whose message names their source as ``where``."""
    try:
        given = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise BadInput(f"{where} is no JSON: {error}") from None
    if not isinstance(given, dict):
        raise BadInput(f'{where} is no JSON object; give {{"NAME": VALUE, ...}}')
    return given


def of_sglang(given: Mapping[str, Any], ib_device: str | None) -> Recipe:
    """Check and complete the options of an SGLang server. Raises BadInput."""
    options.check(given, VARIABLE)
    return from_sglang({"transport": ADAPTERS["sglang"].transport, **given}, ib_device)


def of_vllm(extra: Mapping[str, Any], **settings: object) -> Recipe:
    """Check and complete vLLM's ``kv_connector_extra_config``. Raises BadInput."""
    own, theirs = split_vllm({"transport": ADAPTERS["vllm"].transport, **extra})
    options.check(own, "kv_connector_extra_config", *VLLM_ONLY)
    for name in VLLM_SWITCHES:
        if not isinstance(own.get(name, False), bool):
            raise BadInput(f"{name} is {own[name]!r}; write true or false, without quotes")
    known = {name: value for name, value in theirs.items() if _is_built_in(name)}
    recipe = carry_over(own, known | settings, VLLM)
    unknown = sorted(theirs.keys() - known.keys())
    if unknown:
        recipe.warnings.append(_warning(unknown, NO_COUNTERPART))
    return recipe


def from_sglang(given: Mapping[str, Any], ib_device: str | None) -> Recipe:
    """Complete checked options from SGLang's variables and ``--disaggregation-ib-device``.

    Raises BadInput.
    """
    return carry_over(given, {"--disaggregation-ib-device": ib_device}, SGLANG)


def split_vllm(extra: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Split ``kv_connector_extra_config`` into kvpoll's options and those of other connectors.

    vLLM's connectors ignore a key that they do not know, so recipes keep keys of forks and of
    earlier releases. A key that resembles one of kvpoll's counts as kvpoll's, and fails its check.
    """
    own = {}
    theirs = {}
    for name, value in extra.items():
        if not _is_built_in(name) and _is_meant_for_kvpoll(name):
            own[name] = value
        else:
            theirs[name] = value
    return own, theirs


def _is_built_in(name: str) -> bool:
    return any(re.fullmatch(pattern, name) for pattern in VLLM)


def _is_meant_for_kvpoll(name: str) -> bool:
    """Return whether a key is one of kvpoll's, even if it is misspelt, cut short or misplaced."""
    typed = name.strip().casefold()
    top_level = (*options.OPTIONS, *VLLM_ONLY)
    if typed.startswith(OWN_PREFIXES) or any(option.startswith(typed) for option in top_level):
        return True
    if difflib.get_close_matches(typed, top_level, cutoff=MISSPELT_SIMILARITY):
        return True
    # These belong below ``numbers`` or ``options``.
    nested = list(load().numbers)
    for kind in transports.NAMES:
        nested += transports.option_names(kind)
    return bool(difflib.get_close_matches(typed, nested, cutoff=MISPLACED_SIMILARITY))


def _warning(names: Sequence[str], reason: str) -> str:
    return f"kvpoll does not use {', '.join(names)}: {reason}"


def carry_over(given: Mapping[str, Any], settings: Mapping[str, object], rules: Rules) -> Recipe:
    """Complete checked options from these settings and the environment.

    What was given wins. Raises BadInput.
    """
    found = {
        name: value for name, value in {**os.environ, **settings}.items() if value not in (None, "")
    }
    own = dict(given)
    unused: dict[str, list[str]] = {}
    for pattern, rule in {**rules, **_library_rules(own)}.items():
        for name in sorted(filter(re.compile(pattern).fullmatch, found)):
            value = found.pop(name)
            reason = _translate(own, name, value, rule) if isinstance(rule, Translation) else rule
            if reason:
                unused.setdefault(reason, []).append(name)
    return Recipe(
        options=own,
        warnings=[_warning(names, reason) for reason, names in unused.items()],
    )


def _translate(own: dict[str, Any], name: str, value: Any, rule: Translation) -> str | None:
    """Set the option for one setting, or return the reason against it."""
    if rule is ADVERTISE:
        if value == options.host(own) or value == own.get("advertise"):
            return None
        reason = _against_advertising(own, value)
        if reason:
            return reason
    group, _, key = rule.option.rpartition(".")
    if group == "options":
        declared = _declared_properties(own)
        takers = [kind for kind in reversed(declared) if key in declared[kind].carried_options]
        reason = _needs(own, takers)
        if reason:
            return reason
    table = dict(own.get(group, {})) if group else own
    try:
        converted = rule.convert(value)
    except (TypeError, ValueError) as error:
        raise BadInput(f"{name} is {value!r}: {error}") from None
    if table.setdefault(key, converted) != converted:
        return f"the option {key} is already {table[key]!r}"
    if group:
        own[group] = table
    return None


def _declared_properties(own: Mapping[str, Any]) -> dict[str, transports.Properties]:
    """Return the properties of the built-in transports, and of the chosen one."""
    declared = {}
    for kind in (*transports.NAMES, str(own["transport"])):
        with suppress(BadInput):  # An unknown transport is reported when it is created.
            declared[kind] = transports.properties_of(kind)
    return declared


def _library_rules(own: Mapping[str, Any]) -> Rules:
    """Return rules that warn about the variables of a transfer library which is not in use."""
    readers: dict[str, list[str]] = {}
    for kind, properties in _declared_properties(own).items():
        if properties.library_variables:
            readers.setdefault(properties.library_variables, []).append(kind)
    return {pattern: _needs(own, kinds) for pattern, kinds in readers.items()}


def _needs(own: Mapping[str, Any], kinds: Sequence[str]) -> str | None:
    """Return why a setting for these transports has no effect, or None if one is in use."""
    if own["transport"] in kinds:
        return None
    return f"the option transport is {own['transport']}, not {' or '.join(kinds)}"


def _against_advertising(own: Mapping[str, Any], host: str) -> str | None:
    """Return why a variable's host must not be advertised, or None.

    A variable never makes kvpoll listen elsewhere. Launchers may copy the first node's value to all
    nodes.
    """
    if options.host(own) not in WILDCARDS:
        return f"it listens on {options.host(own)}; to change that, set the option host"
    if is_loopback(host) or not is_own(host):
        return "other machines do not reach this one at that address; set the option advertise"
    return None
