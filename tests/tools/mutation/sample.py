"""Draw mechanical mutants of statemachine/, and count how many the simulations, explorations and
unit tests catch.

The exit status is 1 if a survivor has no entry in tests/tools/mutation/survivors.toml.
"""

from __future__ import annotations

import argparse
import gc
import importlib
import pkgutil
import random
import sys
import tomllib
from collections import Counter
from collections.abc import Mapping
from functools import partial
from pathlib import Path

from tools.mutation import trials, unit_tests
from tools.mutation.switches import PACKAGE, Switches

SIMULATED = "Caught by an invariant or a crash"
AUDITED = "Caught only by an audit of a rank's tables and calls"
EXPECTED = "Caught only by a written expectation"
TESTED = "Caught only by a unit test"
TIMED = "Failed only a real-time test, which load can cause too"
EQUIVALENT, MISSED = "Survived, equivalent", "Survived, not equivalent"
UNEXPLAINED = "Survived, not examined"
FEW = ("run ", "aimed ", "script ", "explore ", "swarm ")
"""The kinds of check that --stride keeps whole."""

REASONS = Path(__file__).with_name("survivors.toml")


def instrumented() -> Switches:
    """Import all of the package with switches."""
    switches = Switches()
    switches.install()
    for module in pkgutil.walk_packages(importlib.import_module(PACKAGE[:-1]).__path__, PACKAGE):
        importlib.import_module(module.name)
    return switches


class Campaign:
    """Tries some mutants. results: mutant -> its class, and the check that caught it or the reason
    why none did.
    """

    def __init__(self, switches: Switches, drawn: list[int], budget_s: float, out: Path) -> None:
        self.switches, self.drawn, self.budget_s, self.out = switches, drawn, budget_s, out
        self.results: dict[int, tuple[str, str]] = {}
        self.reach: list[str] = []

    def try_checks(self, checks: Mapping[str, trials.Check], kind: str, if_caught: str) -> None:
        """Try the mutants that are left, and list those of the whole package that no check of this
        kind reaches.
        """
        gc.freeze()
        baselines = trials.stored_baselines(self.switches, checks, self.out)
        mutants = self.switches.mutants
        unreached = [
            each
            for each in mutants
            if not any(known.reached >> each & 1 for known in baselines.values())
        ]
        listing = "".join(f"{mutants[each].name}\n" for each in unreached)
        (self.out / f"unreached-by-{kind.split(maxsplit=1)[0]}.txt").write_text(
            listing, encoding="utf-8"
        )
        self.reach.append(
            f"{len(baselines):,} {kind} reach {len(mutants) - len(unreached):,} of them."
        )
        left = [each for each in self.drawn if each not in self.results]
        for done, mutant in enumerate(left, 1):
            names = trials.chosen(mutant, baselines, self.budget_s)
            tried = {name: (checks[name], baselines[name]) for name in names}
            caught = trials.first_catch(
                self.switches, mutant, tried, counts_hangs=if_caught not in (SIMULATED, AUDITED)
            )
            if caught:
                self.results[mutant] = if_caught, caught
            result = caught or f"SURVIVES {len(names)} {kind}"
            print(f"{done}/{len(left)} {mutants[mutant].name}\n    {result}", flush=True)

    def explain_survivors(self) -> None:
        """Classify the mutants that nothing has caught."""
        reasons = tomllib.loads(REASONS.read_text(encoding="utf-8"))
        known = {name: (EQUIVALENT, why) for name, why in reasons["equivalent"].items()}
        known |= {name: (MISSED, why) for name, why in reasons["missed"].items()}
        for mutant in self.drawn:
            self.results.setdefault(
                mutant, known.get(self.switches.mutants[mutant].name, (UNEXPLAINED, ""))
            )

    def report(self, command: str) -> str:
        """The results as Markdown."""
        counts, mutants = Counter(kind for kind, _ in self.results.values()), self.switches.mutants
        kinds = [
            each
            for each in (
                SIMULATED,
                AUDITED,
                EXPECTED,
                TESTED,
                TIMED,
                EQUIVALENT,
                MISSED,
                UNEXPLAINED,
            )
            if counts[each]
        ]
        lines = [
            "# Mechanical mutants",
            "",
            f"`{command}` tried {len(self.drawn)} of the {len(mutants):,} mutants of",
        ]
        lines += [
            f"`statemachine/`. {' '.join(self.reach)}",
            "The survivors are model-labelled.",
            "",
        ]
        lines += [
            "| Result | Mutants |",
            "|---|---|",
            *(f"| {each} | {counts[each]} |" for each in kinds),
        ]
        for kind in (each for each in reversed(kinds) if each != SIMULATED):
            rows = sorted(
                (mutants[each].name, why)
                for each, (its, why) in self.results.items()
                if its == kind
            )
            lines += [
                "",
                f"## {kind}",
                "",
                "```text",
                *(f"{name}\n    {why}" for name, why in rows),
                "```",
            ]
        return "\n".join(lines) + "\n"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=int, default=100, help="the size of the sample")
    parser.add_argument(
        "--seed",
        type=int,
        default=random.randrange(10**6),
        help="selects it (default: a fresh one)",
    )
    parser.add_argument(
        "--only",
        action="append",
        metavar="TEXT",
        help="draw from the mutants whose name has this text",
    )
    parser.add_argument(
        "--budget", type=float, default=20, help="CPU seconds for each mutant and kind of check"
    )
    parser.add_argument(
        "--stride", type=int, default=1, help="use one in so many drawn scripts and scenarios"
    )
    parser.add_argument("--no-unit-tests", action="store_true", help="only simulate and explore")
    parser.add_argument(
        "--invariants-only", action="store_true", help="also leave out the written expectations"
    )
    parser.add_argument(
        "--out", type=Path, default=Path("out/mutants"), help="the folder for the results"
    )
    given, switches = parser.parse_args(), instrumented()
    from tools.mutation import invariant_checks, simulated  # imports statemachine/

    names = {each.name: number for number, each in switches.mutants.items()}
    pool = [
        names[name] for name in sorted(names) if any(text in name for text in given.only or [""])
    ]
    if not pool or given.count < 1:
        parser.error(
            "no mutant is selected; use a positive --count, and a text like 'Rank.abort' for --only"
        )
    if given.stride < 1:
        parser.error("--stride must be 1 or more")
    given.out.mkdir(parents=True, exist_ok=True)
    drawn = random.Random(given.seed).sample(pool, min(given.count, len(pool)))
    campaign = Campaign(switches, drawn, given.budget, given.out)
    checks = {
        name: check
        for index, (name, check) in enumerate(invariant_checks.checks())
        if name.startswith(FEW) or index % given.stride == 0
    }
    campaign.try_checks(checks, "simulations and explorations", SIMULATED)
    campaign.try_checks(dict(simulated.audits()), "audits", AUDITED)
    if not given.invariants_only:
        campaign.try_checks(dict(simulated.checks()), "expectations", EXPECTED)
    runs_tests = not given.no_unit_tests and not given.invariants_only
    for patterns, kind, if_caught in (
        (unit_tests.IN_VIRTUAL_TIME, "unit tests", TESTED),
        (unit_tests.IN_REAL_TIME, "real-time tests", TIMED),
    ):
        if runs_tests and len(campaign.results) < len(drawn):
            unit_tests.with_checks(
                patterns, partial(campaign.try_checks, kind=kind, if_caught=if_caught)
            )
    campaign.explain_survivors()
    options = sys.argv[1:] + ["--seed", str(given.seed)] * ("--seed" not in sys.argv)
    report = campaign.report(f'make mutants ARGS="{" ".join(options)}"')
    (given.out / "mutants.md").write_text(report, encoding="utf-8")
    print(f"\n{report.partition('## ')[0]}The full report is in {given.out / 'mutants.md'}")
    return int(any(kind == UNEXPLAINED for kind, _ in campaign.results.values()))


if __name__ == "__main__":
    sys.exit(main())
