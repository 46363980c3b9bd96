"""The simulator and the explorer as a library. docs/library.md has examples.

    from kvpoll import sim

    result = sim.run("sglang-24772", profile="before-sglang-24772")
    print(result.holds, result.violations, result.repeat)

Each package has one job:

``inputs`` reads and writes what a run is made from.
``schedulers`` models the engines that call the protocol.
``hooks`` lets users change the steps of those engines.
``simulator`` executes one run in virtual time.
``explorer`` searches every interleaving of a small scenario.
``campaigns`` plans and repeats runs.
``outcomes`` presents what runs have found.
``migrations`` reads the files of earlier releases.

Names are imported on first use, because real rank processes import ``kvpoll.sim.schedulers`` and
need no simulator.
"""

from typing import TYPE_CHECKING, Any

from kvpoll.lazy import import_lazily

if TYPE_CHECKING:
    from kvpoll.sim.api import Options, compare, explore, hunt, run, shrink
    from kvpoll.sim.inputs.scenario import Scenario, find, load_scenario, names_available
    from kvpoll.sim.outcomes.comparison import Comparison
    from kvpoll.sim.outcomes.findings import (
        Counterexample,
        ExploreResult,
        RunResult,
        ShrinkResult,
        Violation,
    )
    from kvpoll.sim.outcomes.hunt_result import HuntResult
    from kvpoll.sim.simulator.run import Outcome, Run

__all__ = [
    "Comparison", "Counterexample", "ExploreResult", "HuntResult", "Options", "Outcome", "Run",
    "RunResult", "Scenario", "ShrinkResult", "Violation", "compare", "explore", "find", "hunt",
    "load_scenario", "names_available", "run", "shrink",
]  # fmt: skip

_HOMES = {
    **dict.fromkeys(("Options", "compare", "explore", "hunt", "run", "shrink"), "api"),
    "Comparison": "outcomes.comparison",
    "HuntResult": "outcomes.hunt_result",
    **dict.fromkeys(
        ("Counterexample", "ExploreResult", "RunResult", "ShrinkResult", "Violation"),
        "outcomes.findings",
    ),
    **dict.fromkeys(("Outcome", "Run"), "simulator.run"),
    **dict.fromkeys(("Scenario", "find", "load_scenario", "names_available"), "inputs.scenario"),
}

if not TYPE_CHECKING:  # a type checker would accept every misspelled name

    def __getattr__(name: str) -> Any:
        if name not in _HOMES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        found = globals()[name] = getattr(import_lazily(f"{__name__}.{_HOMES[name]}"), name)
        return found


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
