"""``kvpoll mutants``: makes deliberate mistakes in the protocol, which invariants must catch."""

from __future__ import annotations

import argparse
from typing import Final

from kvpoll.commands.released.rows import print_rows
from kvpoll.commands.screen import HOLDS, VIOLATED, Screen, plural
from kvpoll.spec.invariants import INVARIANTS
from kvpoll.spec.source import BadInput, nearest

MUTANT_IDS: Final[dict[str, str]] = {
    "S1": "release-undrained source-released-under-writes failed-means-free drain-timeout-frees",
    "S2": "foreign-fact-acts",
    "S3": "settled-write-revives acknowledgement-revives",
    "S4": "late-destination-reopens tombstone-can-be-opened",
    "S5": "success-gives-pages-back failure-read-as-success concludes-early the-first-rank-decides",
    "S6": "rank-zero-for-all dp-conflict-unseen",
    "S7": "decides-by-itself queues-in-own-order stage-drops-alone",
    "S8": "page-stays-free page-is-lost",
    "S9": "failed-leg-answered-ok cause-made-up",
    "S10": "metadata-before-itself reservation-unseen",
    "S11": "posts-before-computing",
    "S12": "rival-not-rejected",
    "L1": "last-write-ends-nothing success-ends-nothing",
    "L2": "other-leg-not-cancelled receiver-abort-unheard",
    "L4": (
        "destination-unheard endpoints-unknown every-replica-is-rank-zero ranks-not-entered "
        "replaced-server-unseen"
    ),
    "L6": "scheduler-waits-for-http",
    "R1": "source-pages-kept never-retired drained-pages-kept",
    "R2": "announced-for-ever announcement-never-lapses tombstone-announced-again",
    "O1": "finished-and-running",
    "O2": "health-means-alive ready-at-the-first-rank",
}  # fmt: skip
"""Invariant -> the ids of the released mutants that it had to catch.

Each id selects today's mutants of it.
"""


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the options of ``kvpoll mutants``."""
    parser.add_argument(
        "ids", nargs="*", metavar="ID", help="old mutant ids; each selects those of its invariant"
    )
    parser.add_argument(
        "--invariant", metavar="ID", help="only the mutants that this invariant must catch"
    )
    parser.add_argument(
        "--file", metavar="FILE", help="replaced by defect files; see docs/compatibility.md"
    )


def act(arguments: argparse.Namespace, screen: Screen) -> int:
    """Run the selected mutants. The exit status is 1 if one is not caught."""
    from kvpoll.sim.campaigns.mutants import MUTANTS, caught_by

    if arguments.file is not None:
        fix = (
            "write each mistake as a defect file, "
            "and run `kvpoll explore SCENARIO --defect FILE --invariant ID`"
        )
        raise BadInput(
            "--file: those mutants were edits of the hand-written models and tables, "
            f"which are gone; {fix}"
        )
    known = {name: invariant for invariant, names in MUTANT_IDS.items() for name in names.split()}
    for name in arguments.ids:
        if name not in known:
            raise BadInput(f"unknown mutant {name!r}{nearest(name, known)}")
    if arguments.invariant not in (None, *INVARIANTS):
        raise BadInput(
            f"unknown invariant {arguments.invariant!r}{nearest(arguments.invariant, INVARIANTS)}"
        )
    wanted = {known[name] for name in arguments.ids} or set(INVARIANTS)
    if arguments.invariant is not None:
        wanted &= {arguments.invariant}
    chosen = [mutant for mutant in MUTANTS if mutant.invariant in wanted]
    if not chosen:
        raise BadInput(f"none of these mutants is made to break {arguments.invariant}")
    rows = []
    with screen.progress("mutants") as advance:
        for done, mutant in enumerate(chosen):
            advance(done, len(chosen))
            rows.append(
                {
                    "invariant": mutant.invariant,
                    "mutant": mutant.description,
                    "caught": caught_by(mutant) is not None,
                }
            )
    print_rows(arguments, screen, "mutants", rows)
    caught = [row for row in rows if row["caught"]]
    if not arguments.json:
        screen.say(f"caught {len(caught)} of {plural(len(rows), 'mutant')}")
    return HOLDS if len(caught) == len(rows) else VIOLATED
