"""What a rank waits for comes, or it is told at once that it never will."""

from __future__ import annotations

import pytest
from support.sim_stage import Played, Stage, shape

from kvpoll.sim.inputs.topology import Topology
from kvpoll.spec.trace import Resulted
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.ranks.messages import Abort


@pytest.mark.parametrize("profile", ["reference", "sglang-0.5.23"])
def test_a_request_that_comes_after_its_metadata_is_not_forgotten(profile: str) -> None:
    """Where early metadata makes the room ready, opening it changes no poll: nobody woke the
    scheduler for 300 s.
    """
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
    """It held up every request behind it until its deadline: 114 s on prefill's side, 55 s on
    decode's.
    """
    run = two_requests(side, 8000)
    told = {event.rid: (event.ok, event.cause) for event in run.of(Resulted)}
    assert told["r0"] == (False, "prompt_too_long")
    assert told["r1"] == (True, None)
    assert max(event.t for event in run.of(Resulted) if event.rid in ("r0", "r1")) < 2.0


def test_requests_wait_for_the_pages_of_every_stage() -> None:
    """Stage 0 has its pages back first. It went on at once, and the next stage failed the request
    for want of pages.
    """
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


def test_a_prefill_rank_that_waits_for_pages_is_idle() -> None:
    """Its loop turned a thousand times a second: 116,559 events instead of 311."""
    late = '[[fault]]\nkind = "write_late"\ntarget = "P0"\nat_s = 0.9\nfor_s = 0.19\nshare = 1.0\nlate_s = '
    short, long = (two_requests("prefill", 4000, f"{late}{late_s}") for late_s in (5, 15))
    waited_s = [
        run.of(Resulted, rid="r1")[0].t - run.of(Resulted, rid="r0")[0].t for run in (short, long)
    ]
    assert min(waited_s) > 0
    assert long.outcome.events - short.outcome.events <= 6, "one round of keep-alives"
    short, long = (
        two_requests("prefill", 4000, f"{late}{late_s}", deadlines="fixed") for late_s in (5, 15)
    )
    assert short.outcome.events == long.outcome.events


def test_a_survey_sees_searches_and_what_came_too_early_or_could_not_be_told() -> None:
    """R1 did not know of the searches for prefill ranks, nor of messages that wait for the next
    attempt at a room, nor of requests of which the bootstrap server has not heard where they run.
    """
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
    assert (left["early"], left["untold"]) == (1, 1)


def test_nobody_is_declared_dead_who_lives() -> None:
    """Detectors of prefill began with decode's epoch at -1, and took the first answer for that of a
    second life.
    """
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
