"""A rank gets what it waits for, or learns at once that it never will."""

from __future__ import annotations

import pytest
from support.sim_stage import Played, Stage, shape

from kvpoll.sim.inputs.topology import Topology
from kvpoll.spec.trace import Resulted
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.ranks.messages import Abort


@pytest.mark.parametrize("profile", ["reference", "sglang-0.5.23"])
def test_a_request_that_comes_after_its_metadata_is_not_forgotten(profile: str) -> None:
    """If early metadata makes a room ready, opening it changes no poll, yet must wake the loop."""
    stage = Stage(profile=profile)
    cluster = stage.cluster()
    send = stage.world.network.send

    def slow(node: str, to: str, message: str, *rest: object) -> None:
        late_s = 0.05 if (node, to, message) == ("R", "P0", "Request") else 0.0
        stage.world.after(late_s, send, node, to, message, *rest)

    stage.world.network.send = slow  # type: ignore[assignment, method-assign]
    cluster.router.submit("late", 512, 4)
    stage.until(2.0)
    assert [event.ok for event in stage.of(Resulted)] == [True]


def two_requests(side: str, first_tokens: int, more: str = "", **values: str) -> Played:
    """One request behind another, where this side has 12 pages of 512 tokens."""
    return Played(
        f"""
[topology.{side}]
kv_pages = 12
[workload]
kind = "requests"
requests = [
  {{ at_s = 1.0, input_tokens = {first_tokens}, output_tokens = 16 }},
  {{ at_s = 1.1, input_tokens = 4000, output_tokens = 16 }},
]
{more}""",
        **values,
    )


@pytest.mark.parametrize("side", ["prefill", "decode"])
def test_a_prompt_that_can_never_fit_is_refused_at_once(side: str) -> None:
    """Otherwise it would block every request behind it until its timeout."""
    run = two_requests(side, 8000)
    results = {event.rid: (event.ok, event.cause) for event in run.of(Resulted)}
    assert results["r0"] == (False, "prompt_too_long")
    assert results["r1"] == (True, None)
    assert max(event.t for event in run.of(Resulted) if event.rid in ("r0", "r1")) < 2.0


def test_requests_wait_for_the_pages_of_every_stage() -> None:
    """Stage 0 gets its pages back first. If it went on, the next stage would have too few."""
    run = Played("""
[topology.prefill]
pp = 4
kv_pages = 20
[topology]
jitter = 5
latency_s = 0.01
[workload]
kind = "poisson"
rate_per_s = 300
input_tokens = 4000
output_tokens = 1
until_s = 0.2
""")
    assert run.outcome.requests > 50
    assert run.outcome.causes == {}


def after_a_late_write(late_s: float, **values: str) -> Played:
    """The second request waits for prefill's pages, which a late write of the first holds."""
    fault = f"""
[[fault]]
kind = "write_late"
target = "P0"
at_s = 0.9
for_s = 0.19
share = 1.0
late_s = {late_s}"""
    return two_requests("prefill", 4000, fault, **values)


def test_a_prefill_rank_that_waits_for_pages_only_sends_keep_alives() -> None:
    """A loop that polled for pages would add a thousand events in each second of the wait."""
    short = after_a_late_write(5)
    long = after_a_late_write(15)
    for run in (short, long):
        assert run.of(Resulted, rid="r1")[0].t > run.of(Resulted, rid="r0")[0].t
    assert long.outcome.events - short.outcome.events <= 6, "one round of keep-alives"


def test_with_fixed_deadlines_a_prefill_rank_that_waits_for_pages_is_idle() -> None:
    short = after_a_late_write(5, deadlines="fixed")
    long = after_a_late_write(15, deadlines="fixed")
    assert short.outcome.events == long.outcome.events


def test_a_survey_counts_lookups_early_messages_and_unregistered_dp_ranks() -> None:
    """The leak check (R1) sees only what a survey counts."""
    stage = Stage(Topology(prefill=shape(dp=2), load_balance="total_requests"))
    cluster = stage.cluster()
    cluster.servers[0].stop()
    request = cluster.router.submit("r0", 512, 4)
    prefill = cluster.worker(f"P0/dp{request.prefill_dp}")
    stage.until(stage.world.now + 0.5)
    retry = Incarnation(request.pair[0], request.pair[1] + 1, 0)
    prefill.receive(Abort(retry, 0, "D0", retry, "client_left"))
    assert dict(cluster.worker("D0").survey().tables)["searches"] == 1
    left = dict(prefill.survey().tables)
    assert left["early"] == 1
    assert left["untold"] == 1


def test_a_partitioned_peer_is_suspected_but_not_declared_dead() -> None:
    """Decode's first answer to a probe must not look like that of a restarted process."""
    stage = Stage()
    cluster = stage.cluster()
    cluster.router.submit("r0", 512, 4)  # ranks watch only the peers that they have met
    stage.until(2.0)
    stage.world.network.severed.append(("P0", "D0"))
    cluster.disturb("P0")
    stage.until(40.0)
    stage.world.network.restore("P0", "D0")
    stage.until(50.0)
    assert stage.world.marks["peer_suspected"] == 2
    assert "peer_died" not in stage.world.marks
