"""A planted violation is reported under every seed, adapter, load and unrelated fault."""

import math

import pytest
from tools.mutation.mutants import MUTANTS, made, scenario

from kvpoll import sim
from kvpoll.sim.hooks import DecodeHooks, PrefillHooks, RouterHooks, TransportHooks
from kvpoll.sim.simulator.run import Run
from kvpoll.spec import trace
from kvpoll.spec.adapters import ADAPTERS
from kvpoll.spec.invariants import judge
from kvpoll.spec.protocol import load

ROOM = 77
"""The request on which each bug is planted. It runs on P0 and D0."""


def plant(hooks, is_due):
    """Return ``is_due``, and mark the run if so, to show that the bug has happened."""
    if is_due:
        hooks.mark("planted")
    return is_due


class WriteFails(TransportHooks):
    def post(self, write):
        if plant(self, write.pair[0] == ROOM):
            self.fail(write)
        else:
            super().post(write)


class DecodeGivesUp(DecodeHooks):
    def admit(self, job):
        if plant(self, job.pair[0] == ROOM):
            self.fail(job, "allocation_failed")
        else:
            super().admit(job)


class WriteWaits(TransportHooks):
    def post(self, write):
        if plant(self, write.pair[0] == ROOM):
            self.after(40, super().post, write)
        else:
            super().post(write)


class StatusIsNotSent(TransportHooks):
    def send(self, message):
        if not plant(self, message.room == ROOM and message.name.startswith("Status")):
            super().send(message)


class FailureIsNotSent(WriteFails, StatusIsNotSent):
    pass


class LegIsNotCancelled(RouterHooks):
    def cancel(self, request, side, cause):
        if request.pair[0] != ROOM:
            super().cancel(request, side, cause)


class PagesComeBackLate(PrefillHooks):
    def free(self, pair, pages):
        if plant(self, pair[0] == ROOM):
            self.after(15, super().free, pair, pages)
        else:
            super().free(pair, pages)


class AnswerIsLost(RouterHooks):
    def answered(self, request, side, cause):
        if not plant(self, request.pair[0] == ROOM and side == "decode"):
            super().answered(request, side, cause)


class CauseIsReplaced(RouterHooks):
    def answered(self, request, side, cause):
        if plant(self, request.pair[0] == ROOM and cause):
            cause = "waiting_timeout"
        super().answered(request, side, cause)


PLANTS = {
    "a write fails": ("L8", [WriteFails]),
    "decode gives up": ("L8", [DecodeGivesUp]),
    "a status is not sent": ("L9", [StatusIsNotSent]),
    "a failure is not passed on": ("L2", [FailureIsNotSent, LegIsNotCancelled]),
    "pages come back late": ("R1", [PagesComeBackLate]),
    "an answer is lost": ("L1", [AnswerIsLost]),
    "a cause is replaced": ("S9", [WriteFails, CauseIsReplaced]),
}


def cluster(faults=(), others=2, **decode):
    """The router takes turns, so an even number of other requests sends the last one to D0."""
    before = [{"at_s": 14.9, "input_tokens": 4000, "output_tokens": 30}] * others
    requests = [*before, {"at_s": 15.0, "input_tokens": 4000, "output_tokens": 16, "room": ROOM}]
    topology = {"decode": {"count": 2, **decode}}
    timing = {"hostile_s": 60, "probes": 0, "quiet_s": 600}
    return {
        "topology": topology,
        "workload": {"kind": "requests", "requests": requests},
        "fault": list(faults),
        "timing": timing,
    }


SETTINGS = {
    "quiet": cluster(),
    "full pool": cluster(others=8, kv_pages=17),
    "after a restart": cluster([{"kind": "rank_crash", "target": "P0", "at_s": 2, "for_s": 3}]),
    "after a burst of aborts": cluster(
        [{"kind": "abort_storm", "at_s": 14, "for_s": 0.95, "share": 1.0, "after_s": 0.01}], 8
    ),
    "another link is cut": cluster(
        [{"kind": "partition", "target": "P0", "peer": "D1", "at_s": 14}]
    ),
    "another engine keeps pausing": cluster(
        [{"kind": "pause", "target": "D1", "at_s": at_s, "for_s": 4} for at_s in range(14, 56, 5)]
    ),
}
WITHOUT_FAULTS = ("quiet", "full pool")

ISOLATION_PLANTS = {"isolation": ("L10", [WriteFails]), "a write waits": ("L10", [WriteWaits])}
"""L10 applies only where a fault has happened to something else."""


def seeds_that_miss(invariant, hooks, setting, adapter, seeds):
    if adapter == "vllm":  # Its router has no second leg to cancel.
        hooks = [each for each in hooks if each is not LegIsNotCancelled]
    runs = [
        sim.run(SETTINGS[setting], adapter=adapter, hooks=hooks, seed=seed).outcome
        for seed in seeds
    ]
    for run in runs:
        assert run.marks.get("planted"), hooks
        assert not run.unfired, hooks
    return [
        run.seed
        for run in runs
        if invariant not in run.violations or run.violations[invariant].pair[0] != ROOM
    ]


SEEDS = [
    pytest.param(range(1), id="first"),
    pytest.param(range(1, 4), id="more", marks=pytest.mark.slow),
    pytest.param(range(4, 20), id="many", marks=[pytest.mark.slow, pytest.mark.long]),
]


@pytest.mark.parametrize("seeds", SEEDS)
@pytest.mark.parametrize("adapter", ADAPTERS)
@pytest.mark.parametrize("setting", SETTINGS)
def test_each_planted_bug_is_reported_on_every_seed(setting, adapter, seeds):
    assert all(sim.run(SETTINGS[setting], adapter=adapter, seed=seed).holds for seed in seeds)
    plants = PLANTS if setting in WITHOUT_FAULTS else PLANTS | ISOLATION_PLANTS
    for name, (invariant, hooks) in plants.items():
        assert seeds_that_miss(invariant, hooks, setting, adapter, seeds) == [], name


def elsewhere(until_s):
    """Faults that come and go on engines, and on a link of P0, that no request uses."""
    for number in range(math.ceil(until_s / 1.5)):
        t = number * 1.5
        name = f"elsewhere-{number}"
        kinds = [
            ("D9", "pause", ("D9",), "*"),
            ("P0", "partition", ("P0",), "D9"),
            ("P9", "slow_rank", (), "*"),
        ]
        yield from (trace.FaultBegan(t, node, name, *rest) for node, *rest in kinds)
        yield from (trace.NodeStopped(t, "P9", number), trace.HealthReported(t, "P8", False))
        yield from (trace.FaultEnded(t + 1.4, node, name, kind) for node, kind, *_ in kinds)
        yield from (
            trace.NodeStarted(t + 1.4, "P9", number + 1),
            trace.HealthReported(t + 1.4, "P8", True),
        )


@pytest.mark.slow
@pytest.mark.parametrize(
    "mutant", MUTANTS, ids=[f"{mutant.invariant}: {mutant.description}" for mutant in MUTANTS]
)
def test_faults_elsewhere_neither_hide_nor_delay_a_mutant(mutant):
    events = []
    protocol = load()
    with made(mutant):
        run = Run(
            protocol, scenario(mutant.scenario), protocol.profile("reference"), collect=events
        )
        first = run().violations[mutant.invariant]
    bounds = run.scenario.topology.bounds(protocol.bounds_of(run.profile))
    events = [each for each in events if each.t <= first.t and type(each) is not trace.Violated]
    mixed = sorted([*events, *elsewhere(first.t + 2)], key=lambda event: event.t)
    assert judge(mixed, bounds, [mutant.invariant]).first.get(mutant.invariant) == first
