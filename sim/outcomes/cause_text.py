"""Words the causes of violations, in the same way for the terminal and for the page."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from kvpoll.sim.campaigns.causes import Cause, source_of
from kvpoll.spec.defects import Defect


class Paragraph(NamedTuple):
    """One cause in words.

    * items: one line for each of its defects and settings.
    * remarks: sentences on other causes, and on the limits of the search.
    * command: repeats the run with only the items, or "".
    """

    heading: str
    items: list[str]
    remarks: list[str]
    command: str


def describe(causes: Sequence[Cause]) -> list[Paragraph]:
    """Return a paragraph for each cause. Invariants with the same cause share one."""
    groups: list[list[Cause]] = []
    for cause in causes:
        for group in groups:
            if replace(cause, invariant=group[0].invariant) == group[0]:
                group.append(cause)
                break
        else:
            groups.append([cause])
    return [paragraph_of(group[0], [cause.invariant for cause in group]) for group in groups]


def paragraph_of(cause: Cause, invariants: Sequence[str] = ()) -> Paragraph:
    """Word one cause, of its own invariant or of these."""
    broken = ", ".join(invariants) or cause.invariant
    items = [_line_of(defect) for defect in cause.defects]
    items += [f"the setting {setting}" for setting in cause.settings]
    remarks = []
    needed = [defect.name for defect in cause.defects if defect.name in cause.needed]
    fixed = " or ".join(name for name in needed if name not in cause.leave_outage)
    if fixed and cause.among > 1:
        scope = "this run" if cause.until_s is None else f"the first {cause.until_s:.0f} s"
        remarks.append(f"Fixing just {fixed} makes {broken} hold in {scope}.")
    if cause.leave_outage:
        names = " or ".join(cause.leave_outage)
        remarks.append(f"Fixing just {names} is not enough: the outage remains.")
    remarks += [_alternative(cause, defects) for defects in cause.alternatives]
    if cause.until_s is not None:
        remarks.append(f"The run is long, so each trial ended after about {cause.until_s:.0f} s.")
    if not cause.is_minimal:
        remarks.append("The search has reached its limit. Use `kvpoll shrink` to shorten the run.")
    return Paragraph(f"Cause of {broken}, {_finding(cause)}", items, remarks, cause.command)


def _finding(cause: Cause) -> str:
    count = len(cause.defects)
    if not cause.is_minimal:
        return f"narrowed down to {count} of the profile's {cause.among} defects"
    if cause.settings and not cause.defects:
        return "found by experiment (none of the profile's defects)"
    if not cause.defects:
        return "found by experiment (none of the profile's defects; the reference breaks it too)"
    if cause.among == 1:
        return "found by experiment"
    together = ", together" if count > 1 else ""
    return f"found by experiment ({count} of the profile's {cause.among} defects{together})"


def _alternative(cause: Cause, defects: Sequence[Defect]) -> str:
    """Word another set of defects by how it differs from the cause."""
    added = " together with ".join(_line_of(each) for each in defects if each not in cause.defects)
    replaced = [each.name for each in cause.defects if each not in defects]
    if len(replaced) == len(cause.defects):
        return f"A second cause, which needs a fix of its own: {added}"
    return f"It also breaks with this defect in place of {' and '.join(replaced)}: {added}"


def _line_of(defect: Defect) -> str:
    return f"{defect.name}: {defect.title} ({source_of(defect)})"
