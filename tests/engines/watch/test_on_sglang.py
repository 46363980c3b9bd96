"""The watcher in SGLang with its Mooncake and NIXL backends."""

import asyncio
import contextlib
import signal
import time
from datetime import datetime

import pytest

# sets the environment of SGLang's import
from kvpoll.harness.servers.sglang import SGLangPair

# isort: split
import sglang
from engines.sglang.support.legs import ADMIN_KEY, administer
from engines.support.asking import alone, answered
from engines.watch.watching import (
    after_shutdown,
    ended_outages,
    failures,
    followed,
    kinds,
    loads_the_watcher,
    restart,
    restart_in_turn,
    slowed,
    suspended,
    switched_on,
    traffic,
    under,
    unnoticed_changes,
    validated,
)
from packaging.version import Version

from kvpoll.engines.watch.checks.waits import LISTED_AFTER_S
from kvpoll.engines.watch.recorder import used_names
from kvpoll.engines.watch.recorder.sglang_events import CONFIRM_S
from kvpoll.harness.servers.server import Refused, prompt, running

LENGTHS = range(8, 300)
"""Up to three chunks. At page size 1, the longest have their pages packed."""

IS_NEWEST = Version(sglang.__version__).release >= (1, 0)
DROPS_LATE_PAGES = Version(sglang.__version__).release >= (1, 0, 2)
"""Prefill remembers the rooms that it has cleared, so decode's pages do not create them again."""
RELEASE_TIMEOUT = "SGLANG_DISAGGREGATION_DEFERRED_DECODE_KV_RELEASE_TIMEOUT"
WAITING_TIMEOUT = "SGLANG_DISAGGREGATION_WAITING_TIMEOUT"
FIRST_REPLICAS_ROOM = 1_000_000


@contextlib.contextmanager
def stock_pair(model, folder, backend="mooncake", variables=None, is_warmed=True, **options):
    variables = {"KVPOLL_WATCH": str(folder / "watch"), **(variables or {})}
    faults = "engines.watch.sglang_faults"
    pair = SGLangPair(model, folder, backend, None, faults, variables, has_single=False, **options)
    pair.recordings = folder / "watch"
    with running(pair):
        if is_warmed:
            asyncio.run(pair.answer(prompt(20), 2, FIRST_REPLICAS_ROOM))
        yield pair


def leg(server, tokens, count, **fields):
    async def ask():
        with contextlib.suppress(Refused):
            return await server.complete(tokens, count, **fields)

    return asyncio.create_task(ask())


async def until(is_true):
    async with asyncio.timeout(120):
        while not is_true():
            await asyncio.sleep(0.05)


@pytest.mark.ci
@pytest.mark.skipif(not IS_NEWEST, reason="0.5 serves no other request while this write stalls")
def test_the_requests_that_a_late_write_corrupts_are_named(model, tmp_path):
    """A write stalls, its client aborts, decode frees the pages at its timeout, and others take them."""
    prompts = {f"other{number}": prompt(60, number) for number in range(4)}

    def answers(pair, first_room):
        # The rooms avoid the transfer thread of the stalled one.
        return asyncio.gather(
            *(
                pair.answer(tokens, 40, first_room + number, rid=name)
                for number, (name, tokens) in enumerate(prompts.items())
            )
        )

    async def corrupt(pair):
        expected = await answers(pair, 8004)
        (tmp_path / "hold").touch()
        stalled = asyncio.create_task(pair.answer(prompt(250, "stalled"), 4, 9001, rid="stalled"))
        await until((tmp_path / "held").exists)
        await pair.abort("decode", "stalled")
        await asyncio.gather(stalled, return_exceptions=True)
        await until(lambda: pair.decode.held() == 0)
        pair.decode.slow_down(0.1)
        running_others = answers(pair, 9004)
        await until(lambda: pair.decode.slowed_passes() > 15)
        (tmp_path / "held").unlink()
        got = await running_others
        compared = zip(prompts, expected, got, strict=True)
        return [
            name for name, right, answer in compared if pair.tokens(right) != pair.tokens(answer)
        ]

    # The stalled prompt takes 16 of 30 pages, so the others' 16 cannot avoid them.
    flags = {"decode": ["--max-total-tokens", "480", "--num-reserved-decode-tokens", "48"]}
    # From 1.0.2 on, all rooms of one decode would otherwise share a thread.
    variables = {RELEASE_TIMEOUT: "2", "SGLANG_MOONCAKE_ENABLE_ROOM_QUEUE_SHARDING": "1"}
    with stock_pair(model, tmp_path, variables=variables, arguments=flags) as pair:
        corrupted = asyncio.run(corrupt(pair))
        report = validated(pair.recordings)
    assert report["wrong_kv"]
    assert set(report["wrong_kv"]) <= set(corrupted)
    # A request can also have taken one of the pages later, for the tokens that it generated.
    assert set(corrupted) <= {*report["wrong_kv"], *report["exposed"]}


BOTH = ("prefill", "decode")
DEPLOYED = {
    "mooncake": {},
    "nixl": {"backend": "nixl"},
    "tp": {"arguments": dict.fromkeys(BOTH, ("--tp-size", "2"))},
    "nixl-unequal-tp": {"backend": "nixl", "arguments": {"decode": ("--tp-size", "2")}},
    "pp": {"arguments": {"prefill": ("--pp-size", "2")}},
    "dp": {
        "arguments": {
            "prefill": ("--dp-size", "2", "--load-balance-method", "follow_bootstrap_room"),
            "decode": ("--dp-size", "2"),
        }
    },
    "prefix-cache": {"arguments": {"decode": ("--disaggregation-decode-enable-radix-cache",)}},
    "long-page-lists": {"arguments": dict.fromkeys(BOTH, ("--tp-size", "2", "--page-size", "1"))},
    "rust": {"rust": BOTH},
}


@pytest.mark.parametrize("name", DEPLOYED)
def test_healthy_traffic_and_leaving_clients_give_no_alarm(name, model, tmp_path):
    if name == "rust" and not IS_NEWEST:
        pytest.skip("the Rust frontend serves PD from 1.0 on")

    def ask(tokens):
        if name == "dp" and not IS_NEWEST:
            # 0.5 rejects the second replica's requests unless they name it (sglang#29725).
            rank = len(tokens) % 2
            return pair.answer(tokens, 4, routed_dp_rank=rank, disagg_prefill_dp_rank=rank)
        return pair.answer(tokens, 4)

    with stock_pair(model, tmp_path, **DEPLOYED[name]) as pair:
        healthy = traffic(ask, LENGTHS, 24)
        report = validated(pair.recordings)
        assert report["paired"] == healthy["answered"] + 1
        assert report["verdict"] == "holds"
        leaving = traffic(ask, LENGTHS, 60, leaving=0.5)
        time.sleep(CONFIRM_S)
        assert leaving["left"] > 0
        # A client that leaves at the wrong moment does make SGLang leak a room.
        report = validated(pair.recordings)
        assert set(kinds(report)) <= {"room_recreated"}
        assert (report["outages"], report["missing"], failures(report)) == ([], [], {})


def test_a_rolling_restart_gives_no_alarm(model, tmp_path):
    with stock_pair(model, tmp_path, is_warmed=False) as pair:
        count = restart_in_turn(
            pair,
            lambda tokens: pair.answer(tokens, 2),
            LENGTHS,
            may_start=lambda: "Lost connection with prefill" in pair.decode.log.read_text(),
        )
        report = validated(pair.recordings)
        assert (report["verdict"], report["paired"], report["missing"]) == ("holds", count, [])


def test_overload_is_listed_as_waiting_and_is_no_alarm(model, tmp_path):
    async def overload(pair):
        pair.prefill.slow_down(3.0)
        answers = [asyncio.create_task(pair.answer(prompt(120, n), 2)) for n in range(24)]
        await asyncio.sleep(LISTED_AFTER_S + 3)
        report = await asyncio.to_thread(validated, pair.recordings)
        pair.prefill.slow_down(0)
        await asyncio.gather(*answers)
        return report

    with stock_pair(model, tmp_path) as pair:
        during = asyncio.run(overload(pair))
        assert "KV from P0" in [wait["awaited"] for wait in during["waits"]]
        assert during["verdict"] == "holds"
        assert validated(pair.recordings)["verdict"] == "holds"


def test_after_prefill_is_killed_the_report_lists_who_waits_for_it(model, tmp_path):
    async def kill(pair):
        pair.prefill.slow_down(30)
        fields = pair.meeting() | {"rid": "waiting"}
        legs = [leg(server, prompt(50), 2, **fields) for server in (pair.prefill, pair.decode)]
        await until(pair.prefill.slowed_passes)
        pair.prefill.signal(signal.SIGKILL)
        await asyncio.sleep(LISTED_AFTER_S)
        report = await asyncio.to_thread(validated, pair.recordings)
        await legs[1]
        return report

    # Decode's own heartbeat would end the request before the report lists it.
    variables = {"SGLANG_DISAGGREGATION_HEARTBEAT_INTERVAL": "60", WAITING_TIMEOUT: "40"}
    with stock_pair(model, tmp_path, variables=variables) as pair:
        assert validated(pair.recordings)["paired"] == 1
        report = asyncio.run(kill(pair))
        assert failures(validated(pair.recordings)) == {"prefill-stopped": 1}
    [wait] = report["waits"]
    assert (wait["node"], wait["awaited"], wait["ids"]) == (
        "D0",
        "KV from P0 (silent)",
        ["waiting"],
    )
    assert [silence["node"] for silence in report["silent"]] == ["P0"]
    assert report["verdict"] == "holds"


def test_the_rules_that_sglang_breaks_are_reported(model, tmp_path):
    async def abort_early(pair):
        fields = pair.meeting() | {"rid": "early"}
        prefill = leg(pair.prefill, prompt(50), 2, **fields)
        await asyncio.sleep(1)
        await pair.abort("prefill", "early")
        await prefill
        return [leg(pair.decode, prompt(50), 2, **fields)]

    async def share_a_room(pair):
        pair.prefill.slow_down(0.5)
        fields = pair.meeting()
        legs = [
            leg(server, prompt(50, name), 2, rid=name, **fields)
            for name in ("first", "second")
            for server in (pair.prefill, pair.decode)
        ]
        await asyncio.sleep(2)
        return legs

    async def disturb(pair):
        legs = await abort_early(pair) + await share_a_room(pair)
        (tmp_path / "crash").touch()
        await asyncio.sleep(CONFIRM_S + 2)
        report = await asyncio.to_thread(validated, pair.recordings)
        for each in legs:
            each.cancel()
        return report

    with stock_pair(model, tmp_path) as pair:
        report = asyncio.run(disturb(pair))
    leak = [] if DROPS_LATE_PAGES else ["room_recreated"]
    assert sorted(kinds(report)) == ["loop_ended", *leak, "room_shared"]
    assert sorted(report["wrong_kv"]) == ["first", "second"]


def refused(pair, rooms, patience_s=60, prefill=None, decode=None):
    """Send a request in each room, with further fields for each side. Return how many fail."""

    async def ask(room):
        fields = pair.meeting(room) | {"rid": f"r{room}"}
        first = leg(pair.prefill, prompt(30, room), 2, **fields | (prefill or {}))
        second = leg(pair.decode, prompt(30, room), 2, **fields | (decode or {}))
        await asyncio.wait([second], timeout=patience_s)
        for side in BOTH:
            await pair.abort(side, fields["rid"])
        first.cancel()
        answer = await second
        return answer is None or answer["meta_info"]["finish_reason"]["type"] == "abort"

    async def ask_all():
        return await asyncio.gather(*map(ask, rooms))

    return sum(asyncio.run(ask_all()))


def outage_causes(report):
    return [outage["cause"] for outage in report["outages"]]


def test_a_session_that_stays_failed_and_a_crashed_bootstrap_server_are_named(model, tmp_path):
    variables = {"SGLANG_ENABLE_FAILED_SESSION_PROBE": "0"}
    with stock_pair(model, tmp_path, variables=variables) as pair:
        (tmp_path / "fail").touch()
        assert refused(pair, [1]) == 1
        assert validated(pair.recordings)["verdict"] == "holds"
        assert refused(pair, range(2, 8)) == 6
        report = validated(pair.recordings)
        assert failures(report) == {"write-failed": 1, "session-failed": 6}
        assert (report["verdict"], outage_causes(report)) == ("breaks", ["session-failed"])

        (tmp_path / "crash").touch()
        asyncio.run(until(lambda: "Lost connection with prefill" in pair.decode.log.read_text()))
        assert refused(pair, range(10, 16)) == 6
        assert failures(validated(pair.recordings))["bootstrap-ended"] == 6


def test_a_restart_of_prefill_that_decode_has_missed_is_named(model, tmp_path):
    variables = {"SGLANG_DISAGGREGATION_HEARTBEAT_INTERVAL": "600"}
    with stock_pair(model, tmp_path, variables=variables) as pair:
        restart(pair, "prefill")
        assert refused(pair, range(1, 7), 5) == 6
        report = validated(pair.recordings)
    assert failures(report) == {"stale-prefill-address": 6}
    assert [outage["race"] for outage in report["outages"]] == ["sglang-36029"]


def test_a_bootstrap_server_that_started_late_is_named(model, tmp_path):
    (tmp_path / "late").touch()
    with stock_pair(model, tmp_path, is_warmed=False) as pair:
        (tmp_path / "late").unlink()
        assert refused(pair, range(1, 7)) == 6
        report = validated(pair.recordings)
    assert (failures(report), outage_causes(report)) == ({"not-registered": 6}, ["not-registered"])
    assert report["outages"][0]["race"] == "late-start"


def test_a_wrong_dp_rank_is_named(model, tmp_path):
    with stock_pair(
        model, tmp_path, arguments={"prefill": DEPLOYED["dp"]["arguments"]["prefill"]}
    ) as pair:
        # Decode derives rank 1 from an odd room.
        assert refused(pair, range(1, 13, 2), 5, prefill={"routed_dp_rank": 0}) == 6
        told = {"disagg_prefill_dp_rank": 1}
        assert refused(pair, range(20, 26), 5, told | {"routed_dp_rank": 0}, told) == 6
        report = validated(pair.recordings)
    assert failures(report) == {"dp-conflict": 6, "wrong-dp-rank": 6}
    assert len(report["outages"]) == 1


def test_an_abort_in_a_pipeline_is_named(model, tmp_path):
    async def abort_on_prefill(pair):
        fields = pair.meeting() | {"rid": "aborted"}
        first = leg(pair.prefill, prompt(300), 2, **fields)
        await asyncio.sleep(1)
        await pair.abort("prefill", "aborted")
        await first
        # In SGLang 1.0, a stage that still has the request passes the abort on to decode.
        await asyncio.sleep(1)
        await leg(pair.decode, prompt(300), 2, **fields)

    variables = {WAITING_TIMEOUT: "15"}
    with stock_pair(model, tmp_path, variables=variables, **DEPLOYED["pp"]) as pair:
        asyncio.run(abort_on_prefill(pair))
        report = validated(pair.recordings)
    [group] = report["failures"]
    assert (group["cause"], group["race"], report["outages"]) == ("pipeline-abort", "pp-abort", [])
    assert "timed out after 15.0s" in (tmp_path / "decode.log").read_text()
    assert group["outcome"] == "failed"


@pytest.fixture(scope="module")
def shared(model, tmp_path_factory):
    folder, arguments = tmp_path_factory.mktemp("shared"), dict.fromkeys(BOTH, ADMIN_KEY)
    with stock_pair(model, folder, arguments=arguments) as pair, followed(pair.recordings):
        yield pair


@contextlib.contextmanager
def paused(server, mode):
    administer(server, "pause_generation", mode=mode)
    try:
        yield
    finally:
        administer(server, "continue_generation")


HANGS = [
    (lambda pair: paused(pair.prefill, "abort"), 5, "prefill-missed"),
    (lambda pair: paused(pair.prefill, "in_place"), 15, "prefill-paused"),
    (lambda pair: paused(pair.decode, "abort"), 5, "decode-missed"),
    (lambda pair: switched_on(pair.folder / "stall"), 5, "transfer-stalled"),
    (lambda pair: switched_on(pair.folder / "lose"), 5, "completion-lost"),
]
LOOK_ALIKES = {
    "a long prompt": (lambda pair: slowed(pair.prefill, 30), 5),
    "overload": (lambda pair: slowed(pair.prefill, 6), 5),
    "clients leave early": (lambda pair: slowed(pair.prefill, 2), 1),
}


@pytest.mark.parametrize(("fault", "patience_s", "cause"), HANGS)
def test_a_hang_is_an_outage_although_the_clients_end_it(shared, fault, patience_s, cause):
    report = under(shared, fault(shared), patience_s)
    assert (report["verdict"], ended_outages(report)) == ("breaks", [cause])


@pytest.mark.parametrize(("fault", "patience_s"), LOOK_ALIKES.values(), ids=LOOK_ALIKES)
def test_what_only_looks_like_a_hang_is_no_outage(shared, fault, patience_s):
    report = under(shared, fault(shared), patience_s)
    assert report["requests"]["abandoned"] >= 5
    assert (report["outages"], report["slow"]) == ([], [])


@pytest.mark.parametrize("side", BOTH)
def test_a_suspended_server_is_an_outage_before_it_resumes(shared, side):
    during = {}
    report = under(shared, suspended(shared, side, during), 5)
    assert outage_causes(during) == [f"{side}-stopped"]
    assert report["verdict"] == "breaks"


def test_slow_transfers_are_named_with_their_time_and_size(shared):
    since = datetime.now()
    for number in range(6):
        asyncio.run(shared.answer(prompt(40, f"quick{number}"), 2))
    with switched_on(shared.folder / "slow"):
        for number in range(8):
            asyncio.run(shared.answer(prompt(40, f"slow{number}"), 2))
    report = validated(shared.recordings, since)
    [slow], [pair] = report["slow"], report["transfers"]
    print(slow, pair)
    assert (slow["count"], slow["ongoing"], report["verdict"]) == (8, True, "holds")
    assert pair["transfer_s"]["median"] > 0.3
    assert pair["size_bytes"]["median"] > 0


def test_a_prefill_that_was_shut_down_gives_no_alarm(shared):
    """This is the last use of the pair."""
    report = after_shutdown(shared, "prefill")
    assert (report["verdict"], report["silent"]) == ("holds", [])


@pytest.mark.ci
def test_a_changed_signature_turns_the_watcher_off():
    assert unnoticed_changes(used_names.SGLANG, sglang.__version__) == []


def test_a_pair_serves_on_while_the_watcher_cannot_read_it(model, tmp_path):
    variables = {"KVPOLL_WATCH": str(tmp_path / "watch")}
    pair = SGLangPair(model, tmp_path, "nixl", None, "engines.watch.changed_sglang", variables)
    with running(pair):
        for tokens in (prompt(20), prompt(300)):
            assert answered(pair, tokens, 4) == alone(pair, tokens, 4)
        for server in (pair.prefill, pair.decode):
            assert "kvpoll watch loses events until this ends" in server.log.read_text()


def test_without_the_variable_nothing_of_the_watcher_is_loaded(tmp_path):
    code = "import kvpoll.harness.servers.cpu_stubs\n"
    code += "from kvpoll.engines.sglang import plugin; plugin.configure(dict)"
    assert loads_the_watcher(code, str(tmp_path))
    assert not loads_the_watcher(code, None)
