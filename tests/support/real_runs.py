"""Runs a scenario on real processes, as `kvpoll run --real` does."""

from kvpoll.harness.real_run import real_run
from kvpoll.sim.campaigns.plan import Plan, prepare
from kvpoll.sim.inputs.scenario_text import write


def keeping_up(run):
    """Play a run. Other tests share the cores, so repeat it more slowly if it has fallen behind."""
    for _ in range(3):
        if run.collect is not None:
            run.collect.clear()
        outcome = run()
        if not outcome.has_fallen_behind:
            break
        run.speed /= 3
    assert not outcome.inconclusive, outcome.caveats
    return outcome


def run_real(scenario, profile=None):
    """Return the outcome and the events of a bundled scenario, or of one given as a dictionary."""
    if isinstance(scenario, str):
        prepared = prepare(Plan(scenario, profile))
    else:
        prepared = prepare(Plan("./case.toml", profile), text=write(scenario))
    run = real_run(prepared, seed=0)
    run.collect = []
    return keeping_up(run), run.collect
