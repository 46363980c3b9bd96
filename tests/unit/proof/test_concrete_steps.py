"""Real steps satisfy the proof's assumptions and invariant, and equal its symbolic steps."""

import itertools
from dataclasses import dataclass, field

import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st
from unit.proof.concrete import checked_step, induction_of

from kvpoll import sim
from kvpoll.proof.claims import CLAIMS, registry
from kvpoll.proof.claims.rooms import INDEX, REQUIRED
from kvpoll.proof.symbolic.templates import filled
from kvpoll.proof.symbolic.values import Count, Mask
from kvpoll.sim.simulator.bootstrap import BootstrapServer
from kvpoll.statemachine.machine import ABSENT, RoomMachine
from kvpoll.statemachine.ranks.rank import Rank
from kvpoll.statemachine.states import Registry
from kvpoll.statemachine.words import GUARDS

pytestmark = pytest.mark.filterwarnings("ignore::kvpoll.sim.outcomes.doubts.UncheckedWarning")


def start_of(role, peers):
    return filled(CLAIMS[role].starts[-1], lambda _: peers)


@dataclass
class Recording:
    """The steps of one incarnation on one rank, and the mask of its writers or destinations."""

    role: str
    peers: int = 0
    steps: list = field(default_factory=list)

    def add_unseen_destinations(self):
        """A request may end before all of its destinations have registered."""
        details = [detail for fact, detail, *_ in self.steps if fact == "DestinationRegistered"]
        for index, _ in details:
            self.peers |= 1 << index
        for index in itertools.count():
            if all(self.peers.bit_count() >= required for _, required in details):
                return
            self.peers |= 1 << index


@pytest.fixture
def recordings(monkeypatch):
    """Record every step that a rank's table takes. The trace omits those without an effect."""
    found = []
    latest = {}
    current_rank = None
    deliver = Rank.deliver
    take = RoomMachine.take

    def note_rank(rank, *arguments, **named):
        nonlocal current_rank
        current_rank = rank
        return deliver(rank, *arguments, **named)

    def note_step(machine, room, fact, own, detail=None):
        after, actions, change = take(machine, room, fact, own, detail)
        is_for_other_incarnation = change.whose is not None
        if not is_for_other_incarnation:
            if room.local == ABSENT:
                found.append(Recording(current_rank.role))
                latest[current_rank, own] = found[-1]
            recording = latest[current_rank, own]
            recording.steps.append((fact, detail, after.local, actions))
            if fact == "RoutesResolved":
                routes = current_rank.others(room)
                recording.peers = sum(1 << route.bit for route in routes if not route.dummy)
        return after, actions, change

    monkeypatch.setattr(Rank, "deliver", note_rank)
    monkeypatch.setattr(RoomMachine, "take", note_step)
    return found


def replay(recordings):
    """Check the recorded steps, and return the polls that they have reached."""
    polls = set()
    for recording in recordings:
        recording.add_unseen_destinations()
        situation = start_of(recording.role, recording.peers)
        for fact, detail, after, actions in recording.steps:
            transition = checked_step(recording.role, situation, fact, detail)
            assert (transition.step.after, transition.step.actions) == (after, actions)
            situation = transition.situation
            polls.add(after.poll)
    return polls


@pytest.mark.parametrize(
    "topology",
    [
        {"prefill": {"tp": 4}, "decode": {"tp": 2}, "transport": "nixl"},
        {"prefill": {"tp": 2}, "mla": True, "transport": "nvlink"},
        {"prefill": {"pp": 2}, "decode": {"tp": 2}, "adapter": "sglang"},
        {"prefill": {"cp": 2, "dp": 2}},
        {"decode": {"tp": 4}, "adapter": "vllm"},
    ],
    ids=["four-writers", "dummy-ranks", "pipeline", "context-parallel", "four-destinations"],
)
def test_simulated_ranks_under_faults_stay_within_the_proof(topology, recordings):
    workload = {"kind": "poisson", "rate_per_s": 2, "input_tokens": 20_000, "output_tokens": 4}
    scenario = {"title": "faults", "format": 3, "topology": topology, "workload": workload}
    for seed in range(3):
        sim.run(scenario, seed=seed, faults="all", minutes=1)
    assert replay(recordings) >= {"Success", "Failed", "Retired", "Absent"}


@pytest.mark.parametrize(
    "scenario", ["retry-reaches-decode-first", "decode-failover", "shared-room", "pp-abort"]
)
def test_retries_and_rivals_stay_within_the_proof(scenario, recordings):
    sim.run(scenario)
    assert "Retired" in replay(recordings)


def test_a_rank_that_reports_a_write_twice_breaks_an_assumption(recordings):
    sim.run("happy")
    steps = next(recording.steps for recording in recordings if recording.role == "sender")
    steps.insert(-1, next(step for step in steps if step[0] == "WriteCompleted"))
    with pytest.raises(AssertionError, match="an assumption excludes WriteCompleted"):
        replay(recordings)


def test_a_guard_that_recognizes_symbolic_values_is_exposed(monkeypatch):
    induction_of("sender")
    monkeypatch.setitem(GUARDS, "needs_no_destination", lambda _, count, __: type(count) is int)
    with pytest.raises(AssertionError, match="the symbolic step differs"):
        checked_step.__wrapped__("sender", start_of("sender", 0), "RequestOpened", 0)


@pytest.mark.parametrize("scenario", ["bootstrap-crash", "late-start", "bootstrap-double-put"])
def test_a_simulated_bootstrap_server_stays_within_the_proof(scenario, monkeypatch):
    puts = []
    serve = BootstrapServer.serve

    def note_put(server, route, detail):
        was_empty = server.registry == Registry()
        answer = serve(server, route, detail)
        if route == "PUT /route":
            puts.append((was_empty, detail, server.registry.state))
        return answer

    monkeypatch.setattr(BootstrapServer, "serve", note_put)
    sim.run(scenario)
    names = sorted({rank for _, (rank, *_), _ in puts})
    start = CLAIMS["registry"].starts[len(names) - 1]
    for was_empty, (rank, *rest), state in puts:
        if was_empty:
            situation = start
        detail = (registry.NAMES[names.index(rank)], *rest)
        situation = checked_step("registry", situation, "RankRegistered", detail).situation
        assert situation.state.state == state
    assert situation.state.state == "Ready"


@pytest.mark.parametrize("role", CLAIMS)
@settings(max_examples=30, deadline=None, phases=[Phase.generate])  # A seed does not shrink.
@given(
    ranks=st.sets(st.integers(0, 200), min_size=1, max_size=3), rng=st.randoms(use_true_random=True)
)
def test_drawn_facts_stay_within_the_proof(role, ranks, rng):
    """Tries every fact in each situation of a walk, which mostly avoids an early failure."""
    claim = CLAIMS[role]
    peers = sum(1 << rank for rank in ranks)

    def draw(variable):
        rank = rng.choice([*sorted(ranks), 201])
        if variable == INDEX:
            return rank
        if variable == REQUIRED:
            return len(ranks)
        if variable.kind is Mask:
            return rng.choice([1 << rank, peers | 1 << rank])
        return rng.randrange(4) if variable.kind is Count else "aborted"

    situation = start_of(role, peers)
    for _ in range(14):
        successors = []
        for fact in induction_of(role).machine.role.facts:
            detail = filled(rng.choice(claim.details(situation.history, fact)), draw)
            if claim.can_happen(situation.history, fact, detail):
                successors.append(checked_step(role, situation, fact, detail).situation)
        changed = [after for after in successors if after and after.state != situation.state]
        healthy = [after for after in changed if getattr(after.state, "cause", None) is None]
        situation = rng.choice([situation, *changed, *healthy * 30])
    assert claim.template_of(situation) in induction_of(role).invariant
