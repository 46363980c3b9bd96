"""``kvpoll run``: one scenario with one seed or many. By default, ten minutes with every fault."""

from __future__ import annotations

import argparse
import contextlib
import shlex
from dataclasses import replace
from pathlib import Path
from typing import Final

from kvpoll import sim
from kvpoll.commands import seeds
from kvpoll.commands.options import (
    PROFILE_HELP,
    add_changes,
    add_checks,
    add_engine,
    add_profile,
    add_real,
    add_require_checked,
    add_seed,
    add_verbose,
    check_dependent_options,
    counted,
    lasting,
)
from kvpoll.commands.plan import doubts, plan_of
from kvpoll.commands.screen import (
    INTERRUPTED,
    Screen,
    plural,
)
from kvpoll.commands.status import exit_status
from kvpoll.commands.verdict import (
    most_frequent_first,
    show_answers,
    show_checked,
    show_reason,
    show_view_command,
    show_violations,
)
from kvpoll.sim.campaigns.campaign import require_seed_count
from kvpoll.sim.campaigns.plan import FAULT_MODES, MAIN, SWARM, Prepared, prepare
from kvpoll.sim.campaigns.swarm import draw_swarm
from kvpoll.sim.inputs.faults import FOR_EVER_S, Fault
from kvpoll.sim.inputs.workload_formats import TIME_UNITS
from kvpoll.sim.outcomes.results import (
    by_count,
    by_time,
    deviations,
    in_order,
    unlisted,
    unlisted_messages,
)
from kvpoll.sim.outcomes.run_checks import conclude_run
from kvpoll.sim.outcomes.symptoms import with_names
from kvpoll.sim.simulator.run import Outcome, Run
from kvpoll.spec.conclusion import Conclusion
from kvpoll.spec.file_access import create_text
from kvpoll.spec.source import BadInput

LISTED: Final = 3
"""The most faults, and the most violations, that are described without --verbose."""


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the options of ``kvpoll run``."""
    add_arguments(parser)
    add_require_checked(parser)
    add_verbose(
        parser,
        "also show every fault, violation and seed, what each invariant checked, and timings",
    )
    parser.add_argument(
        "--record", metavar="FILE", help="write the trace as JSON lines (one seed only)"
    )
    parser.add_argument(
        "--against",
        metavar="PROFILE",
        help=(
            "run the same seeds under this baseline too, and report only what differs; "
            "--defect, --set and --hooks change it, and only a new violation fails"
        ),
    )
    parser.add_argument(
        "--invariant",
        metavar="ID",
        action="append",
        default=[],
        dest="hunted",
        help="with --swarm --first: hunt only for this invariant (repeatable)",
    )
    _add_seeds_options(parser)
    add_real(parser)
    add_engine(parser)


def _add_seeds_options(parser: argparse.ArgumentParser) -> None:
    many = parser.add_argument_group("many seeds")
    many.add_argument(
        "--seeds",
        metavar="N",
        type=counted,
        help=(
            "run N seeds in parallel, starting at --seed "
            "(with --first: at most N, and by default 256 or more)"
        ),
    )
    many.add_argument(
        "--jobs",
        metavar="N",
        type=counted,
        help="number of worker processes (default: one per core)",
    )
    many.add_argument(
        "--store", metavar="FILE", help="save finished seeds in this file and resume from it"
    )
    many.add_argument(
        "--backend",
        choices=("local", "ray"),
        help=(
            "where seeds run: local processes (default), "
            "or the Ray cluster in RAY_ADDRESS or on this machine"
        ),
    )


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the options that determine a run. The command that repeats a run has no others."""
    parser.add_argument(
        "scenario",
        nargs="?",
        default=MAIN,
        metavar="SCENARIO",
        help=f"scenario name or path (default: {MAIN})",
    )
    add_profile(parser, None, PROFILE_HELP)
    add_changes(parser)
    add_checks(parser)
    add_seed(parser)
    parser.add_argument(
        "--trace",
        metavar="FILE",
        help=(
            "take the requests from this workload file "
            "(Mooncake, Azure, BurstGPT, ...; CSV or JSON, may be gzipped)"
        ),
    )
    parser.add_argument(
        "--trace-fields",
        metavar="TIME,INPUT,OUTPUT",
        help=(
            "names of the workload file's fields for time, prompt length and output length "
            "(default: detected)"
        ),
    )
    parser.add_argument(
        "--time-unit",
        choices=tuple(TIME_UNITS),
        help="unit of the times in the workload file (default: detected)",
    )
    parser.add_argument(
        "--minutes",
        metavar="N",
        type=lasting,
        help=f"minutes of traffic and faults (default: the scenario's; 10 for {MAIN})",
    )
    faults = parser.add_mutually_exclusive_group()
    faults.add_argument(
        "--faults",
        choices=FAULT_MODES,
        help=(
            f"all: one random fault of each kind that a seed can draw (default for {MAIN}); "
            "scenario: the file's own (default otherwise); none"
        ),
    )
    faults.add_argument(
        "--swarm",
        action="store_const",
        dest="faults",
        const=SWARM,
        help="let the seed choose the kinds, number and strength of faults",
    )
    parser.add_argument(
        "--first",
        dest="hunts",
        action="store_true",
        help=(
            "with --swarm: hunt for a violation, from thin traffic up to the scenario's whole "
            "load; stop at the first, shrink it, name its cause and write it as a scenario"
        ),
    )


def act(arguments: argparse.Namespace, screen: Screen) -> int:
    """Run one seed (simulated, on real processes or on an engine), or many seeds."""
    plan = plan_of(arguments)
    check_dependent_options(arguments)
    if plan.hunts or plan.against is not None or arguments.seeds is not None:
        if arguments.record is not None or arguments.real or arguments.engine:
            option = "--first" if plan.hunts else "--against" if plan.against else "--seeds"
            raise BadInput(f"{option} cannot be combined with --record, --real or --engine")
        require_seed_count(arguments.seeds or 0, "--seeds")
        if not plan.hunts and plan.against is None:
            return seeds.act(plan, arguments, screen)
        # These load the explorer, which a plain run can do without.
        from kvpoll.commands import hunt, run_against

        act = hunt.act if plan.hunts else run_against.act
        return act(plan, arguments, screen)
    if plan.checks and (arguments.real or arguments.engine):
        raise BadInput("--check works in the simulator only; leave out --real and --engine")
    with screen.status("reading the input"):
        prepared = prepare(plan)
    prepared.require_requests([arguments.seed])
    screen.warn(*doubts(prepared))
    if arguments.engine is not None:
        from kvpoll.commands import engine

        prepared.scenario.require_plain(prepared.profile, "--engine")
        return engine.act(prepared, arguments, screen)
    record = None if arguments.record is None else Path(arguments.record)
    outcome = play(run_of(prepared, arguments), record, screen)
    conclusion = conclude_run(prepared, outcome, "real" if arguments.real else "run")
    if arguments.json:
        # This name loads the explorer, which takes longer than a short run.
        screen.json(sim.RunResult(prepared, outcome, conclusion).as_json())
    else:
        show(prepared, outcome, conclusion, record, screen, verbose=arguments.verbose)
    if outcome.interrupted:
        return INTERRUPTED
    conclusion = replace(conclusion, tolerated=unlisted_messages(outcome, prepared.expectation))
    return exit_status(conclusion, screen, require_checked=arguments.require_checked)


def run_of(prepared: Prepared, arguments: argparse.Namespace) -> Run:
    """Return the run that the options ask for. Raises BadInput if real processes cannot run it."""
    if not arguments.real:
        return prepared.run(arguments.seed)
    from kvpoll.commands.real import real_run_of

    return real_run_of(prepared, arguments)


def play(run: Run, record: Path | None, screen: Screen) -> Outcome:
    """Run one seed, with progress on a terminal. Its trace is readable even after Ctrl-C."""
    with contextlib.ExitStack() as stack:
        if record is not None:
            run.trace = stack.enter_context(create_text(record))
        label = f"{run.scenario.name}, seed {run.seed}"
        run.progress = stack.enter_context(screen.progress(label, " simulated s"))
        return run()


# ------------------------------------------------------------------------------------- what to show


def show(
    prepared: Prepared,
    outcome: Outcome,
    conclusion: Conclusion,
    record: Path | None,
    screen: Screen,
    verbose: bool = True,
) -> None:
    """Print the report of one run, ending with the command that repeats it.

    record: the path of its trace.
    """
    scenario = prepared.scenario
    screen.prose(f"{scenario.name}: {scenario.title}")
    duration = f"{scenario.timing.hostile_s:g} s of requests and faults"
    screen.say(f"{prepared.profile_description}, seed {outcome.seed}, {duration}")
    if prepared.played is not None:
        screen.prose(str(prepared.played))
    if prepared.plan.fault_mode == SWARM:
        screen.prose(draw_swarm(outcome.seed, scenario).line)
    screen.say()
    _show_verdict(outcome, conclusion, prepared, screen, verbose=verbose)
    screen.say()
    if verbose:
        _show_faults(outcome, screen)
        _show_requests(outcome, screen)
        _show_speed(outcome, screen)
        _show_marks(outcome, screen)
    else:
        _summarize_faults(outcome, screen)
        _summarize_requests(outcome, screen)
    show_checked(
        outcome.coverage, f"on {plural(outcome.requests, 'request')}", screen, verbose=verbose
    )
    screen.say()
    if record is not None and outcome.digest is not None:
        screen.say(
            f"trace written to {record}, digest {outcome.digest}; "
            f"`kvpoll replay {record}` repeats it"
        )
    elif record is not None:
        screen.say(
            f"trace of all processes written to {record}; `kvpoll validate {record}` checks it"
        )
    if not outcome.holds:
        _show_how_to_view(prepared, outcome, record, screen)
    screen.command(outcome.line)


def _show_how_to_view(
    prepared: Prepared, outcome: Outcome, record: Path | None, screen: Screen
) -> None:
    """A simulation can be viewed by repeating it; a run on real processes only from its trace."""
    if outcome.line == prepared.plan.line(int(outcome.seed)):
        show_view_command(outcome.line, screen)
    elif record is not None:
        show_view_command(shlex.join(["kvpoll", "validate", str(record)]), screen)
    else:
        screen.say("to see it: add --record FILE, then run `kvpoll view FILE`")


def _summarize_faults(outcome: Outcome, screen: Screen) -> None:
    if len(outcome.faults) > LISTED:
        fired = len(outcome.faults) - len(outcome.unfired)
        screen.say(f"{fired:,} of {len(outcome.faults):,} faults took effect; --verbose lists them")
        return
    for fault in by_time(outcome.faults):
        what = f"{fault.kind.name.replace('_', ' ')} on {fault.target}"
        duration = f", for {_duration(fault, outcome)}" if 0 < fault.for_s < FOR_EVER_S else ""
        effect = "; it never took effect" if fault.id in outcome.unfired else ""
        screen.wrap(f"fault: {what} {_beginning(fault)}{duration}{effect}", 0, 2)


def _duration(fault: Fault, outcome: Outcome) -> str:
    if fault.id in outcome.cut_short:
        return f"{outcome.cut_short[fault.id]:g} s instead of {fault.for_s:g} s"
    return f"{fault.for_s:g} s"


def _beginning(fault: Fault) -> str:
    """Say when a fault begins: "at 5 s", or "when D0's GET /route returns 200"."""
    match fault.trigger:
        case None:
            return f"at {fault.at_s:g} s"
        case {"event": "Answered", "node": node, "route": route, "status": answer}:
            event = f"{node}'s {route} returns {answer}"
        case trigger:
            fields = ", ".join(
                f"{name} {value}" for name, value in trigger.items() if name != "event"
            )
            event = f"{trigger['event']} occurs"
            if fields:
                event += f" with {fields}"
    return f"{fault.at_s:g} s after {event}" if fault.at_s else f"when {event}"


def _summarize_requests(outcome: Outcome, screen: Screen) -> None:
    line = request_counts(outcome)
    if outcome.causes:
        label = "cause" if len(outcome.causes) == 1 else "most frequent cause"
        line += f" ({label}: {next(iter(by_count(outcome.causes)))})"
    screen.wrap(line, 0, 2)


def _show_faults(outcome: Outcome, screen: Screen) -> None:
    if not outcome.faults:
        screen.say("no faults")
        return
    columns = ["fault", "target", "at", "for", "parameters", "fired"]
    screen.table(
        columns,
        [_fault_cells(fault, outcome) for fault in by_time(outcome.faults)],
        right=["at", "for"],
    )
    screen.say()


def _fault_cells(fault: Fault, outcome: Outcome) -> list[str]:
    at = f"{fault.at_s:g} s"
    if fault.trigger is not None:
        pattern = " ".join(
            f"{name}={value}" for name, value in fault.trigger.items() if name != "event"
        )
        at = f"{fault.trigger['event']} {pattern} + {at}"
    duration = "to the end" if fault.for_s >= FOR_EVER_S else _duration(fault, outcome)
    given = " ".join(f"{name}={value}" for name, value in fault.parameters.items())
    return [
        fault.kind.name,
        fault.target,
        at,
        duration,
        given,
        "no" if fault.id in outcome.unfired else "yes",
    ]


def request_counts(outcome: Outcome) -> str:
    """How many requests of a run succeeded, failed and got no response."""
    failed = sum(outcome.causes.values())
    unanswered = outcome.requests - outcome.succeeded - failed
    rest = f", {unanswered:,} unanswered" if unanswered else ""
    return (
        f"{plural(outcome.requests, 'request')}: {outcome.succeeded:,} succeeded, "
        f"{failed:,} failed{rest}"
    )


def _show_requests(outcome: Outcome, screen: Screen) -> None:
    screen.say(request_counts(outcome))
    show_answers(outcome.causes, outcome.ttft_s, screen)
    screen.say()


def _show_speed(outcome: Outcome, screen: Screen) -> None:
    per_s = outcome.events / outcome.wall_s
    ratio = outcome.simulated_s / outcome.wall_s
    screen.say(f"{outcome.events:,} events in {outcome.wall_s:.2f} s: {per_s:,.0f} events/s")
    screen.say(f"{outcome.simulated_s:,.0f} simulated s: {ratio:,.0f}x real time")


def _show_marks(outcome: Outcome, screen: Screen) -> None:
    marks = {
        mark: count
        for mark, count in outcome.marks.items()
        if not mark.startswith(("fault:", "hook:"))
    }
    if marks:
        screen.prose(f"notable events: {most_frequent_first(marks)}")
    screen.say()


def _show_reasons(outcome: Outcome, prepared: Prepared, screen: Screen) -> None:
    """Describe the violations that the race is about and the unexpected ones, and name the rest."""
    expected = prepared.expectation
    known = prepared.protocol.invariants
    central, others = in_order(outcome, expected)
    unexpected = [name for name in others if expected is None or name not in expected.violates]
    described = ((central + unexpected) or others)[:LISTED]
    # The user's own invariants are always described.
    described += [name for name in others if known[name].origin and name not in described]
    for name in described:
        show_reason(name, outcome, screen, pulls=prepared.pulls, known=known)
    if rest := [name for name in central + others if name not in described]:
        screen.wrap(f"- also broke: {with_names(', '.join(rest))}; see --verbose", 0, 2)


def _show_verdict(
    outcome: Outcome, conclusion: Conclusion, prepared: Prepared, screen: Screen, *, verbose: bool
) -> None:
    expectation = prepared.expectation
    if outcome.interrupted:
        screen.say(
            f"interrupted after {outcome.simulated_s:,.1f} simulated s; the results are partial",
            "bold",
        )
    if conclusion:
        screen.say("holds: no invariant broke", "green")
    elif outcome.holds:
        screen.say(
            "no verdict: nothing broke, but the run has not checked all it was asked to", "bold"
        )
    elif outcome.violations:
        screen.say(f"breaks: {plural(len(outcome.violations), 'invariant')}", "red")
        if verbose:
            show_violations(
                outcome.violations, outcome.counts, screen, known=prepared.protocol.invariants
            )
        else:
            _show_reasons(outcome, prepared, screen)
    if outcome.inconclusive:
        missed = with_names(", ".join(outcome.inconclusive))
        screen.prose(
            f"inconclusive: the machine fell behind, and then the time bounds of {missed} were "
            "missed; the warning below says how to repeat the run"
        )
    elif expectation is not None and not outcome.interrupted:
        surprises = deviations(outcome, expectation)
        if surprises:
            screen.prose(with_names(f"NOT as expected: {'; '.join(surprises)}"))
        elif names := unlisted(outcome, expectation):
            also = with_names(", ".join(names))
            screen.prose(f"as {outcome.scenario} expects, but it does not list {also}")
        elif conclusion or outcome.violations:
            screen.prose(f"exactly as {outcome.scenario} expects")
