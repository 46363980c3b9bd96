"""Finds the user's settings that the engine of a profile does not offer.

A model takes any value. If the engine has it in its code, no operator can apply the result.
"""

from __future__ import annotations

from typing import Final

from kvpoll.spec.protocol import REFERENCE, Profile, Protocol, base_of

OF_VLLM: Final = ("kv_lease_s",)
"""NixlConnector calls it ``kv_lease_duration``."""

SHARING_A_VARIABLE: Final = ("heartbeat_max_silent",)
"""SGLang has one limit for this and ``heartbeat_max_failure``."""


def not_offered(protocol: Protocol, profile: Profile) -> dict[str, str]:
    """Return a sentence for each such setting, by its name."""
    base = protocol.profile(base_of(profile.name))
    if base.name == REFERENCE:
        return {}
    if base["transfer"] == "pull":
        engine, offered = "vLLM", {*OF_VLLM}
    else:
        variables = {name: each.env for name, each in protocol.numbers.items()}
        variables |= {name: each.env for name, each in protocol.decisions.items()}
        engine, offered = "SGLang", {*SHARING_A_VARIABLE, *filter(variables.get, variables)}
    return {
        name: (
            f"{engine} has no setting for {name}={value}; "
            f"a server that {base.name} models would need a change of its code"
        )
        for name, value in profile.chosen.items()
        if name not in profile.declared_timers and value != base[name] and name not in offered
    }
