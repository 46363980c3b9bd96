"""Prints the violations, what was checked, and the failure causes and latencies of a run."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from kvpoll.commands.screen import HOLDS, VIOLATED, Screen, plural, seconds
from kvpoll.moved import forward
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
    for name, found in by_first_violation(first):
        screen.wrap(
            f"{name:<3} {in_words(name, known)} ({plural(counts.get(name, 1), 'time')})",
            indent,
            indent + 4,
        )
        screen.say(f"{' ' * indent}    first at {seconds(found.t)}, {found.node}: {found.text}")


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
    found = outcome.violations[invariant]
    seen = found.evidence.plain(outcome.names, pulls=pulls)
    name = outcome.names.get(found.pair) if found.pair else None
    request = f", request {name}" if name and name not in seen.replace(",", " ").split() else ""
    screen.wrap(f"- {symptom(invariant, known)}", indent, indent + 2)
    screen.wrap(f"at {seconds(found.t)}{request}, {found.node}: {seen}", indent + 4, indent + 4)


def show_checked(
    coverage: Mapping[str, Coverage], scope: str, screen: Screen, *, verbose: bool
) -> None:
    """Print how many invariants checked something ``scope``, such as "on 5 requests"."""
    if not coverage:
        return
    idle = [name for name, each in coverage.items() if not each.checked]
    line = f"checked {len(coverage) - len(idle)} of {plural(len(coverage), 'invariant')} {scope}"
    screen.wrap(f"{line}; not exercised: {', '.join(idle)}" if idle else line, 0, 2)
    if verbose:
        show_coverage(coverage, screen)
        warn_of_unchecked(coverage, screen)


def report_untested(messages: Sequence[str], screen: Screen, *, is_error: bool) -> int:
    """Print what a command has left untested, and return the exit status for that."""
    if messages and is_error:
        screen.error(*(f"--require-checked: {text}" for text in messages))
        return VIOLATED
    screen.warn(*messages)
    return HOLDS


def show_coverage(coverage: Mapping[str, Coverage], screen: Screen) -> None:
    """Print how much each invariant checked: one line for each that applied an exemption, and the
    others by count.
    """
    plain: dict[tuple[int, str], list[str]] = {}
    lines = []
    for name, each in coverage.items():
        applied = [
            f"{effect}: "
            + ", ".join(
                f"{exemption} {count:,}" for exemption, count in by_count(dict(counts)).items()
            )
            for effect, counts in (("exempted", each.exempted), ("relaxed", each.relaxed))
            if counts
        ]
        if applied:
            lines.append(
                "; ".join(
                    [f"{_named([name])}: checked {plural(each.checked, each.unit[:-1])}", *applied]
                )
            )
        elif each.checked:
            plain.setdefault((each.checked, each.unit), []).append(name)
    for (count, unit), names in sorted(plain.items(), reverse=True):
        screen.wrap(f"checked {plural(count, unit[:-1])}: {_named(names)}", 0, 2)
    for line in lines:
        screen.wrap(line, 0, 2)


def warn_of_unchecked(coverage: Mapping[str, Coverage], screen: Screen) -> None:
    """Print the invariants that checked nothing, about which the verdict therefore says nothing."""
    for is_exempt, text in (
        (True, "every request was exempt from"),
        (False, "nothing to check for"),
    ):
        names = [
            name
            for name, each in coverage.items()
            if not each.checked and bool(each.exempted) == is_exempt
        ]
        if names:
            screen.wrap(f"warning: {text} {_named(names)}", 0, 2)


def _named(invariants: Sequence[str]) -> str:
    return ", ".join(
        f"{name} {INVARIANTS[name].name}" if name in INVARIANTS else name for name in invariants
    )


def show_view_command(command: str, screen: Screen) -> None:
    """Print the `kvpoll view` command with the same arguments as this `kvpoll run` or `kvpoll
    validate` command.
    """
    screen.say(f"to see it: kvpoll view {command.split(' ', 2)[2]}")


def show_answers(causes: dict[str, int], ttft_s: Sequence[float], screen: Screen) -> None:
    """Print the failure causes, and the percentiles of the time to first token."""
    if causes:
        rows = [[cause, f"{count:,}"] for cause, count in by_count(causes).items()]
        screen.table(["first cause of failure", "requests"], rows, right=["requests"])
    found = percentiles(ttft_s)
    screen.say(
        "time to first token: "
        + ", ".join(f"{name} {seconds(value)}" for name, value in found.items())
    )


__getattr__ = forward(__name__)
