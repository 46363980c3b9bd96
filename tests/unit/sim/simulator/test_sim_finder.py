"""How decode finds its prefill ranks when the server errs in between, and whom it tells when it
fails meanwhile.
"""

from __future__ import annotations

from typing import Any

import pytest
from support.sim_stage import Played, Stage, shape

from kvpoll.sim.inputs.topology import Topology
from kvpoll.sim.simulator.cluster import Cluster
from kvpoll.spec.trace import Admitted, Answered, Requested, Resulted, Sent, Stepped

ROUTE = "GET /route"


class Story(Stage):
    """1P1D, up and registered at 1 s; the server answers 500 from the moment at which decode knows
    its topology.
    """

    def __init__(self, **values: Any) -> None:
        super().__init__(**values)
        self.plant: Cluster = self.cluster()
        self.server = self.plant.servers[0]
        self.world.stream.subscribe(Answered, self._answered)

    def _answered(self, event: Answered) -> None:
        if (
            event.node == "D0"
            and event.status == 200
            and not self.of(Answered, node="D0", status=500)
        ):
            self.server.error_share = 1.0

    def asked(self) -> list[tuple[int, int]]:
        """Seconds and repeats of what decode asked the server."""
        return [
            (round(event.t), event.repeat) for event in self.of(Requested, node="D0", route=ROUTE)
        ]

    def polls(self, node: str) -> list[tuple[int, str, str | None]]:
        """Seconds, polls and causes, as one node's only room went through them."""
        changes = [
            event for event in self.of(Stepped, node=node) if event.poll_before != event.poll_after
        ]
        return [(round(event.t), event.poll_after, event.cause) for event in changes]


# -- an endpoint that is not answered


def test_an_endpoint_that_is_not_answered_is_asked_for_again_and_the_request_succeeds() -> None:
    """One 500 between the topology and the endpoint failed the request, although 40 of the topology
    would not have.
    """
    story = Story()
    story.plant.router.submit("r0", 1000, 4)
    story.until(3.5)
    assert [poll for _, poll, _ in story.polls("D0")] == ["Bootstrapping"]
    story.server.error_share = 0.0
    story.until(10.0)
    # the topology, and then the endpoint
    assert story.asked() == [(1, 0), (1, 0), (2, 1), (3, 2), (4, 3)]
    assert [event.ok for event in story.of(Resulted)] == [True]


def test_where_it_is_asked_for_once_the_request_fails_with_the_status() -> None:
    """What SGLang does."""
    story = Story(profile="reference+endpoint-is-asked-for-once,prefill-found-late-is-not-told")
    story.plant.router.submit("r0", 1000, 4)
    story.until(30.0)
    assert story.asked() == [(1, 0), (1, 0)]
    assert (1, "Failed", "route_500") in story.polls("D0")
    assert [(event.ok, event.cause) for event in story.of(Resulted)] == [(False, "route_500")]


def test_its_patience_is_that_with_the_topology() -> None:
    story = Story(profile="reference+prefill-found-late-is-not-told", topology_attempts=5)
    story.plant.router.submit("r0", 1000, 4)
    story.until(30.0)
    assert [repeat for _, repeat in story.asked()] == [0, 0, 1, 2, 3, 4]
    assert (5, "Failed", "route_500") in story.polls("D0")
    assert story.world.marks["setup_failed"] == 1


def test_requests_that_need_the_same_endpoint_ask_for_it_together() -> None:
    """R3: each by itself, fifty requests would ask fifty times a second for as long as the server
    errs.
    """
    story = Story()
    for number in range(50):
        story.plant.router.submit(f"r{number}", 1000, 4)
    story.until(1.5)
    story.plant.router.submit("late", 1000, 4)
    story.until(4.5)
    repeats = [t for t, repeat in story.asked() if repeat]
    # of the endpoint, and of the topology, which the late one needs
    assert max(repeats.count(t) for t in repeats) == 2
    story.server.error_share = 0.0
    story.until(20.0)
    assert [event.ok for event in story.of(Resulted)] == [True] * 51
    assert "R3" not in story.world.watch.counts


def test_one_that_is_given_up_meanwhile_holds_nobody_up() -> None:
    story = Story()
    for rid in ("r0", "r1"):
        story.plant.router.submit(rid, 1000, 4)
    story.until(2.5)
    story.plant.router.client_leaves("r0")
    story.server.error_share = 0.0
    story.until(10.0)
    assert {event.rid: event.ok for event in story.of(Resulted)} == {"r0": False, "r1": True}


# -- decode fails before it has found anybody

ALONE = "reference+router-waits-for-both-legs"
UNTOLD = f"{ALONE},prefill-found-late-is-not-told"


def decode_gives_up(profile: str = ALONE) -> Story:
    """Decode alone gives its only request up at 3 s, while the server errs, and the router leaves
    prefill alone.
    """
    story = Story(profile=profile)
    story.request = story.plant.router.submit("r0", 1000, 4)
    story.until(3.0)
    story.plant.router.cancel(story.request, "decode", "test")
    story.until(5.5)
    return story


def test_prefill_is_told_as_soon_as_it_is_found() -> None:
    """L2: prefill waited for its own deadline, 120 s, because decode had nobody to tell and looked
    no further.
    """
    story = decode_gives_up()
    assert story.polls("D0") == [
        (1, "Bootstrapping", None),
        (3, "Failed", "test"),
        (3, "Retired", "test"),
    ]
    assert [poll for _, poll, _ in story.polls("P0")] == ["Bootstrapping"]
    story.server.error_share = 0.0
    story.until(7.0)
    assert story.polls("P0")[1] == (6, "Failed", "test")
    assert len(story.of(Sent, node="D0", to="P0", message="Abort")) == 1
    assert [(event.ok, event.cause) for event in story.of(Resulted)] == [(False, "test")]


def test_where_it_is_not_told_prefill_waits_for_its_own_deadline() -> None:
    story = decode_gives_up(UNTOLD)
    story.server.error_share = 0.0
    story.until(130.0)
    assert story.of(Sent, node="D0", to="P0") == []
    assert story.polls("P0")[1] == (121, "Failed", "bootstrap_timeout")
    assert "L2" in story.world.watch.counts


def test_it_looks_no_longer_than_prefill_may_hold_the_request() -> None:
    story = decode_gives_up()
    story.until(200.0)
    last_t, _ = story.asked()[-1]
    assert 3 + 120 - 2 <= last_t <= 3 + 120 + 20 + 1
    assert decode_rooms(story) == []
    assert is_at_rest(story)


def is_at_rest(story: Story) -> bool:
    """Does decode look for nobody any more?"""
    (rank,) = story.plant.decode[0].ranks.values()
    return not (rank.finder._asking or rank.finder._fetching or rank.finder._unanswered)


def decode_rooms(story: Story) -> list[Any]:
    (rank,) = story.plant.decode[0].ranks.values()
    return list(rank.rooms.values())


@pytest.mark.parametrize(
    ("cause", "asks"), [("engine_crashed", False), ("client_left", True), ("test", True)]
)
def test_a_failed_request_looks_for_prefill_unless_the_router_saw_an_engine_die(
    cause: str, asks: bool
) -> None:
    """That search would end at a restarted prefill, which would keep an abort of a request that
    never comes (R2).

    If the client has left, only decode can tell prefill: with prefill first, the router has closed
    that leg.
    """
    story = Story(profile=ALONE)
    request = story.plant.router.submit("r0", 1000, 4)
    story.until(3.0)
    story.plant.router.cancel(request, "decode", cause)
    story.until(10.0)
    assert (max(t for t, _ in story.asked()) > 5) == asks
    assert is_at_rest(story) != asks


def test_one_whose_patience_is_over_is_looked_for_all_the_same() -> None:
    """It has failed; its prefill rank has not, and is told when the server is back."""
    story = Story(profile=ALONE, topology_attempts=3)
    story.plant.router.submit("r0", 1000, 4)
    story.until(8.0)
    assert (3, "Failed", "route_500") in story.polls("D0")
    assert len(story.polls("P0")) == 1
    story.server.error_share = 0.0
    story.until(10.0)
    assert story.polls("P0")[1][1:] == ("Failed", "route_500")


def test_a_new_attempt_at_the_room_ends_the_search_for_the_old_one() -> None:
    story = decode_gives_up()
    story.plant.router.reuse_room = lambda: story.request.pair[0]
    again = story.plant.router.submit("r1", 1000, 4)
    assert again.pair == (story.request.pair[0], 1)
    story.until(8.0)
    story.server.error_share = 0.0
    story.until(20.0)
    assert "S2" not in story.world.watch.counts and "S12" not in story.world.watch.counts
    told = {
        event.incarnation.attempt for event in story.of(Sent, node="D0", to="P0", message="Abort")
    }
    assert told <= {1}


OUTAGE = """
[workload]
kind = "requests"
requests = [{ at_s = 1.0, input_tokens = 1000, output_tokens = 4 }, { at_s = 2.0, input_tokens = 1000, output_tokens = 4 }]
[timing]
hostile_s = 30
[[fault]]
kind = "bootstrap_crash"
target = "B0"
at_s = 0.9
for_s = 8
[[fault]]
kind = "decode_abort"
target = "R"
at_s = 0
for_s = 1.5
share = 1.0
after_s = 1.0
"""


@pytest.mark.parametrize("profile", [ALONE, UNTOLD])
def test_an_outage_delays_the_notice_and_no_longer(profile: str) -> None:
    """L2 is suspended while the server is away, and due two seconds after it is back."""
    run = Played(OUTAGE, profile)
    first, second = run.of(Admitted)[:2]
    ended = {
        event.incarnation.pair: event.cause
        for event in run.of(Stepped, node="P0", poll_after="Failed")
    }
    assert ended == {first.pair: "decode_abort" if profile == ALONE else "bootstrap_timeout"}
    assert [event.ok for event in run.of(Resulted) if event.pair == second.pair] == [True]
    assert ("L2" in run.outcome.violations) == (profile == UNTOLD)


def test_a_prefill_dp_rank_that_is_found_after_the_tombstone_is_told_of_the_abort() -> None:
    story = Stage(Topology(prefill=shape(dp=2), load_balance="total_requests"), profile=ALONE)
    plant = story.cluster()
    server, answer = plant.servers[0], plant.servers[0].request
    server.request = lambda *call: story.world.after(
        26.0 * (call[1] == "POST /register_dp_rank"), answer, *call
    )
    request = plant.router.submit("r", 1000, 4)
    story.until(3.0)
    plant.router.cancel(request, "decode", "test")
    story.until(400.0)
    assert {(each.node[0], each.cause) for each in story.of(Stepped, poll_after="Failed")} == {
        ("D", "test"),
        ("P", "test"),
    }


@pytest.mark.parametrize("dp", [1, 2])
@pytest.mark.parametrize("late_s", [60.0, 125.0])
def test_a_leg_that_reaches_prefill_after_decodes_timeout_is_told_of_the_abort(
    dp: int, late_s: float
) -> None:
    """With DP ranks, decode stopped asking after 120 s, and the leg waited for its own timeout."""
    story = Stage(Topology(prefill=shape(dp=dp), load_balance="total_requests"), profile=ALONE)
    plant = story.cluster()
    send = plant.router._send
    plant.router._send = lambda *call: story.world.after(
        late_s * (call[::2] == ("prefill", "Request")), send, *call
    )
    request = plant.router.submit("r", 1000, 4)
    story.until(2.0)
    plant.router.cancel(request, "decode", "test")
    story.until(late_s + 3.0)
    assert [
        (each.node[0], each.cause)
        for each in story.of(Stepped, poll_before="Failed", fact="Cleared")
    ] == [
        ("D", "test"),
        ("P", "test"),
    ]


def test_a_request_that_prefill_has_failed_is_registered_until_decode_finds_it() -> None:
    """Prefill gave up after one lost call, and decode asked for the DP rank until its timeout."""
    story = Stage(Topology(prefill=shape(dp=2), load_balance="total_requests"), profile=ALONE)
    plant = story.cluster()
    server, serve = plant.servers[0], plant.servers[0].serve
    server.serve = lambda route, detail: (
        (500, None) if route == "POST /register_dp_rank" else serve(route, detail)
    )
    request = plant.router.submit("r", 1000, 4)
    story.until(1.5)
    plant.router.cancel(request, "prefill", "test")
    story.until(3.0)
    server.serve = serve
    story.until(5.0)
    assert {each.cause for each in story.of(Stepped, node="D0", poll_after="Failed")} == {"test"}
    story.until(15.0)
    assert plant.rank(f"P0/dp{request.prefill_dp}").kept()["untold"] == 0


@pytest.mark.parametrize(("patient", "limit_s"), [(29, 20.0), (30, 130.0 + 150.0)])
def test_a_dp_rank_that_the_server_never_learns_is_asked_for_a_limited_time(
    monkeypatch, patient, limit_s
) -> None:
    """Five times a second for all such requests of a rank together, as while they are set up (R3).

    The limit is how long a prefill rank would remember the abort, or decode's tombstone if there
    are many.
    """
    monkeypatch.setattr("kvpoll.statemachine.decode.finder.PATIENT_ROOMS", patient)
    story = Stage(Topology(prefill=shape(dp=2), load_balance="total_requests"), profile=ALONE)
    plant = story.cluster()
    server = plant.servers[0]
    answer = server.request

    def deaf(client: str, route: str, detail: Any, repeat: int, reply: Any) -> None:
        if route != "POST /register_dp_rank":
            answer(client, route, detail, repeat, reply)

    server.request = deaf  # type: ignore[method-assign]
    requests = [plant.router.submit(f"r{number}", 1000, 4) for number in range(30)]
    story.until(3.0)
    for request in requests:
        plant.router.cancel(request, "decode", "test")
    story.until(400.0)
    asked = [event.t for event in story.of(Requested, node="D0", route="POST /query_dp_ranks")]
    assert max(asked) == pytest.approx(3.0 + limit_s, abs=1.0)
    assert "R3" not in story.world.watch.counts
    (rank,) = plant.decode[0].ranks.values()
    assert not rank.finder._unanswered


@pytest.mark.parametrize(
    ("profile", "ok"), [("reference", True), ("reference+dp-rank-is-told-once", False)]
)
def test_a_dp_rank_that_the_server_did_not_take_in_is_told_again(profile: str, ok: bool) -> None:
    """One lost call left decode asking until its deadline, though both sides were well."""
    story = Stage(Topology(prefill=shape(dp=2), load_balance="total_requests"), profile=profile)
    plant = story.cluster()
    server = plant.servers[0]
    serve = server.serve

    def busy(route: str, detail: Any) -> tuple[int, Any]:
        if route != "POST /register_dp_rank":
            return serve(route, detail)
        server.serve = serve  # type: ignore[method-assign]  # the next call is served again
        return 500, None

    server.serve = busy  # type: ignore[method-assign]
    plant.router.submit("r0", 1000, 4)
    story.until(10.0)
    assert [event.ok for event in story.of(Resulted)] == ([True] if ok else [])
