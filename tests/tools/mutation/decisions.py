"""Remove each decision of the protocol in turn, and find an invariant that fails without it.

The exit status is 1 if a decision has neither a witness nor a reason in tests/tools/mutation/witnesses/.
"""

from __future__ import annotations

import argparse
import gc
import importlib
import sys
from collections import Counter
from collections.abc import Mapping
from functools import cached_property
from pathlib import Path

from tools.mutation import records, trials
from tools.mutation.records import NOT_CAUGHT, STAYS, UNEXAMINED, WITNESS, Record
from tools.mutation.switches import PACKAGE, Switches
from tools.mutation.table_switches import TableSwitches

MODULES = ("prefill.decode_ranks", "prefill.drain", "prefill.failover", "prefill.room_uses")
"""The modules whose branches and calls count as decisions."""

UNMEASURED = trials.Baseline(problem="", cpu_s=1.0, reached=0)


def instrumented() -> Switches:
    """Put a switch on every decision."""
    switches = Switches()
    switches.install(MODULES)
    TableSwitches(switches).install()
    for module in MODULES:
        importlib.import_module(PACKAGE + module)
    return switches


class Search:
    """Finds and replays witnesses."""

    def __init__(self, switches: Switches, options: argparse.Namespace) -> None:
        from tools.mutation import invariant_checks  # imports statemachine/

        self.switches = switches
        self.options = options
        self.checks = dict(invariant_checks.checks())
        gc.freeze()

    @cached_property
    def baselines(self) -> Mapping[str, trials.Baseline]:
        """Return what each selected check reaches. A replay does not need that."""
        prefixes = tuple(self.options.checks or [""])
        selected = {name: check for name, check in self.checks.items() if name.startswith(prefixes)}
        return trials.stored_baselines(self.switches, selected, self.options.out)

    def examine(self, mutant: int, known: Record) -> tuple[Record, str]:
        """Return a decision's new record, and a line about it if that is news."""
        if known.section == WITNESS:
            if self.options.survivors or self._is_caught_by(mutant, known.check):
                return known, ""
            known = UNEXAMINED
        elif known.text and not self._searches_again(known):
            return known, ""
        if self.options.replay:
            return known, "has no witness"

        names = trials.chosen(mutant, self.baselines, self.options.budget)
        tried = {name: (self.checks[name], self.baselines[name]) for name in names}
        if caught := trials.first_catch(self.switches, mutant, tried, counts_hangs=False):
            return Record(WITNESS, caught), caught
        reaching = sum(baseline.reached >> mutant & 1 for baseline in self.baselines.values())
        return known, f"SURVIVES {len(names)} of the {reaching} checks that reach it"

    def _searches_again(self, known: Record) -> bool:
        is_wanted = known.section == NOT_CAUGHT or bool(self.options.only)
        return self.options.survivors and is_wanted

    def _is_caught_by(self, mutant: int, name: str) -> bool:
        if name not in self.checks:
            return False
        tried = {name: (self.checks[name], UNMEASURED)}
        return bool(trials.first_catch(self.switches, mutant, tried, counts_hangs=False))


def examine_part(search: Search, part: str) -> bool:
    """Examine the decisions of one file. Return whether each has a witness or a reason."""
    options = search.options
    stored = records.read(part)
    mutants = {
        mutant.name: number
        for number, mutant in search.switches.mutants.items()
        if records.part_of(mutant.name) == part
    }
    found = {name: stored.get(name, UNEXAMINED) for name in mutants}
    selected = [name for name in mutants if any(text in name for text in options.only or [""])]
    if not selected:
        return True
    for done, name in enumerate(selected, 1):
        print(f"{part}: {done} of {len(selected)}", end="\r", file=sys.stderr)
        found[name], news = search.examine(mutants[name], found[name])
        if news:
            print(f"{name}\n    {news}", flush=True)
        if found != stored and not options.replay:
            records.write(part, found)  # An interrupted search keeps its results.

    counts = Counter(record.section for record in found.values() if record.is_explained)
    unexamined = len(found) - counts.total()
    print(
        f"{part}: of {len(found)} decisions, {counts[WITNESS]} have a witness, "
        f"{counts[STAYS]} stay for a reason, and {unexamined} have neither"
    )
    return not unexamined


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--part", choices=records.PARTS, help="only the decisions of this file")
    add("--only", action="append", metavar="TEXT", help="only those whose name has this text")
    add("--checks", action="append", metavar="TEXT", help="search the checks that start with this")
    add("--budget", type=float, default=3, help="CPU seconds for the search of each witness")
    add("--out", type=Path, default=Path("out/mutants"), help="keeps what each check reaches")
    mode = parser.add_mutually_exclusive_group().add_argument
    mode(
        "--survivors",
        action="store_true",
        help="search again for those not caught, or named by --only",
    )
    mode("--replay", action="store_true", help="only replay the witnesses, and write nothing")
    mode("--list", action="store_true", help="only print the decisions")
    options = parser.parse_args()

    switches = instrumented()
    parts = [options.part] if options.part else records.PARTS
    names = [mutant.name for mutant in switches.mutants.values()]
    names = [name for name in names if records.part_of(name) in parts]
    if options.list:
        print(*names, sep="\n")
        return 0
    for text in options.only or ():
        if not any(text in name for name in names):
            parser.error(f"no decision has {text!r} in its name; --list prints them")
    search = Search(switches, options)
    for text in options.checks or ():
        if not any(name.startswith(text) for name in search.checks):
            parser.error(f"no check starts with {text!r}; try aimed, run, explore or script")
    are_complete = [examine_part(search, part) for part in parts]
    return int(not all(are_complete))


if __name__ == "__main__":
    sys.exit(main())
