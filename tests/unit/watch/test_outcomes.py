"""What the recordings say about each request, and when its failures are an outage."""

import numpy as np
import pytest
from support.recordings import (
    ABORT,
    DEAD_SESSION,
    STARTED,
    Recorded,
    SglangStory,
    VllmStory,
    checked,
    copy_with_skew,
)

from kvpoll.engines.watch import recording
from kvpoll.engines.watch.checks import causes, stalls
from kvpoll.engines.watch.recorder.sglang_events import SglangEvents
from kvpoll.sim.inputs.scenario import find
from kvpoll.spec.messages import known_messages
from kvpoll.spec.vocabulary import POLL_NUMBERS

BOOTSTRAPPING = POLL_NUMBERS["Bootstrapping"]
FAILED = POLL_NUMBERS["Failed"]
LOST = "Lost connection with prefill instance (bootstrap_addr: p:0)"
TIMEOUT = "Request 2 timed out after 300.0s in KVPoll.WaitingForInput"


def groups(report):
    return [(group.first.result, group.first.cause, group.count) for group in report.groups]


def played(folder, letters):
    """One request a second: "." is served, "x" fails, and "a" is aborted."""
    story = SglangStory(folder)
    for room, letter in enumerate(letters, start=1):
        if letter == ".":
            story.answer(room, room)
        else:
            story.fail(room, room, DEAD_SESSION if letter == "x" else ABORT)
    return story.until(len(letters) + 10)


@pytest.mark.parametrize(
    ("letters", "outages"),
    [
        ("..x..", []),
        (".xxxx.", []),
        ("x...x...x...x...x...", []),
        (".aaaaaaaaaaaa", []),
        (".xxxxx", [(5, True)]),
        (".xaxaxaxax", [(5, True)]),
        (".xxxxxx.", [(6, False)]),
        (".x.x.x.x.x.x..", [(6, True)]),
        (".x.x.x.x.x.....", [(5, False)]),
        (".xxxxx.xxxxx", [(10, True)]),
        (".xxxxx" + "." * 60 + "xxxxx", [(5, False), (5, True)]),
    ],
)
def test_an_outage_needs_transfers_that_keep_failing(letters, outages, tmp_path):
    report = checked(played(tmp_path, letters))
    assert [(each.causes.total(), each.is_ongoing) for each in report.outages] == outages
    assert report.verdict == ("breaks" if outages else "holds")
    counts = [report.requests[result] for result in ("moved", "failed", "abandoned")]
    assert counts == [letters.count(letter) for letter in ".xa"]


@pytest.mark.parametrize("skew_s", [-3600, 150])
def test_no_wall_clock_changes_an_outage(skew_s, tmp_path):
    folder = played(tmp_path / "true", "..xxxxxx")
    report = checked(copy_with_skew(folder, tmp_path / "skewed", prefill=skew_s))
    assert (len(report.outages), groups(report)) == (1, [("failed", "session-failed", 6)])
    assert report.silences == []


def test_since_goes_by_the_clock_that_is_furthest_ahead(tmp_path):
    folder = played(tmp_path / "true", "xxxxxx....")
    assert checked(folder, since=STARTED + 6.5).verdict == "holds"
    behind = copy_with_skew(folder, tmp_path / "behind", decode=-3600)
    assert checked(behind, since=STARTED).verdict == "breaks"
    assert "--since" in checked(folder, since=STARTED + 100).missing[0]


def test_one_failing_dp_rank_is_an_outage_among_many_that_serve(tmp_path):
    story = SglangStory(tmp_path)
    replicas = [
        Recorded(
            tmp_path, "prefill", SglangEvents(f"p:{dp}", "sender"), server="p", position=f"dp{dp}"
        )
        for dp in range(4)
    ]
    for room in range(1, 25):
        story.prefill = replicas[room % 4]
        if room % 4:
            story.answer(room, room)
        else:
            story.fail(room, room, DEAD_SESSION)
    for rank in (*replicas, story.decode):
        rank.at(30)
    [outage] = checked(tmp_path).outages
    assert (outage.causes.total(), outage.is_ongoing) == (6, True)


@pytest.mark.parametrize("is_killed", [True, False])
def test_the_failures_of_a_killed_prefill_are_named_and_are_no_outage(is_killed, tmp_path):
    story = SglangStory(tmp_path)
    story.answer(1.0, 1)
    for room in range(2, 10):
        story.open(2.0, f"r{room}", room, [room])
    story.prefill.at(3.0 if is_killed else 30.0)
    for room in range(2, 10):
        story.decode.at(12.0).stored(room, FAILED, LOST)
    story.decode.at(30.0)
    report = checked(tmp_path)
    assert groups(report) == [("failed", "prefill-stopped" if is_killed else "prefill-lost", 8)]
    assert report.verdict == ("holds" if is_killed else "breaks")


@pytest.mark.parametrize("server", ["p:1", "elsewhere"])
@pytest.mark.parametrize("cause", [TIMEOUT, ABORT])
def test_pages_that_keep_going_to_a_replaced_prefill_are_an_outage(cause, server, tmp_path):
    story = SglangStory(tmp_path)
    story.answer(1.0, 1)
    story.prefill.at(3.0)
    successor = Recorded(tmp_path, "prefill", SglangEvents("p:2", "sender"), 5.0, server=server)
    for room in range(2, 10):
        successor.at(6.0).opened(room, BOOTSTRAPPING, room, f"r{room}", "")
        story.decode.at(6.0).opened(room, POLL_NUMBERS["WaitingForInput"], room, f"r{room}", "p:0")
        story.decode.events.published(room, np.array([room]), room, [("p", 1)])
    for room in range(2, 10):
        story.decode.at(20.0).stored(room, FAILED, cause)
    story.decode.at(60.0)
    successor.at(60.0)
    report = checked(tmp_path)
    assert groups(report) == [("failed", "stale-prefill-address", 8)]
    assert report.verdict == "breaks"


def test_a_rank_that_outlives_its_neighbour_is_no_successor(tmp_path):
    story = SglangStory(tmp_path, server="p", position="tp0")
    killed = Recorded(
        tmp_path, "prefill", SglangEvents("p:2", "sender"), server="p", position="tp1"
    )
    story.answer(1.0, 9)
    killed.at(1.0).opened(9, BOOTSTRAPPING, 9, "r9", "")
    killed.at(1.1).stored(9, POLL_NUMBERS["Success"], None)
    killed.at(3.0)
    story.prefill.at(6.0).opened(1, BOOTSTRAPPING, 1, "r", "")
    story.decode.at(6.0).opened(1, POLL_NUMBERS["WaitingForInput"], 1, "r", "p:0")
    story.decode.events.published(1, np.array([1]), 0, [("p", 1), ("p", 2)])
    story.end(20.0, 1, "Failed", TIMEOUT)
    assert groups(checked(story.until(60))) == [("failed", "prefill-stopped", 1)]


def test_a_lease_that_comes_late_does_not_hide_that_its_prefill_was_killed(tmp_path):
    story = VllmStory(tmp_path)
    story.answer(1.0, "first")
    story.prefill.at(2.0).leased("late")
    story.prefill.at(9.0)
    decode = story.decodes[0]
    decode.at(10.0).arrived("late", "p", "late")
    decode.events.reads("late")
    decode.at(10.1).read("late", is_complete=False)
    decode.at(20.0)
    assert groups(checked(tmp_path)) == [("failed", "prefill-stopped", 1)]


@pytest.mark.parametrize("has_arrived", [True, False])
def test_the_copy_with_which_vllm_gives_a_lease_back_is_no_further_request(has_arrived, tmp_path):
    story = VllmStory(tmp_path)
    story.prefill.at(1.0).leased("lease")
    decode = story.decodes[0].at(1.1)
    if has_arrived:
        decode.arrived("real", "p", "lease")
        decode.reads("real")
        decode.read("real", is_complete=False)
    decode.arrived("copy", "p", "lease")
    decode.ended("copy", recording.GIVEN_BACK)
    story.prefill.at(1.2).lease_ended("lease", has_expired=False)
    expected = ("failed", "transfer-failed", 1) if has_arrived else ("abandoned", "aborted", 1)
    assert groups(checked(story.until(10))) == [expected]


def test_the_leases_that_decode_keeps_for_a_next_turn_need_no_reader(tmp_path):
    story = VllmStory(tmp_path)
    for number in range(8):
        story.answer(1.0 + 5 * number, f"r{number}")
        story.decodes[0].at(2.0 + 5 * number).leased(f"turn{number}")
    for number in range(6):
        story.decodes[0].at(200.0).lease_ended(f"turn{number}", has_expired=True)
    report = checked(story.until(210))
    assert (report.verdict, report.groups, report.waits) == ("holds", [], [])


def unfound(story, t, room, error="503, not fully registered"):
    """Both sides get a request, and decode gives up looking prefill up after 15 s."""
    story.prefill.at(t).opened(room, BOOTSTRAPPING, room, f"r{room}", "")
    story.decode.at(t).opened(room, BOOTSTRAPPING, room, f"r{room}", "p:8998")
    story.decode.events.looked_up(
        "p:8998", f"Could not fetch prefill parallel info from p: {error}"
    )
    story.decode.at(t + 15).stored(room, FAILED, ABORT)


def test_a_failed_lookup_gets_the_cause_that_prefill_or_its_bootstrap_server_shows(tmp_path):
    plain, refused, late, crashed = (SglangStory(tmp_path / name) for name in "abcd")
    late.prefill.at(0.5).unregistered("failed to register")
    Recorded(crashed.folder, "bootstrap", SglangEvents("p:8998", "sender"), began_t=5.0).at(30)
    for story in (plain, late, crashed):
        unfound(story, 1.0, 1)
    unfound(
        refused, 1.0, 1, "Error fetching prefill server info from bootstrap: Connection refused"
    )
    found = [groups(checked(story.until(30)))[0][1] for story in (plain, refused, late, crashed)]
    assert found == ["no-topology", "wrong-bootstrap-address", "not-registered", "bootstrap-ended"]


def test_pages_that_went_to_another_dp_rank_are_named_although_the_client_gave_up(tmp_path):
    story = SglangStory(tmp_path, server="p", position="dp0")
    other = Recorded(tmp_path, "prefill", SglangEvents("p:2", "sender"), server="p", position="dp1")
    story.prefill.at(1.0).opened(1, BOOTSTRAPPING, 1, "r", "")
    story.decode.at(1.0).opened(1, POLL_NUMBERS["WaitingForInput"], 1, "r", "p:0")
    story.decode.events.published(1, np.array([1]), 0, [("p", 2)])
    other.at(1.1).addressed(1, [("d", 1, 0)])
    story.end(9.0, 1, "Failed", ABORT)
    other.at(20)
    assert groups(checked(story.until(20))) == [("failed", "wrong-dp-rank", 1)]


@pytest.mark.parametrize(
    ("decode_t", "cause", "expected"),
    [
        (2.1, ABORT, ("abandoned", "pipeline-abort")),
        (2.1, "Failed to get kvcache from prefill instance", ("abandoned", "pipeline-abort")),
        (302.0, TIMEOUT, ("failed", "pipeline-abort")),
    ],
)
def test_an_abort_in_a_pipeline_is_a_failure_if_decode_is_left_waiting(
    decode_t, cause, expected, tmp_path
):
    story = SglangStory(tmp_path, position="pp1")
    story.open(1.0, "r", 2, [1])
    story.prefill.at(2.0).stored(2, FAILED, ABORT)
    story.decode.at(decode_t).stored(2, FAILED, cause)
    assert groups(checked(story.until(310))) == [(*expected, 1)]


def test_prefills_timeout_after_the_client_has_left_decode_is_no_failure(tmp_path):
    story = SglangStory(tmp_path)
    story.decode.at(1.0).opened(1, BOOTSTRAPPING, 1, "r", "p:0")
    story.decode.at(1.1).stored(1, FAILED, ABORT)
    story.prefill.at(1.2).opened(1, BOOTSTRAPPING, 1, "r", "")
    story.prefill.at(301.2).stored(1, FAILED, "timed out after 300.0s in KVPoll.Bootstrapping")
    assert groups(checked(story.until(310))) == [("abandoned", "aborted", 1)]


@pytest.mark.parametrize(
    ("apart_s", "is_served_between", "is_outage"),
    [(3.0, False, True), (0.01, False, False), (3.0, True, False)],
    ids=["nothing is read", "clients leave at once", "some clients leave"],
)
def test_unread_leases_are_an_outage_only_if_none_is_read_for_a_while(
    apart_s, is_served_between, is_outage, tmp_path
):
    story = VllmStory(tmp_path)
    story.answer(1.0, "first")
    for number in range(6):
        story.prefill.at(3.0 + number * apart_s).leased(f"r{number}")
        if is_served_between:
            story.answer(4.0 + number * apart_s, f"served{number}")
    story.answer(30.0, "last")
    for number in range(6):
        story.prefill.at(33.0 + number * apart_s).lease_ended(f"r{number}", has_expired=True)
    report = checked(story.until(60))
    assert groups(report) == [("unread", "lease-expired", 6)]
    assert [outage.is_ongoing for outage in report.outages] == [False] * is_outage


@pytest.mark.parametrize("skew_s", [0, -3600])
@pytest.mark.parametrize("has_lease", [True, False])
def test_a_proxy_that_drops_the_parameters_is_named(has_lease, skew_s, tmp_path):
    story = VllmStory(tmp_path / "true")
    story.prefill.at(0.5).unpaired("health check", "prefill", (99,))
    for number in range(6):
        if has_lease:
            story.prefill.at(1.0).leased(f"r{number}", (number,))
        else:
            story.prefill.at(1.0).unpaired(f"r{number}", "prefill", (number,))
        story.decodes[1].at(1.1).unpaired(f"r{number}", "decode", (number,))
    for number in range(6):
        story.prefill.at(31.0).lease_ended(f"r{number}", has_expired=True)
    report = checked(copy_with_skew(story.until(40), tmp_path / "skewed", prefill=skew_s))
    assert groups(report) == [("unread", "parameters-dropped", 6)]
    assert [outage.first.decode.name for outage in report.outages] == ["D1"]


def test_the_catalogue_has_each_cause_and_each_race_that_it_names():
    named = {*causes.OF_VLLM.values(), *causes.NO_OUTAGE, *causes.LOOKUPS, *causes.TIMEOUTS}
    assert named | {*causes.ECHOES, *stalls.CAUSES} <= {*known_messages(), causes.UNKNOWN}
    races = {message.race for message in known_messages().values()} - {""}
    assert all(find(race) for race in races)
