"""Each assumption of the proof is breached, and every check that it names must catch that."""

import functools
from unittest import mock

import pytest
from tools.mutation import mutants
from tools.mutation.mutants import MUTANTS, Mutant, Target
from unit.proof.checks import check_list_of_ranks, check_merges, check_run

from kvpoll.proof.claims import CLAIMS
from kvpoll.proof.claims.rooms import CONCRETE_STEPS
from kvpoll.sim.schedulers.prefill import PrefillScheduler
from kvpoll.sim.schedulers.scheduler import Scheduler
from kvpoll.sim.simulator.bootstrap import BootstrapServer
from kvpoll.sim.simulator.transport import Transport
from kvpoll.statemachine.decode import finder
from kvpoll.statemachine.decode.endings import DecodeEndings
from kvpoll.statemachine.decode.finder import Finder
from kvpoll.statemachine.decode.receiver import Receiver
from kvpoll.statemachine.mapping import map_ranks
from kvpoll.statemachine.prefill.decode_ranks import DecodeRanks
from kvpoll.statemachine.prefill.registration import Registrar
from kvpoll.statemachine.prefill.sender import Sender
from kvpoll.statemachine.ranks.rank import Rank
from kvpoll.statemachine.ranks.timers import Timers
from kvpoll.statemachine.scheduling.verdicts import Verdicts
from kvpoll.statemachine.states import Registry

LATE_WRITE = "a late write, and its request is given up"
TWO_WRITERS = "one of two prefill ranks has a slow link"
TWO_DESTINATIONS = {
    "title": "two destinations",
    "topology": {"decode": {"tp": 2}},
    "workload": {
        "kind": "requests",
        "requests": [{"at_s": 1, "input_tokens": 512, "output_tokens": 2}],
    },
}

_serve = BootstrapServer.serve
_merge = Verdicts.merge
_strike = Transport._strike
_notify_prefill = Receiver.notify_prefill
_fetch = Finder._fetch


def do_nothing(*arguments):
    pass


def always(*arguments):
    return True


def twice(method):
    def repeated(*arguments):
        method(*arguments)
        method(*arguments)

    return repeated


def with_mapping(**changes):
    return lambda *arguments: map_ranks(*arguments)._replace(**changes)


def settle_at_once(transport, write, fault):
    """Report a delayed write as failed and settled, although its bytes are still to come."""
    _strike(transport, write, fault)
    write.source.write_ended(write.own, "failed")
    write.source.write_ended(write.own, "settled")


def take_for_dead(receiver, own, *arguments):
    """Report the writers as dead when they are sent an abort."""
    _notify_prefill(receiver, own, *arguments)
    everyone = receiver.rooms[own.room].local.contacted
    receiver.host.after(0.0, receiver.deliver, "PeerDied", own, everyone)


def report_one_rank(server, route, detail):
    if route == "PUT /route":
        rank, epoch, _expected = detail
        detail = (rank, epoch, 1)
    return _serve(server, route, detail)


def keep_sixteen_ranks(registry, rank, epoch):
    others = [pair for pair in registry.ranks if pair[0] != rank]
    return registry._replace(ranks=tuple(sorted([*others[:15], (rank, epoch)])))


def merge_sixteen_ranks(verdicts, profile, reports):
    return _merge(verdicts, profile, reports[:16])


def fetch_from_next_rank(lookups, entry, dp, *arguments):
    _fetch(lookups, entry, (entry.incarnation.room + 1) % 2, *arguments)


def shipped(description):
    [mutant] = [mutant for mutant in MUTANTS if mutant.description == description]
    return mutant


def planted(invariant, owner, name, replacement, scenario):
    return Mutant(invariant, name, scenario, Target(owner, name), replacement)


FOR_INVARIANTS = [
    ("identity", shipped("what was meant for another attempt is taken")),
    ("identity", shipped("the prompt is not compared")),
    ("true-receipts", shipped("only the first writer's prompt is compared")),
    ("identity", shipped("a newcomer takes a room that is alive")),
    ("true-receipts", shipped("all publications have the same number")),
    ("no-reopening", shipped("a room is forgotten with its tombstone")),
    ("obedience", shipped("a group reuses the pages of a dropped request at once")),
    ("obedience", shipped("pages are released twice")),
    ("writes", planted("S1", Transport, "_strike", settle_at_once, LATE_WRITE)),
    ("destinations", shipped("the pages of one cache group are not written")),
    (
        "writers",
        planted("S5", finder, "map_ranks", with_mapping(responses_required=1), TWO_WRITERS),
    ),
    ("deaths-and-fences", planted("S1", Receiver, "notify_prefill", take_for_dead, LATE_WRITE)),
    ("deaths-and-fences", shipped("prefill's acknowledgement frees pages under decode's own read")),
    ("timers", shipped("no timer ever rings")),
    ("timers", planted("R1", DecodeEndings, "expire_tombstone", always, "one request")),
    ("renewals-end", shipped("timeouts are renewed without an overall limit")),
    ("engine-releases", planted("R1", Scheduler, "drop", do_nothing, "writes fail")),
    ("writes-end", planted("R1", Transport, "settle_failed", do_nothing, "writes fail")),
    ("writers-answer", planted("R1", DecodeRanks, "acknowledge", do_nothing, "writes fail")),
    ("server-recovers", shipped("nobody registers again with a server that lost its memory")),
    (
        "dp-listing",
        planted("S6", Finder, "_fetch", fetch_from_next_rank, "two data-parallel replicas"),
    ),
    ("dp-listing", shipped("a DP rank is not registered again")),
    ("merges", shipped("a stage drops what has failed with itself")),
    ("stage-messages", shipped("a stage drops what has failed with itself")),
    ("stage-messages", planted("R1", PrefillScheduler, "report_again", do_nothing, "pp-abort")),
]


def run_of(scenario):
    return functools.partial(check_run, scenario)


def report_one_destination(rank, kind, own, detail=None, trigger=None):
    """Falsify the count on the way to the table. Prefill refuses a false count in a message."""
    if kind == "DestinationRegistered":
        detail = (detail[0], 1)
    return Rank.deliver(rank, kind, own, detail, trigger)


EXCLUDED = "an assumption excludes"

FOR_CONCRETE_STEPS = {
    "writes": (Sender, "write_ended", twice(Sender.write_ended), run_of("happy"), EXCLUDED),
    "destinations": (
        Sender,
        "deliver",
        report_one_destination,
        run_of(TWO_DESTINATIONS),
        f"{EXCLUDED} DestinationRegistered",
    ),
    "writers": (
        finder,
        "map_ranks",
        with_mapping(responses_required=5),
        run_of(TWO_DESTINATIONS),
        f"{EXCLUDED} RoutesResolved",
    ),
    "timers": (Timers, "cancel", do_nothing, run_of(TWO_DESTINATIONS), "running timers differ"),
    "call-order": (
        Finder,
        "_finish",
        twice(Finder._finish),
        run_of(TWO_DESTINATIONS),
        f"{EXCLUDED} RoutesResolved",
    ),
    "one-engine": (
        BootstrapServer,
        "serve",
        report_one_rank,
        run_of("bootstrap-double-put"),
        f"{EXCLUDED} RankRegistered",
    ),
    "rank-list": (Registry, "with_rank", keep_sixteen_ranks, check_list_of_ranks, "from a set"),
    "server-recovers": (
        Registrar,
        "_registered",
        twice(Registrar._registered),
        run_of(TWO_DESTINATIONS),
        f"{EXCLUDED} RegistrationAccepted",
    ),
    "merges": (Verdicts, "merge", merge_sixteen_ranks, check_merges, "from its fold"),
}
"""By assumption: what is replaced and with what, the check, and how that fails."""


def test_each_check_of_each_assumption_has_a_breach():
    assumptions = {assumption for kind in CLAIMS for assumption in kind.assumptions}
    named = {(each.name, check) for each in assumptions for check in each.checked_by}
    breached = {(name, mutant.invariant) for name, mutant in FOR_INVARIANTS}
    breached |= {(name, CONCRETE_STEPS) for name in FOR_CONCRETE_STEPS}
    assert breached == named
    assert all(assumption.checked_by for assumption in assumptions)


@pytest.mark.parametrize(
    "mutant",
    [mutant for _, mutant in FOR_INVARIANTS],
    ids=[f"{name}-{mutant.invariant}" for name, mutant in FOR_INVARIANTS],
)
def test_the_invariant_catches_the_breach_and_holds_without_it(mutant):
    assert mutants.caught_by(mutant) is not None
    assert not mutants.run(mutant.scenario).violations


@pytest.mark.parametrize("assumption", FOR_CONCRETE_STEPS)
def test_the_concrete_steps_catch_the_breach_and_pass_without_it(assumption):
    owner, name, replacement, check, problem = FOR_CONCRETE_STEPS[assumption]
    check()
    with mock.patch.object(owner, name, replacement), pytest.raises(AssertionError, match=problem):
        check()
