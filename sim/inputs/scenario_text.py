"""Converts between the text of a scenario file and its data as a dictionary.

The shrinker and the stateful tests edit or generate this data. Writing it and reading it back gives
the same run.
"""

from __future__ import annotations

import dataclasses
import textwrap
from collections.abc import Iterable
from typing import Any, Final

import tomli_w

from kvpoll.sim.inputs.faults import FOR_EVER_S, Fault
from kvpoll.sim.inputs.scenario import Scenario, parse_scenario
from kvpoll.spec.protocol import Protocol
from kvpoll.spec.source import Source

WIDTH: Final = 116
"""The column at which comments and the story are wrapped."""

Document = dict[str, Any]
"""The content of a scenario file as parsed TOML."""


def fault_entry(fault: Fault) -> dict[str, Any]:
    """Return a fault as a ``[[fault]]`` table.

    It names every parameter, so that a new default in a later release does not change the fault.
    """
    entry: dict[str, Any] = {"kind": fault.kind.name, "target": fault.target}
    if fault.trigger is not None:
        entry["trigger"] = dict(fault.trigger)
    if fault.at_s or fault.trigger is None:
        entry["at_s"] = fault.at_s
    if fault.for_s < FOR_EVER_S:
        entry["for_s"] = fault.for_s
    return entry | dict(fault.parameters)


def read(document: Document, protocol: Protocol, name: str = "case") -> Scenario:
    """Validate a document as a scenario. Raises BadInput.

    The document's own defects replace known ones of the same name.
    """
    own_names = document.get("defect", ())
    others = {key: defect for key, defect in protocol.defects.items() if key not in own_names}
    protocol = dataclasses.replace(protocol, defects=others)
    return parse_scenario(Source(f"{name}.toml", write(document)), protocol, name)


def write(document: Document, remarks: Iterable[str] = ()) -> str:
    """Return the text of a scenario file. ``remarks`` become comment lines at its head."""
    if "story" in document:
        story = " ".join(document["story"].split())
        document = document | {"story": "".join(f"{line}\n" for line in _wrapped(story))}
    text = tomli_w.dumps(document, multiline_strings=True)
    comments = [f"# {line}".rstrip() for remark in remarks for line in _wrapped(remark)]
    if not comments:
        return text
    return "\n".join(comments) + "\n\n" + text


def _wrapped(paragraph: str) -> list[str]:
    """Split a paragraph into lines. An indented one is a command, and stays on one line."""
    if paragraph.startswith(" "):
        return [paragraph]
    return textwrap.wrap(paragraph, WIDTH, break_long_words=False, break_on_hyphens=False)
