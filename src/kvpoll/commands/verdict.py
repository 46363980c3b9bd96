"""Prints the violations, what was checked, and the failure causes and latencies of a run."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from kvpoll.commands.screen import Screen, plural, seconds
from kvpoll.sim.campaigns.causes import Cause
from kvpoll.sim.outcomes.cause_text import describe
from kvpoll.sim.outcomes.results import by_count, by_first_violation, percentiles
from kvpoll.sim.outcomes.symptoms import in_words, symptom
from kvpoll.sim.simulator.run import Outcome
from kvpoll.spec.invariants import INVARIANTS, Invariant
from kvpoll.spec.invariants.coverage import Coverage
from kvpoll.spec.trace import Violated


def show_violations(
    first: Mapping[str, Violated],
    counts: Mapping[str, int],
    screen: Screen,
    indent: int = 0,
    known: Mapping[str, Invariant] = INVARIANTS,
) -> None:
    """Print each broken invariant in words, with the evidence of its first violation below it."""
    for name, violation in by_first_violation(first):
        screen.wrap(
            f"{name:<3} {in_words(name, known)} ({plural(counts.get(name, 1), 'time')})",
            indent,
            indent + 4,
        )
        screen.say(
            f"{' ' * indent}    first at {seconds(violation.t)}, {violation.node}: {violation.text}"
        )


def show_reason(
    invariant: str,
    outcome: Outcome,
    screen: Screen,
    *,
    pulls: bool,
    indent: int = 0,
    known: Mapping[str, Invariant] = INVARIANTS,
) -> None:
    """Print what went wrong when an invariant first broke, in the user's terms."""
    violation = outcome.violations[invariant]
    evidence = violation.evidence.plain(outcome.names, pulls=pulls)
    name = outcome.names.get(violation.pair) if violation.pair else None
    is_named_in_evidence = name in evidence.replace(",", " ").split()
    request = f", request {name}" if name and not is_named_in_evidence else ""
    screen.wrap(f"- {symptom(invariant, known)}", indent, indent + 2)
    screen.wrap(
        f"at {seconds(violation.t)}{request}, {violation.node}: {evidence}", indent + 4, indent + 4
    )


def show_causes(causes: Sequence[Cause], screen: Screen, indent: int = 0) -> None:
    """Print the defects behind each violation, with their sources."""
    for paragraph in describe(causes):
        screen.wrap(f"{paragraph.heading}:", indent, indent + 2, "bold")
        for line in paragraph.items:
            screen.wrap(f"* {line}", indent + 2, indent + 4)
        for line in paragraph.remarks:
            screen.wrap(line, indent + 2, indent + 4)
        if paragraph.command:
            screen.say(f"{' ' * indent}  with only that: {paragraph.command}")


def show_checked(
    coverage: Mapping[str, Coverage], scope: str, screen: Screen, *, verbose: bool
) -> None:
    """Print how many invariants checked something ``scope``, such as "on 5 requests"."""
    if not coverage:
        return
    idle = [name for name, counts in coverage.items() if not counts.checked]
    line = f"checked {len(coverage) - len(idle)} of {plural(len(coverage), 'invariant')} {scope}"
    screen.wrap(f"{line}; not exercised: {', '.join(idle)}" if idle else line, 0, 2)
    if verbose:
        show_coverage(coverage, screen)
        warn_of_unchecked(coverage, screen)


def show_coverage(coverage: Mapping[str, Coverage], screen: Screen) -> None:
    """Print how much each invariant checked.

    One that applied an exemption gets a line of its own. The others are grouped by their count.
    """
    names_by_count: dict[tuple[int, str], list[str]] = {}
    lines = []
    for name, counts in coverage.items():
        if exemptions := _exemptions(counts):
            checked = plural(counts.checked, counts.unit.removesuffix("s"))
            lines.append("; ".join([f"{_named([name])}: checked {checked}", *exemptions]))
        elif counts.checked:
            names_by_count.setdefault((counts.checked, counts.unit), []).append(name)
    for (count, unit), names in sorted(names_by_count.items(), reverse=True):
        screen.wrap(f"checked {plural(count, unit.removesuffix('s'))}: {_named(names)}", 0, 2)
    for line in lines:
        screen.wrap(line, 0, 2)


def _exemptions(coverage: Coverage) -> list[str]:
    return [
        f"{effect}: {most_frequent_first(dict(counts))}"
        for effect, counts in (("exempted", coverage.exempted), ("relaxed", coverage.relaxed))
        if counts
    ]


def most_frequent_first(counts: dict[str, int]) -> str:
    """Format names with their counts, as in "timeout 12, aborted 3"."""
    return ", ".join(f"{name} {count:,}" for name, count in by_count(counts).items())


def warn_of_unchecked(coverage: Mapping[str, Coverage], screen: Screen) -> None:
    """Print the invariants that checked nothing, about which the verdict therefore says nothing."""
    idle = [name for name, counts in coverage.items() if not counts.checked]
    if exempt := [name for name in idle if coverage[name].exempted]:
        screen.wrap(f"warning: every request was exempt from {_named(exempt)}", 0, 2)
    if unused := [name for name in idle if not coverage[name].exempted]:
        screen.wrap(f"warning: nothing to check for {_named(unused)}", 0, 2)


def _named(invariants: Sequence[str]) -> str:
    return ", ".join(
        f"{name} {INVARIANTS[name].name}" if name in INVARIANTS else name for name in invariants
    )


def show_view_command(command: str, screen: Screen) -> None:
    """Print `kvpoll view` with the arguments of this `kvpoll run` or `kvpoll validate` command."""
    _program, _subcommand, arguments = command.split(" ", 2)
    screen.say(f"to see it: kvpoll view {arguments}")


def show_answers(causes: dict[str, int], ttft_s: Sequence[float], screen: Screen) -> None:
    """Print the failure causes, and the percentiles of the time to first token."""
    if causes:
        rows = [[cause, f"{count:,}"] for cause, count in by_count(causes).items()]
        screen.table(["first cause of failure", "requests"], rows, right=["requests"])
    figures = [f"{name} {seconds(value)}" for name, value in percentiles(ttft_s).items()]
    screen.say(f"time to first token: {', '.join(figures)}")
