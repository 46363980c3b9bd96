"""The checks that the proof's assumptions name as ``test_concrete_steps.py``.

They are functions, so that ``test_assumptions.py`` can run them under a breach.
"""

import functools
import random

from unit.proof.recordings import checked_registry_step, recorded, replay

from kvpoll import sim
from kvpoll.proof.claims.group import VERDICTS
from kvpoll.proof.claims.registry import RegistryClaim
from kvpoll.spec.protocol import load
from kvpoll.statemachine import agreement
from kvpoll.statemachine.scheduling.verdicts import Verdicts

REFERENCE = load().profile("reference")


def check_run(scenario, **options):
    """Replay a simulation under the claims, and return the states that it has reached."""
    with recorded() as recordings:
        sim.run(scenario, **options)
    return replay(recordings)


def check_list_of_ranks(ranks=24, steps=200):
    """Walk a real list of ranks through registrations, restarts, departures and lookups.

    Returns the sizes that it has had.
    """
    rng = random.Random(0)
    situation = RegistryClaim(REFERENCE).first_situation(ranks)
    inputs = [("RankRegistered", (rank, 1, ranks)) for rank in rng.sample(range(ranks), ranks)]
    for _ in range(steps):
        rank = rng.randrange(ranks)
        epoch = rng.randrange(3)
        choices = [
            ("RankRegistered", (rank, epoch, ranks)),
            ("RankUnregistered", (rank, epoch)),
            ("RouteRequested", rank),
        ]
        inputs.append(rng.choice(choices))
    sizes = set()
    for fact, detail in inputs:
        situation = checked_registry_step(situation, fact, detail)
        sizes.add(situation.state.size())
    return sizes


def check_merges(ranks=40):
    """Compare both merges with their folds, for one odd rank in each place of a large group.

    Returns the merged verdicts.
    """
    merged = set()
    merge_verdicts = functools.partial(Verdicts().merge, REFERENCE)
    for place in range(ranks):
        for usual in VERDICTS:
            for odd in (None, *VERDICTS):
                verdicts = [odd if rank == place else usual for rank in range(ranks)]
                _assert_is_fold(merge_verdicts, verdicts)
                _assert_is_fold(agreement.merge_by_request, list(map(_polls, verdicts)))
                merged.add(merge_verdicts(verdicts))
    return merged


def _polls(verdict):
    return {} if verdict is None else {"request": agreement.Report(verdict.poll)}


def _assert_is_fold(merge, reports):
    folded = functools.reduce(lambda merged, report: merge([merged, report]), reports)
    assert merge(reports) == folded, "the merge of many ranks differs from its fold"
