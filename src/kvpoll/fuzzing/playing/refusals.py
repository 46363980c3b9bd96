"""Finds out whether a case is refused, and which of its options are the reason."""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable, Iterator
from typing import Final

from msgspec.structs import asdict, replace

from kvpoll.fuzzing import architecture
from kvpoll.fuzzing.case import (
    ARMED_FAULTS,
    COMMANDS,
    SIDES,
    THREAD_HOLD,
    Case,
    Fault,
    Request,
    Reset,
    Retry,
    Setup,
    Step,
    describe,
)
from kvpoll.fuzzing.given import Given
from kvpoll.fuzzing.libraries.interface import calls_for
from kvpoll.fuzzing.limits import Handling
from kvpoll.fuzzing.playing.cluster import Cluster
from kvpoll.fuzzing.playing.engine_cluster import EngineCluster
from kvpoll.fuzzing.playing.player import Run
from kvpoll.fuzzing.refusal import Refusal
from kvpoll.spec import trace
from kvpoll.spec.source import nearest

_SAYS_UNSUPPORTED: Final = re.compile(
    r"^NotImplementedError|^(?!TypeError).*(not (yet )?support|only support)", re.IGNORECASE
)


def obstacle(driver: type[Cluster], case: Case) -> str | None:
    """Return why a driver cannot run a case, if that is known without starting it.

    Raises BadInput for its flags and request fields.
    """
    if case.given != Given():
        case.given.check()
        driver.check(case.given)
    return deployment_obstacle(driver, case) or step_obstacle(driver, case)


def deployment_obstacle(driver: type[Cluster], case: Case) -> str | None:
    """Return why a driver cannot run the topology and the options of a case, if so."""
    return _option_obstacle(driver, case) or _combination_obstacle(driver, case)


def _option_obstacle(driver: type[Cluster], case: Case) -> str | None:
    groups = [[set(choice.split("+")) for choice in group] for group in driver.options]
    offered = sorted({option for group in groups for choice in group for option in choice})
    for option in case.setup.options:
        if option not in offered:
            return f"the option {option!r}{nearest(option, offered) if offered else ''}"
    for group in groups:
        chosen = set().union(*group).intersection(case.setup.options) - driver.combinable
        for first, second in itertools.combinations(sorted(chosen), 2):
            if not any({first, second} <= choice for choice in group):
                return f"{first} and {second}: they are alternatives for one setting"
    return None


def _combination_obstacle(driver: type[Cluster], case: Case) -> str | None:
    if case.topology.alone and (not driver.is_cache or case.topology.second == "prefill"):
        return "an engine that runs alone"
    for pair, conflict in driver.conflicts(case.topology, case.setup).items():
        if conflict.handling is Handling.NOT_RUN:
            return f"{pair}: {conflict.why}"

    def is_refused(candidate: Case) -> bool:
        topology = candidate.topology
        return not (driver.accepts(topology) and driver.accepts_setup(topology, candidate.setup))

    if not is_refused(case):
        return None
    needed = _needed_parts(case, is_refused) or "the default options"
    if not architecture.agrees(driver.given, case.setup.options, driver.options):
        return f"{needed} and the layer_types in the flags: they describe different models"
    return f"{needed}: its declaration does not accept that"


def step_obstacle(driver: type[Cluster], case: Case) -> str | None:
    """Return why a driver cannot perform one of the steps of a case, if so."""
    for number, step in enumerate(case.steps, 1):
        if isinstance(step, Fault) and case.topology.alone and step.target != "decode":
            return "a fault of prefill where decode runs alone"
        if not _can_perform(driver, case, step):
            return f'the step "{describe(case)[number]}"'
        if (
            isinstance(step, Fault)
            and step.kind != THREAD_HOLD
            and isinstance(step.call, str)
            and step.call not in calls_for(step)
        ):
            hint = nearest(step.call, calls_for(step))
            return (
                f"{step.kind} in {step.call!r}: no library call of that name has this fault{hint}"
            )
    return None


def _can_perform(driver: type[Cluster], case: Case, step: Step) -> bool:
    if isinstance(step, Fault):
        if step.target == "bootstrap" and step.kind in (*COMMANDS, *ARMED_FAULTS):
            return False
        return step.kind in driver.faults and step.target in driver.targets
    if isinstance(step, Request):
        return step.route in ("both", *driver.routes) and driver.fields.keys() >= set(step.fields)
    if isinstance(step, Reset):
        return bool(driver.cache_faults and case.topology.ranks(step.side))
    return not isinstance(step, Retry) or issubclass(driver, EngineCluster)


def may_be_refused(run: Run) -> bool:
    """Return whether a run has had errors, and has served no request with transferred KV."""
    if not run.has_loaded:
        return bool(run.violations or run.logged)
    has_served = any(isinstance(event, trace.Resulted) and event.ok for event in run.events)
    return bool(run.violations) and not has_served


def late_refusal(driver: type[Cluster], case: Case, run: Run) -> str | None:
    """Return the error with which a connector has refused a request that met no fault.

    A connector learns its peer's sizes only in the first handshake, so it cannot refuse earlier.
    Any other failure of such a request is a finding.
    """
    if not may_be_refused(run):
        return None
    errors = [*run.evidence.logged_errors, *run.evidence.raised]
    causes = [event.cause for event in run.events if isinstance(event, trace.Resulted)]
    for error in filter(None, (*errors, *causes)):
        if _SAYS_UNSUPPORTED.search(error) or is_expected(driver, case, error):
            return str(error)
    return next((line for line in run.logged.values() if is_expected(driver, case, line)), None)


def is_expected(driver: type[Cluster], case: Case, error: str) -> bool:
    """Return whether an error is the refusal of a declared conflict of this case."""
    conflicts = driver.conflicts(case.topology, case.setup).values()
    return any(conflict.explains(error) for conflict in conflicts)


class Explainer:
    """Adds the responsible options to the error with which the tested code refuses a deployment.

    refusal: starts the deployment of a case, and returns that error, if any.
    """

    def __init__(self, driver: type[Cluster], refusal: Callable[[Case], str | None]) -> None:
        self._driver = driver
        self._refusal = refusal
        # Each option costs a start of the engines, so an error is narrowed down only once.
        self._needed: dict[str, str] = {}

    def explain(self, case: Case, refusal: Refusal) -> Refusal:
        """Return the refusal with a note on the options without which it does not occur."""
        is_engine = issubclass(self._driver, EngineCluster)
        if not is_engine or refusal.is_gap or obstacle(self._driver, case):
            return refusal
        error = str(refusal)
        for pair, conflict in self._driver.conflicts(case.topology, case.setup).items():
            if conflict.explains(error):
                return refusal.with_note(f"refused with {pair}: {conflict.why}")
        gist = _gist(error)
        if gist not in self._needed:
            self._needed[gist] = _needed_parts(
                case, lambda simpler: _gist(self._refusal(simpler) or "") == gist
            )
        needed = self._needed[gist]
        return refusal.with_note(f"refused with {needed}") if needed else refusal


def _gist(error: str) -> str:
    """Return an error without the names of ranks and the numbers, which vary with other options."""
    return re.sub(r"[PDB]\d(/\w+)*|\d+", "", error)


def _needed_parts(case: Case, is_refused: Callable[[Case], bool]) -> str:
    """Return, in words, the parts of a deployment that its refusal needs."""
    for name in dict(_without_each_part(case)):
        simpler = dict(_without_each_part(case))[name]
        if is_refused(simpler):
            case = simpler
    return " and ".join(dict(_without_each_part(case)))


def _without_each_part(case: Case) -> Iterator[tuple[str, Case]]:
    """Yield each way in which a deployment differs from the default, and the case without it."""
    topology = case.topology
    setup = case.setup
    for side in SIDES:
        for axis, size in asdict(topology.engine(side)).items():
            if size > 1:
                engine = replace(topology.engine(side), **{axis: 1})
                yield (
                    f"{side} {axis}={size}",
                    replace(case, topology=replace(topology, **{side: engine})),
                )
    if topology.second:
        yield f"a second {topology.second}", replace(case, topology=replace(topology, second=None))
    if setup != Setup(options=setup.options):
        yield "these pool sizes", replace(case, setup=Setup(options=setup.options))
    for option in setup.options:
        others = tuple(other for other in setup.options if other != option)
        yield option, replace(case, setup=replace(setup, options=others))
