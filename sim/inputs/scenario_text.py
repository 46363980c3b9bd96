"""Converts between the text of a scenario file and its data as a dictionary.

The shrinker and the stateful tests edit or generate this data. Writing it and reading it back gives
the same run.
"""

from __future__ import annotations

import dataclasses
import textwrap
from collections.abc import Iterable
from typing import Any

import tomli_w

from kvpoll.sim.inputs.faults import FOR_EVER_S, Fault
from kvpoll.sim.inputs.scenario import Scenario, parse_scenario
from kvpoll.spec.protocol import Protocol
from kvpoll.spec.source import Source

WIDTH = 116

Document = dict[str, Any]
"""The content of a scenario file as parsed TOML."""


def fault_entry(fault: Fault) -> dict[str, Any]:
    """A fault as a ``[[fault]]`` table. It names every parameter, so that a new default does not
    change it.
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
    """Validate a document as a scenario. Its own defects replace known ones of the same name.
    Raises BadInput.
    """
    known = {
        key: defect
        for key, defect in protocol.defects.items()
        if key not in document.get("defect", ())
    }
    protocol = dataclasses.replace(protocol, defects=known)
    return parse_scenario(Source(f"{name}.toml", write(document)), protocol, name)


def write(document: Document, remarks: Iterable[str] = ()) -> str:
    """The text of a scenario file. ``remarks`` become comment lines at its head."""
    comments = "".join(
        f"# {line}".rstrip() + "\n" for remark in remarks for line in _wrapped(remark)
    )
    story = (
        {"story": "\n".join([*_wrapped(" ".join(document["story"].split())), ""])}
        if "story" in document
        else {}
    )
    return f"{comments}\n".lstrip("\n") + tomli_w.dumps(document | story, multiline_strings=True)


def _wrapped(remark: str) -> list[str]:
    """Wrap a comment. An indented one is a command, and stays on one line."""
    whole = remark.startswith(" ")
    return (
        [remark]
        if whole
        else textwrap.wrap(remark, WIDTH, break_long_words=False, break_on_hyphens=False)
    )
