"""A hang is an outage, whoever ends its requests. What only looks like one is not."""

import pytest
from msgspec.structs import replace
from support.played import SglangPlay, VllmPlay
from support.recordings import STARTED, Recorded, VllmStory, checked

from kvpoll.engines.watch import recording
from kvpoll.engines.watch.recorder.vllm_events import VllmEvents
from kvpoll.spec.vocabulary import POLL_NUMBERS

TIMEOUT = "Request 2 timed out after 30.0s in KVPoll.WaitingForInput"
BOTH = pytest.mark.parametrize("kind", [SglangPlay, VllmPlay])


def warmed(kind, folder, **options):
    play = kind(folder, **options)
    play.requests(1.0, 0.5, 3, play.request)
    return play


def outages(report):
    return [(outage.cause, outage.causes.total(), outage.is_ongoing) for outage in report.outages]


@pytest.mark.parametrize("patience_s", [5, 15, 1e9])
@pytest.mark.parametrize(
    ("kind", "stuck", "cause"),
    [
        (SglangPlay, "admission", "prefill-missed"),
        (SglangPlay, "pages", "pages-lost"),
        (SglangPlay, "computation", "prefill-idle"),
        (SglangPlay, "transfer", "transfer-stalled"),
        (SglangPlay, "conclusion", "completion-lost"),
        (SglangPlay, "completion", "completion-lost"),
        (VllmPlay, "computation", "prefill-idle"),
        (VllmPlay, "blocks", "decode-idle"),
        (VllmPlay, "transfer", "transfer-stalled"),
        (VllmPlay, "completion", "completion-lost"),
    ],
)
def test_a_hang_is_an_outage_with_its_cause(kind, stuck, cause, patience_s, tmp_path):
    play = warmed(kind, tmp_path)
    play.requests(5.0, 5.0, 6, play.request, stuck, patience_s)
    report = play.report(55)
    assert (report.verdict, outages(report)) == ("breaks", [(cause, 6, True)])
    assert play.alerts == {cause}
    assert report.hung == report.requests["abandoned"] == (6 if patience_s < 1e9 else 0)
    assert report.outages[0].first.ended.wall_s % 1000 < 7, "it begins with the first wait"


@BOTH
@pytest.mark.parametrize("stuck", ["transfer", "completion"])
def test_a_prefill_that_computes_does_not_excuse_a_transfer(kind, stuck, tmp_path):
    play = warmed(kind, tmp_path)
    play.add(4.0, play.state(play.prefill, "long_step", 60))
    play.requests(5.0, 5.0, 6, play.request, stuck, 5)
    assert len(play.report(45).outages) == 1


@BOTH
def test_a_hang_is_an_outage_although_prefill_uses_most_of_the_clients_patience(kind, tmp_path):
    play = warmed(kind, tmp_path)
    play.add(4.0, play.state(play.prefill, "computing", 60))
    play.requests(5.0, 5.0, 6, play.request, "completion", 5, compute_s=3.5)
    assert outages(play.report(45)) == [("completion-lost", 6, True)]


@pytest.mark.parametrize("look_s", [1.0, 9.0])
@pytest.mark.parametrize(
    ("stuck", "cause"), [("transfer", "transfer-stalled"), ("completion", "completion-lost")]
)
def test_reads_that_stay_stuck_after_their_clients_have_left_are_an_outage(
    stuck, cause, look_s, tmp_path
):
    play = warmed(VllmPlay, tmp_path)
    play.add(4.0, play.state(play.prefill, "computing", 60))
    play.requests(5.0, 2.0, 5, play.request, stuck, 5, compute_s=4.7)
    assert outages(play.report(45, look_s)) == [(cause, 5, True)]


def test_reads_that_never_end_are_no_outage_once_the_pair_has_served_again(tmp_path):
    play = warmed(VllmPlay, tmp_path)
    play.requests(5.0, 1.0, 6, play.request, "transfer", 4)
    play.requests(16.0, 1.0, 1, play.request)
    assert play.report(70).verdict == "holds"


@BOTH
def test_a_batch_of_long_prompts_whose_transfers_take_seconds_is_no_outage(kind, tmp_path):
    play = warmed(kind, tmp_path)
    play.add(4.0, play.state(play.prefill, "long_step", 40))
    play.requests(4.0, 0.01, 8, play.request, compute_s=40, transfer_s=10)
    assert play.report(65).verdict == "holds"


@BOTH
def test_a_paused_prefill_is_an_outage_until_the_pair_serves_again(kind, tmp_path):
    play = warmed(kind, tmp_path)
    play.add(4.0, play.state(play.prefill, "paused", 40))
    play.requests(5.0, 5.0, 7, play.request, "computation", 5)
    play.requests(45.0, 1.0, 1, play.request)
    assert outages(play.report(55)) == [("prefill-paused", 7, False)]
    assert play.samples("outage") == []


def test_a_paused_decode_is_an_outage(tmp_path):
    sglang, vllm = warmed(SglangPlay, tmp_path / "a"), warmed(VllmPlay, tmp_path / "b")
    sglang.requests(5.0, 5.0, 6, sglang.one_sided, sglang.prefill, 5)
    vllm.add(4.0, vllm.state(vllm.decode, "paused", 60))
    vllm.requests(5.0, 5.0, 6, vllm.request, "blocks", 5)
    assert outages(sglang.report(45)) == [("decode-missed", 6, True)]
    assert outages(vllm.report(45)) == [("decode-paused", 6, True)]


@pytest.mark.parametrize("look_s", [1.0, 1.7, 9.0])
def test_requests_that_decode_takes_in_after_a_pause_count_once(look_s, tmp_path):
    play = warmed(SglangPlay, tmp_path)
    rooms = play.requests(5.0, 1.0, 20, play.one_sided, play.prefill, 8)

    def take_in():
        for room in rooms:
            play.add(play.t, play.one_sided(room, play.decode, 4))
        yield 0

    play.add(30.5, take_in())
    report = play.report(50, look_s)
    assert sum(report.requests.values()) == 23
    assert [outage.cause for outage in report.outages] == ["decode-missed"]


def test_the_engines_timeouts_belong_to_the_outage_that_their_waits_began(tmp_path):
    play = warmed(SglangPlay, tmp_path)
    play.requests(5.0, 1.0, 6, play.request, "transfer", 30, end=TIMEOUT)
    report = play.report(50)
    assert (outages(report), report.requests["failed"]) == ([("transfer-stalled", 6, True)], 6)


def test_one_stalled_dp_rank_is_an_outage_while_another_serves(tmp_path):
    play = VllmPlay(tmp_path)
    play.story.decodes = play.ranks[1:] = [
        Recorded(
            tmp_path, "decode", VllmEvents(f"d{dp}"), pulls=True, server="d", position=f"dp{dp}"
        )
        for dp in range(2)
    ]
    play.requests(1.0, 1.0, 40, play.request)
    play.requests(5.0, 5.0, 6, play.request, "transfer", 5, decode=1)
    assert outages(play.report(45)) == [("transfer-stalled", 6, True)]


def test_a_gap_in_prefills_recording_is_no_outage(tmp_path):
    def lose_events():
        while True:
            play.prefill.at(play.t).gap()
            yield 1.0

    play = warmed(SglangPlay, tmp_path)
    play.add(4.0, lose_events())
    play.requests(5.0, 5.0, 6, play.request, "admission", 5)
    report = play.report(45)
    assert (report.verdict, report.outages) == ("inconclusive", [])


def test_two_stuck_reads_that_keep_all_blocks_are_an_outage(tmp_path):
    play = warmed(VllmPlay, tmp_path)
    play.requests(5.0, 0.1, 2, play.request, "transfer", 5)
    play.requests(10.0, 5.0, 5, play.request, "blocks", 5)
    assert outages(play.report(45)) == [("transfer-stalled", 7, True)]


@pytest.mark.parametrize("seconds", [40, 1e9])
@pytest.mark.parametrize("look_s", [1.0, 9.0])
@pytest.mark.parametrize("has_served", [True, False])
def test_a_suspended_prefill_of_sglang_is_an_outage(has_served, look_s, seconds, tmp_path):
    play = warmed(SglangPlay, tmp_path) if has_served else SglangPlay(tmp_path)
    play.add(4.0, play.suspend(play.prefill, seconds))
    play.requests(5.0, 5.0, 6, play.request, "admission", 5)
    play.requests(50.0, 1.0, seconds == 40, play.request)
    report = play.report(55, look_s)
    assert report.requests["failed"] == 6
    assert outages(report) == [("prefill-stopped", 6, seconds != 40)]
    assert play.alerts == {"prefill-stopped"}


def test_the_outage_of_a_silent_prefill_ends_when_no_request_waits_for_it(tmp_path):
    play = warmed(SglangPlay, tmp_path)
    play.add(4.0, play.suspend(play.prefill, 1e9))
    play.requests(5.0, 5.0, 6, play.request, "admission", 5)
    assert outages(play.report(70)) == [("prefill-stopped", 6, False)]


@pytest.mark.parametrize("seconds", [30, 1e9])
def test_a_suspended_prefill_of_vllm_leaves_no_verdict_and_raises_an_alert(seconds, tmp_path):
    play = warmed(VllmPlay, tmp_path)
    play.add(4.0, play.suspend(play.prefill, seconds))
    report = play.report(45)
    assert (report.verdict, [hole.kind for hole in report.holes]) == ("inconclusive", ["suspended"])
    assert len(play.samples("hole_age_seconds")) == 1
    assert len(play.samples("silent_rank_request_age_seconds")) == (seconds > 30)


@pytest.mark.parametrize("seconds", [30, 1e9])
@pytest.mark.parametrize("look_s", [1.0, 9.0])
def test_a_prefill_of_vllm_that_is_suspended_before_its_first_offer(look_s, seconds, tmp_path):
    play = VllmPlay(tmp_path)
    play.add(4.0, play.suspend(play.prefill, seconds))
    play.requests(36.0, 1.0, 3 * (seconds == 30), play.request)
    report = play.report(45, look_s)
    assert (report.verdict, [hole.kind for hole in report.holes]) == ("inconclusive", ["suspended"])
    assert report.moved == 3 * (seconds == 30)


@pytest.mark.parametrize("is_replaced", [True, False])
def test_the_hole_of_a_silent_prefill_lasts_until_a_new_one_starts(is_replaced, tmp_path):
    play = warmed(VllmPlay, tmp_path)
    play.add(4.0, play.suspend(play.prefill, 1e9))
    play.report(60)
    if is_replaced:
        Recorded(tmp_path, "prefill", VllmEvents("new"), began_t=30.0, pulls=True).at(60)
    assert len(checked(tmp_path).holes) == 1
    assert len(checked(tmp_path, since=STARTED + 40).holes) == (not is_replaced)


def waits_for_decode(play, count):
    def lease(number):
        play.prefill.at(play.t).leased(f"r{number}")
        yield 30
        play.prefill.at(play.t).lease_ended(f"r{number}", has_expired=True)

    scene = (lease,) if isinstance(play, VllmPlay) else (play.one_sided, play.prefill, 5)
    play.requests(5.0, 5.0, count, *scene)


@BOTH
def test_a_suspended_decode_is_an_outage(kind, tmp_path):
    play = warmed(kind, tmp_path)
    play.add(4.0, play.suspend(play.decode, 1e9))
    waits_for_decode(play, 6)
    assert outages(play.report(45)) == [("decode-stopped", 6, True)]


def test_a_suspended_decode_beside_one_that_serves_leaves_no_verdict(tmp_path):
    play = warmed(VllmPlay, tmp_path)
    play.story.decodes.append(Recorded(tmp_path, "decode", VllmEvents("other"), pulls=True))
    play.ranks.append(play.story.decodes[-1])
    play.requests(2.0, 2.0, 20, play.request, decode=len(play.story.decodes) - 1)
    play.add(4.0, play.suspend(play.decode, 1e9))
    waits_for_decode(play, 6)
    assert [hole.kind for hole in play.report(45).holes] == ["suspended"]


@BOTH
@pytest.mark.parametrize("case", ["idle", "exit", "short", "both killed", "decode killed"])
def test_a_pair_that_is_idle_or_has_stopped_gives_no_alarm(kind, case, tmp_path):
    play = warmed(kind, tmp_path)
    scenes = {
        "idle": [],
        "exit": [play.exit(play.prefill)],
        "short": [play.suspend(play.prefill, 15)],
        "both killed": [play.suspend(rank, 1e9) for rank in play.ranks],
        "decode killed": [play.suspend(play.decode, 1e9)],
    }
    for scene in scenes[case]:
        play.add(4.0, scene)
    assert play.report(9 if case == "both killed" else 60).verdict == "holds"


@BOTH
@pytest.mark.parametrize(
    ("apart_s", "count", "patience_s"),
    [(0.5, 60, 2), (1.0, 4, 40), (0.1, 30, 15)],
    ids=["clients leave early", "few requests", "a short time"],
)
def test_an_outage_needs_several_requests_and_time(kind, apart_s, count, patience_s, tmp_path):
    play = warmed(kind, tmp_path)
    play.requests(5.0, apart_s, count, play.request, "transfer", patience_s)
    if kind is VllmPlay and patience_s == 15:  # Its reads would stay stuck, which is not short.
        play.requests(24.0, 1.0, 1, play.request)
    assert play.report(55).verdict == "holds"


@BOTH
@pytest.mark.parametrize("state", ["long_step", "computing"])
def test_a_prefill_that_computes_a_long_prompt_is_no_outage(kind, state, tmp_path):
    play = warmed(kind, tmp_path)
    play.add(4.0, play.state(play.prefill, state, 45))
    play.requests(4.0, 1.0, 1, play.request, compute_s=45)
    is_taken_in = state == "computing" or kind is VllmPlay
    play.requests(5.0, 2.0, 20, play.request, "computation" if is_taken_in else "admission", 5)
    report = play.report(60)
    assert (report.verdict, report.hung) == ("holds", 0)


@pytest.mark.parametrize("has_long_prompt", [True, False])
def test_without_samples_a_request_that_stays_on_prefill_excuses_the_others(
    has_long_prompt, tmp_path
):
    play = warmed(SglangPlay, tmp_path, is_sampled=False)
    play.requests(4.0, 1.0, has_long_prompt, play.request, compute_s=45)
    play.requests(5.0, 2.0, 20, play.request, "admission", 5)
    assert play.report(60).verdict == ("holds" if has_long_prompt else "breaks")


@BOTH
def test_transfers_that_end_after_their_clients_have_left_are_no_outage(kind, tmp_path):
    play = warmed(kind, tmp_path)
    play.requests(5.0, 2.0, 20, play.request, patience_s=5, transfer_s=8)
    assert play.report(60).verdict == "holds"


@BOTH
def test_hung_requests_among_served_ones_are_no_outage(kind, tmp_path):
    play = warmed(kind, tmp_path)
    play.requests(5.0, 2.0, 20, play.request, "completion", 15)
    play.requests(10.0, 15.0, 4, play.request)
    assert play.report(65).verdict == "holds"


@pytest.mark.parametrize(("state", "stuck"), [("computing", "blocks"), ("long_step", "transfer")])
def test_a_decode_that_is_full_or_in_a_long_step_has_no_outage(state, stuck, tmp_path):
    play = warmed(VllmPlay, tmp_path)
    play.add(4.0, play.state(play.decode, state, 50))
    play.requests(5.0, 2.0, 20, play.request, stuck, 5)
    assert play.report(60).verdict == "holds"


def test_requests_that_prefill_keeps_after_their_clients_left_at_once_are_no_outage(tmp_path):
    play = warmed(SglangPlay, tmp_path)
    play.requests(5.0, 0.1, 8, play.one_sided, play.prefill, 50)
    assert play.report(60).verdict == "holds"


@pytest.mark.parametrize("look_s", [1.0, 70.0], ids=["at once", "by a checker that was held up"])
@pytest.mark.parametrize("is_suspended", [False, True])
def test_requests_that_prefill_takes_in_after_a_pause_count_once(is_suspended, look_s, tmp_path):
    play = warmed(SglangPlay, tmp_path)
    rooms = play.requests(10.0, 5.0, 10, play.request, "admission", 4.5)
    if is_suspended:
        play.add(5.0, play.suspend(play.prefill, 60))

    def take_in():
        for room in rooms:
            play.prefill.at(play.t).opened(room, POLL_NUMBERS["Bootstrapping"], room, "late", "")
            play.prefill.events.addressed(room, [("d", 1, room)])
            play.prefill.events.cleared(room)
        yield 0

    play.add(65.1, take_in())
    play.requests(70.0, 1.0, 1, play.request)
    report = play.report(85, look_s)
    assert (sum(report.requests.values()), report.holes, report.silences) == (14, [], [])
    cause = "prefill-stopped" if is_suspended else "prefill-missed"
    assert outages(report) == [(cause, 10, False)]


@pytest.mark.parametrize(
    ("recorded", "cause", "is_outage"),
    [
        (recording.LOAD_NOT_ASKED, "load-not-asked", True),
        (recording.PROMPT_LOGPROBS, "prompt-logprobs", False),
        (recording.NOT_LOADABLE, "not-loadable", False),
        (recording.READ_FAILED, "transfer-failed", True),
        (recording.BELOW_THRESHOLD, "below-threshold", False),
        (recording.OTHER_CONNECTOR, "other-connector", False),
    ],
)
def test_computing_prompts_again_is_an_outage_unless_it_is_set_up(
    recorded, cause, is_outage, tmp_path
):
    story = VllmStory(tmp_path)
    decode = story.decodes[0]
    decode.files.header = replace(decode.files.header, recomputes=True)
    story.answer(1.0, "first")
    for number in range(2, 8):
        story.prefill.at(number).leased(f"r{number}")
        decode.at(number + 0.1).arrived(f"r{number}", "p", f"r{number}")
        decode.events.ended(f"r{number}", recorded)
    report = checked(story.until(20))
    assert (report.requests["recomputed"], report.requests["cached"]) == (6, 0)
    assert [group.first.cause for group in report.groups] == [cause]
    assert outages(report) == [(cause, 6, True)] * is_outage
