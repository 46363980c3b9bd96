"""Concludes an exploration: what broke, whether it has ended, and what never took effect."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from kvpoll.sim.campaigns.plan import Prepared
from kvpoll.sim.outcomes.doubts import NO_REQUEST, idle_invariants
from kvpoll.sim.outcomes.idle_decisions import idle_decisions
from kvpoll.sim.outcomes.unapplied import unapplied, without_effect
from kvpoll.sim.outcomes.unserved import unserved_without_faults
from kvpoll.spec.conclusion import Conclusion
from kvpoll.spec.own_rows import idle_rows

if TYPE_CHECKING:
    from kvpoll.sim.explorer.explore import Explored

RANKS_MAX: Final = 6
REQUESTS_MAX: Final = 3
"""Beyond these sizes, a search that has reached a limit is unlikely to end with a higher one."""

OTHER_TOOLS: Final = (
    "sample its interleavings with `kvpoll run SCENARIO --seeds 200`, "
    "or check the tables for any size with `kvpoll prove`"
)
TO_GO_ON: Final = {
    "limit": "raise --states (in Python, `states`)",
    "memory": "raise --memory (in Python, `memory_gib`)",
    "depth": "leave out --max-depth (in Python, `depth`)",
    "interrupted": "let it end",
}
"""By the reason for which a search has stopped, how to get further."""


def conclude_search(prepared: Prepared, explored: Explored) -> Conclusion:
    """Conclude an exploration."""
    doubts = unapplied(prepared, "explore")
    idle = without_effect(prepared)
    if explored.stopped:
        # What has not taken effect so far may still do so.
        undecided = [] if explored.broken else [_incomplete(explored)]
        return Conclusion(bool(explored.broken), undecided, idle, doubts)

    idle += idle_invariants(prepared.protocol, explored.coverage)
    if explored.broken:
        return Conclusion(is_broken=True, idle=idle, doubts=doubts)

    idle += idle_rows(explored.unfired_rows)
    idle += idle_decisions(prepared, "explore", explored.scenario.budget)
    idle += [
        f"your fault never fired in any interleaving: {kind}; remove it, or add what it acts on"
        for kind in explored.unfired
    ]
    if not explored.scenario.requests and not explored.scenario.timing.probes:
        idle.append(NO_REQUEST)
        return Conclusion(idle=idle, doubts=doubts)

    idle += unserved_without_faults(prepared, seed=0)
    undecided = list(_unchecked_selection(prepared, explored))
    for gap in explored.gaps:
        omits_all = set(gap.invariants) >= prepared.protocol.invariants.keys()
        if omits_all:
            undecided.append(f"{gap.reason}, so the search has checked nothing; use `kvpoll run`")
        elif gap.is_of_file:
            names = ", ".join(gap.invariants)
            doubts.append(
                f"{gap.reason}, so the search has not checked {names}; use `kvpoll run` for those"
            )
    return Conclusion(undecided=undecided, idle=idle, doubts=doubts)


def _incomplete(explored: Explored) -> str:
    """Say why a search has no verdict, and what would get one."""
    problem = f"the search is incomplete after {explored.states:,} states, so it proves nothing"
    remedy = TO_GO_ON[explored.stopped]
    if explored.stopped not in ("limit", "memory"):
        return f"{problem}; {remedy}"
    ranks = len(explored.scenario.topology.ranks)
    requests = len(explored.scenario.requests or ())
    if ranks > RANKS_MAX or requests > REQUESTS_MAX:
        size = f"ranks: {ranks:,}, requests: {requests:,}"
        return f"{problem}; the scenario is too large to explore ({size}), so {OTHER_TOOLS}"
    return f"{problem}; {remedy}. If it still does not end, {OTHER_TOOLS}"


def _unchecked_selection(prepared: Prepared, explored: Explored) -> Iterator[str]:
    """Name the invariants that were selected by name, and that the search has not checked."""
    known = prepared.protocol.invariants
    wanted = [name for name in explored.selected or known if not known[name].forbids_event]
    if wanted and not any(counts.checked for counts in explored.coverage.values()):
        yield "no selected invariant had anything to check here; select others"
        return
    for name in explored.selected:
        if name in wanted and name in explored.unjudged:
            yield (
                f"{name} was selected, but not checked: {explored.unjudged[name]}; "
                "use another scenario, or `kvpoll run`"
            )
