"""Lists every small case once, simplest first. It needs no seed.

Most bugs of a connector need one disturbance and at most two options. Those cases are few enough to
play them all, and a random search would leave some of them to luck. They come in stages, so that a
search that is cut short can say what it has covered.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator
from typing import Final, NamedTuple

from msgspec.structs import replace

from kvpoll.fuzzing.case import Case, Fault, Request, Step
from kvpoll.fuzzing.generation import traffic
from kvpoll.fuzzing.generation.deployments import Deployments
from kvpoll.fuzzing.generation.disturbances import REQUEST, Disturbances, Healthy
from kvpoll.fuzzing.generation.pairs import Pairs
from kvpoll.fuzzing.generation.traffic import POOL_PAGES, Script
from kvpoll.fuzzing.given import CONTEXT
from kvpoll.fuzzing.playing.cluster import Cluster
from kvpoll.fuzzing.playing.engine_cluster import EngineCluster
from kvpoll.fuzzing.playing.refusals import step_obstacle

RESERVED_TOKENS: Final = 8
"""An engine may refuse a request that comes closer than this to its context length."""

ROOMY_PAGES: Final = 2 * POOL_PAGES + 4
"""A pool of this size holds both requests of ``traffic.full_pool`` with pages to spare."""


class Stage(NamedTuple):
    """One kind of small case. title: what has been covered when all its cases have run."""

    title: str
    cases: list[Case]


class Sweep:
    """The small cases of one driver: its deployments, combined with scripts.

    * first_stages: these try each disturbance, step, option and pair of options.
    * wide_stages: these repeat the disturbances in further places, and have most of the cases.
    """

    def __init__(self, driver: type[Cluster], healthy: Healthy) -> None:
        self._driver = driver
        self._healthy = healthy
        self._is_engine = issubclass(driver, EngineCluster)
        self._deployments = Deployments(driver)
        self._options = self._deployments.with_each_choice()
        self._pairs = Pairs(self._deployments, [*self._deployments.small[1:], *self._options])
        self._listed: set[Case] = set()
        self.first_stages = self._stages(self._first_candidates())
        self.wide_stages = self._stages(self._wide_candidates())

    @property
    def stages(self) -> list[Stage]:
        """All stages, in the order in which they run."""
        return [*self.first_stages, *self.wide_stages]

    def smaller_than(self, case: Case) -> list[Case]:
        """Return the cases that test the pairs of a case again, after it has failed."""
        base = replace(case, steps=())
        is_without_fault = case in self._served([base])
        if not is_without_fault:
            return []
        return self._new(self._served(self._pairs.smaller(base)))

    def _new(self, candidates: Iterable[Case]) -> list[Case]:
        """Return the candidates that the driver can perform, and that have not been listed yet."""
        unlisted = (case for case in dict.fromkeys(candidates) if case not in self._listed)
        cases = [case for case in unlisted if not step_obstacle(self._driver, case)]
        self._listed.update(cases)
        return cases

    def _stages(self, candidates: dict[str, Iterable[Case]]) -> list[Stage]:
        stages = (Stage(title, self._new(cases)) for title, cases in candidates.items())
        return [stage for stage in stages if stage.cases]

    def _first_candidates(self) -> dict[str, Iterable[Case]]:
        deployments = self._deployments
        plain = [deployments.plain]
        small = deployments.small
        options = self._options
        combined = self._pairs.covering()
        kinds = Disturbances
        return {
            "each small topology, without a fault": self._served(small),
            "each brief disturbance": self._disturbed(plain, kinds.brief, kinds.at_start),
            "a fault of each message and library call": self._disturbed(
                plain, kinds.at_each_message, kinds.at_each_call
            ),
            "each small topology with the common disturbances": self._with_both_routers(
                self._disturbed(small, kinds.common)
            ),
            "each option alone, without a fault": self._stressed([*plain, *options]),
            "each disturbance that outlasts the timeouts": self._disturbed(plain, kinds.long),
            "each large topology, without a fault": self._served(deployments.large),
            "all pairs of options and small topologies, without a fault": self._served(combined),
            "each option with the common disturbances": self._disturbed(
                options, kinds.common, kinds.prefill_restart
            ),
            "each routing error with each library fault": self._disturbed(
                plain, kinds.misrouted_during_fault
            ),
            "each option on two prefill ranks with each failed call": self._disturbed(
                self._options_on_two_ranks(), kinds.failed_calls_of_decode
            ),
            "each prompt that nearly fills a pool": self._near_limits(deployments.plain),
            "a thread held before each access to a shared table": self._disturbed(
                plain, kinds.at_each_access
            ),
            "each disturbance at each scheduler step": self._disturbed(plain, kinds.at_each_step),
            "each abort whose pages the next request needs": self._disturbed(
                self._with_small_pools(small), kinds.aborted_with_heir
            ),
        }

    def _wide_candidates(self) -> dict[str, Iterable[Case]]:
        small = self._deployments.small
        kinds = Disturbances
        return {
            "each way to end a request in a slow transfer or a queue": self._disturbed(
                self._with_small_pools(small), kinds.in_slow_transfer, kinds.while_queued
            ),
            "each brief disturbance on each rank": self._disturbed(small, kinds.on_each_rank),
            "each option with each brief disturbance": self._disturbed(self._options, kinds.brief),
            "each disturbance at each step, on each rank": self._disturbed(
                small, kinds.at_each_step_and_rank
            ),
        }

    def _options_on_two_ranks(self) -> Iterator[Case]:
        """Yield each option on the first small topology that has two prefill TP ranks."""
        wide = [base for base in self._deployments.small if base.topology.prefill.tp == 2]
        for base, chosen in itertools.product(wide[:1], self._options):
            if built := self._deployments.build(base, chosen.setup.options):
                yield built

    def _near_limits(self, base: Case) -> Iterator[Case]:
        """Yield the prompts that each side has to either serve or reject."""
        if not (issubclass(self._driver, EngineCluster) and self._driver.has_limits):
            return
        for side in base.topology.sides:
            setup = replace(base.setup, **{f"{side}_pages": traffic.TINY_POOL_PAGES})
            if self._driver.accepts_setup(base.topology, setup):
                for script in traffic.near_limit():
                    yield _case(replace(base, setup=setup), script)

    def _served(self, bases: Iterable[Case]) -> Iterator[Case]:
        """Return a case of ordinary requests for each deployment."""
        script = traffic.shared_prefix() if self._is_engine else (REQUEST,)
        return (_case(base, script) for base in bases)

    def _stressed(self, bases: Iterable[Case]) -> Iterator[Case]:
        """Yield the lengths, loads and request fields that an option has to cope with."""
        for base in self._with_small_pools(bases):
            yield _case(base, traffic.boundaries())
            yield _case(base, traffic.conversation(self._driver, base))
            for script in traffic.full_pool():
                yield _case(base, script)
            if not base.topology.alone:
                # A prefill whose pool is as small as decode's lets one prompt through at a time.
                roomy = replace(base.setup, prefill_pages=ROOMY_PAGES)
                yield _case(replace(base, setup=roomy), next(traffic.full_pool()))
            if self._driver.fields:
                yield _case(base, traffic.fields(self._driver))

    def _disturbed(
        self, bases: Iterable[Case], *kinds: Callable[[Disturbances], Iterable[Script]]
    ) -> Iterator[Case]:
        for base in bases:
            disturbances = Disturbances(self._driver, base, self._healthy)
            # A router that cancels the other leg would hide a failure that does not reach the peer.
            waiting = replace(base, topology=replace(base.topology, router_cancels=False))
            for script in (script for kind in kinds for script in kind(disturbances)):
                yield _case(waiting, script)
                if self._driver.cache_faults:
                    yield _case(waiting, disturbances.while_loading(script))
                if any(isinstance(step, Fault) and step.part == "cache" for step in script):
                    yield _case(waiting, disturbances.while_loading_from_storage(script))

    def _with_both_routers(self, cases: Iterable[Case]) -> Iterator[Case]:
        for case in cases:
            if not (case.topology.alone or self._driver.is_prefill_first):
                yield replace(case, topology=replace(case.topology, router_cancels=True))
            yield case

    def _with_small_pools(self, bases: Iterable[Case]) -> Iterator[Case]:
        """Yield deployments whose pools two requests can fill. Real processes have no pools."""
        for base in bases if self._is_engine else ():
            setup = replace(base.setup, prefill_pages=POOL_PAGES, decode_pages=POOL_PAGES, slots=4)
            is_accepted = self._driver.accepts_setup(base.topology, setup)
            yield replace(base, setup=setup) if is_accepted else base


def _case(base: Case, script: Script) -> Case:
    return replace(base, steps=tuple(_fitted(step, base) for step in script))


def _fitted(step: Step, base: Case) -> Step:
    """Return a step that suits a deployment, and the context length in the user's flags."""
    if not isinstance(step, Request):
        return step
    tokens = step.tokens
    for side in base.topology.sides:
        if context := base.given.number(side, CONTEXT):
            tokens = min(tokens, context - step.answer - RESERVED_TOKENS)
    second = step.second and base.topology.second is not None
    return replace(step, tokens=tokens, shared=min(step.shared, tokens), second=second)
