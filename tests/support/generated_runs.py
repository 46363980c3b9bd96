"""Runs scenarios that a test generates or varies, in which not every fault can fire.

``sim.run`` takes each listed fault for the user's own, and asks that it fires and lasts its time.
Here the rule for samples and for drawn faults applies: an effect in some is enough.
"""

from kvpoll import sim
from kvpoll.sim.campaigns.plan import Plan, prepare
from kvpoll.sim.inputs.scenario_text import write
from kvpoll.sim.outcomes.run_checks import conclude_run


def run_sample(scenario, *, events=None, hooks=(), **plan):
    """Run a bundled scenario or a dictionary. The caller checks that faults fire in some samples."""
    if isinstance(scenario, str):
        prepared = prepare(Plan(scenario, **plan), hooks=hooks)
    else:
        text = write({"title": "generated"} | scenario)
        prepared = prepare(Plan("generated.toml", **plan), text=text, hooks=hooks)
    outcome = prepared.run(0, collect=events)()
    return sim.RunResult(prepared, outcome, conclude_run(prepared, outcome))


def run_drawn(scenario, **plan):
    """Run a scenario that lists drawn faults, and fail unless one of them fires."""
    result = run_sample(scenario, **plan)
    assert any(result.faults_fired), "none of the drawn faults fired"
    return result
