"""Records the steps of simulated ranks and servers, and replays them under the proof's claims."""

import contextlib
import itertools
from dataclasses import dataclass, field
from typing import NamedTuple
from unittest import mock

from unit.proof.concrete import checked_step, induction_of

from kvpoll.proof.claims.progress import ProgressClaim
from kvpoll.proof.claims.receiver import ReceiverClaim
from kvpoll.proof.claims.receiver_progress import ReceiverProgressClaim
from kvpoll.proof.claims.registration import RegistrationClaim
from kvpoll.proof.claims.registry import MaskedRegistry, RegistryClaim, listed_in
from kvpoll.proof.claims.rooms import ranks_in
from kvpoll.proof.claims.sender import SenderClaim
from kvpoll.proof.claims.sender_progress import SenderProgressClaim
from kvpoll.proof.symbolic.templates import filled
from kvpoll.spec.timers import TIMERS
from kvpoll.statemachine.machine import ABSENT, Machine, RoomMachine
from kvpoll.statemachine.prefill.registration import Registrar
from kvpoll.statemachine.ranks.rank import Rank
from kvpoll.statemachine.states import Registry

CLAIMS_OF = {
    "sender": (SenderClaim, SenderProgressClaim),
    "receiver": (ReceiverClaim, ReceiverProgressClaim),
    "registration": (RegistrationClaim,),
}


class RecordedStep(NamedTuple):
    """timers: those that ran before the step, or None without a room or within another step."""

    fact: str
    detail: object
    after: object
    timers: frozenset | None = None


@dataclass
class Recording:
    """The steps of one machine. ``peers`` is the mask of a room's writers or destinations."""

    role: str
    peers: int = 0
    steps: list = field(default_factory=list)

    def add_unseen_destinations(self):
        """A request may end before all of its destinations have registered."""
        details = [step.detail for step in self.steps if step.fact == "DestinationRegistered"]
        for index, _ in details:
            self.peers |= 1 << index
        for index in itertools.count():
            if all(self.peers.bit_count() >= required for _, required in details):
                return
            self.peers |= 1 << index


@contextlib.contextmanager
def recorded():
    """Record every step of the proved tables. The trace omits those without an effect."""
    recordings = []
    with _rooms_recorded(recordings), _bootstrap_recorded(recordings):
        yield recordings


@contextlib.contextmanager
def _rooms_recorded(recordings):
    latest = {}
    acting = []
    deliver = Rank.deliver
    take = RoomMachine.take

    def note_rank(rank, *arguments, **named):
        acting.append(rank)
        try:
            return deliver(rank, *arguments, **named)
        finally:
            acting.pop()

    def note_step(machine, room, fact, own, detail=None):
        rank = acting[-1]
        after, actions, change = take(machine, room, fact, own, detail)
        is_for_other_incarnation = change.whose is not None
        if not is_for_other_incarnation:
            if room.local == ABSENT:
                recordings.append(Recording(rank.role))
                latest[rank, own] = recordings[-1]
            is_comparable = len(acting) == 1 and room.local != ABSENT
            timers = _timers_before(rank, own, fact, detail) if is_comparable else None
            recording = latest[rank, own]
            recording.steps.append(RecordedStep(fact, detail, after.local, timers))
            if fact == "RoutesResolved":
                writers = [route for route in rank.others(room) if not route.dummy]
                recording.peers = sum(1 << route.bit for route in writers)
        return after, actions, change

    with (
        mock.patch.object(Rank, "deliver", note_rank),
        mock.patch.object(RoomMachine, "take", note_step),
    ):
        yield


def _timers_before(rank, own, fact, detail):
    running = {name for name in TIMERS[rank.role] if rank.timers.due_s(own.pair, name) is not None}
    if fact == "DeadlineReached":
        running.add(detail)
    return frozenset(running)


@contextlib.contextmanager
def _bootstrap_recorded(recordings):
    """Record each rank's registration, and the registry of the scenario's only server."""
    latest = {}
    acting = []
    register = Registrar.register
    step = Machine.step

    def note_registrar(registrar, fact):
        acting.append(registrar)
        register(registrar, fact)
        acting.pop()

    def note_step(machine, state, fact, detail=None):
        after, actions = step(machine, state, fact, detail)
        role = machine.role.name
        if role in ("registration", "registry"):
            owner = acting[-1] if role == "registration" else role
            if owner not in latest or state == Registry():
                recordings.append(Recording(role))
                latest[owner] = recordings[-1]
            latest[owner].steps.append(RecordedStep(fact, detail, after))
        return after, actions

    with (
        mock.patch.object(Registrar, "register", note_registrar),
        mock.patch.object(Machine, "step", note_step),
    ):
        yield


def replay(recordings):
    """Check the recorded steps, and return the states that they have reached."""
    names = _rank_names(recordings)
    for recording in recordings:
        if recording.role == "registry":
            _replay_registry(recording, names)
            continue
        recording.add_unseen_destinations()
        for kind in CLAIMS_OF[recording.role]:
            _replay_under(kind, recording)
    return {step.after[0] for recording in recordings for step in recording.steps}


def _replay_under(kind, recording):
    situation = filled(kind.start, lambda _: recording.peers)
    for fact, detail, after, timers in recording.steps:
        if issubclass(kind, ProgressClaim) and timers is not None:
            inferred = situation.history.room.timers
            assert timers == inferred, f"the running timers differ before {fact}"
        transition = checked_step(kind, situation, fact, detail)
        assert transition.step.after == after
        situation = transition.situation


def _rank_names(recordings):
    steps = [step for recording in recordings for step in recording.steps]
    return sorted({step.detail[0] for step in steps if step.fact == "RankRegistered"})


def _replay_registry(recording, names):
    """Replay a server's steps with indices for names, which is how the claim has them."""
    situation = induction_of(RegistryClaim).claim.first_situation(len(names))
    indices = {name: index for index, name in enumerate(names)} | {None: None}
    for fact, detail, after, _ in recording.steps:
        if fact == "RouteRequested":
            indexed = indices.get(detail, len(names))
        else:
            name, *rest = detail
            indexed = (indices[name], *rest)
        situation = checked_registry_step(situation, fact, indexed)
        assert situation.state.state == after.state


def checked_registry_step(situation, fact, detail):
    """Take a step on a real list of ranks, and check it against the proof's step on a mask."""
    state = situation.state
    named = detail[0] if isinstance(detail, tuple) else detail
    ranks = (listed_in(state), dict(state.ranks).get(named, 0))
    masked = situation._replace(state=MaskedRegistry(*state._replace(ranks=ranks)))
    expected = checked_step(RegistryClaim, masked, fact, detail).step

    real = induction_of(RegistryClaim).claim.advance(situation, fact, detail)
    mask, epoch = expected.after.ranks
    epochs = dict(state.ranks)
    listed = {rank: epochs.get(rank) for rank in ranks_in(mask)}
    if named in listed:
        listed[named] = epoch
    wanted = Registry(*expected.after._replace(ranks=tuple(listed.items())))
    assert real.step.after == wanted, "the list of ranks differs from a set"
    assert real.step.actions == expected.actions
    return real.situation
