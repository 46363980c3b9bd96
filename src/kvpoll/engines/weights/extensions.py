"""Refuses extensions, which are the operator's code that an engine runs beside its model.

An extension can write weights at any time, from a thread or through memory that it has shared.
``direct_writes`` finds such a write only in time, since a transfer cannot wait for a reading of all
weights. So the operator has to accept that risk.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from kvpoll.engines.weights import plugins
from kvpoll.spec.source import BadInput

ACCEPTED_BY: Final = frozenset({"extensions", "weights"})
"""Either of these in the option ``skip_checks`` allows extensions."""


class Extension(NamedTuple):
    """Names an extension. ``omitted_by`` is the setting that keeps the engine from loading it."""

    name: str
    omitted_by: str = ""


def of_plugins(loader: plugins.Loader, flags: Mapping[str, str]) -> list[Extension]:
    """Return the extensions among the plugins that an engine loads, with these flags."""
    suspects = plugins.suspects(loader, flags)
    unknown = [name for name, setting in suspects.items() if not setting]
    return [
        Extension(f"the plugin {name} with {setting}")
        if setting
        else Extension(f"the plugin {name}", loader.without(unknown))
        for name, setting in sorted(suspects.items())
    ]


def check(given: Mapping[str, Any], found: Sequence[Extension]) -> None:
    """Raise BadInput for these extensions, unless the options allow them."""
    skipped = given.get("skip_checks", ())
    if not found or not ACCEPTED_BY.isdisjoint(skipped):
        return
    names = "; ".join(extension.name for extension in found)
    text = f"kvpoll cannot see every write of the weights by an extension ({names}). "
    if setting := next((each.omitted_by for each in found if each.omitted_by), ""):
        text += f"To leave out the unknown plugins, set {setting} on this server. "
    raise BadInput(
        f"{text}To allow extensions, give this server the option "
        f'"skip_checks": {json.dumps([*skipped, "extensions"])}. '
        "If one writes parameters directly, also follow the steps in docs/weights.md"
    )
