"""What needs a digest, in whole clusters with a reused room or a second decode replica."""

import tomllib

import pytest

from kvpoll import sim

RENUMBERS = {
    "title": "the use of a second replica gets the next attempt number",
    "attempt": {
        "NewUsePublished": [
            "- Abandoned if names_current, awaits_first_request: Defer",
            "- Announced, Abandoned if names_current, may_be_numbered, not awaits_first_request: Refuse(room_in_use)",
        ],
        "NumberedRequestOpened": [
            "- Announced if use_has_other_number -> Numbered: clear_doubts, FailMispaired, Resume"
        ],
        "NewUseAborted": ["- Unused, Paired, Announced, Abandoned if may_fail_over: AwaitFailover"],
    },
}


def read(name):
    return tomllib.loads(sim.find(name).read_text(encoding="utf-8"))


def broken(result):
    return {each.invariant for each in result.violations}


@pytest.mark.parametrize(
    ("remedy", "has_wrong_kv"),
    [({}, True), ({"has_digest": True}, False), ({"counts_attempts": True}, False)],
    ids=str,
)
def test_a_reused_room_gives_wrong_kv_only_with_neither_numbers_nor_a_digest(remedy, has_wrong_kv):
    scenario = read("room-without-digest")
    scenario["topology"] |= remedy
    assert ("S5" in broken(sim.run(scenario))) == has_wrong_kv


def test_a_prefill_that_does_not_wait_for_another_replica_fails_a_healthy_request():
    assert "L8" in broken(sim.run("decode-failover", values={"failover_wait_s": 0}))


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("fault", ["drain", "engine_call"])
def test_the_explorer_finds_wrong_kv_only_if_a_second_replica_is_renumbered(fault):
    """Two attempts have too many states, so the search ends just past the counterexample."""
    scenario = read("failover") | {"faults": {fault: 1}, "defect": {"renumbers": RENUMBERS}}
    scenario["workload"]["requests"] *= 2
    limits = {"only": ["S5"], "first": True, "liveness": False, "states": 30_000_000}
    before = sim.explore(scenario, profile="reference+renumbers", **limits)
    depth = before.explored.broken["S5"].depth
    after = sim.explore(scenario, profile="reference", depth=depth + 1, **limits)
    assert after.explored.depth >= depth
    assert not broken(after)
