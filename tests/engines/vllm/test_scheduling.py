"""The connector in vLLM's real scheduler, without a model: failed loads in a full pool, partners,
samples and offers.
"""

from __future__ import annotations

import queue
import re
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import vllm
from engines.vllm.support import cache_sets as sets
from engines.vllm.support.without_model import LIMIT_S, Engine
from support.waiting import until
from vllm.model_executor.layers.attention import Attention
from vllm.v1.core.sched.interface import PauseState
from vllm.v1.engine import EngineCoreRequestType, FinishReason
from vllm.v1.request import RequestStatus

from kvpoll.engines import identity
from kvpoll.fuzzing.vllm.connectors import PARTNER
from kvpoll.harness.servers.server import Tokens, prompt
from kvpoll.spec.source import BadInput

pytestmark = pytest.mark.ci

BLOCK = 32
THERE = {"do_remote_decode": True}

Start = Callable[..., Engine]


def layers(*windows: int | None) -> Callable[[Any], None]:
    def build(config: Any) -> None:
        for at, window in enumerate(windows):
            more = {"cache_config": config.cache_config, "per_layer_sliding_window": window}
            heads = 2 // config.parallel_config.tensor_parallel_size
            Attention(
                heads, 64, 1.0, heads, prefix=f"model.layers.{at}.self_attn.attn", **more
            ).heads_of_model = 2

    return build


CACHES = {"full": layers(None, None), "windows": layers(None, 64), "state": sets.qwen3_5}


@pytest.fixture
def start(model: Path) -> Iterator[Start]:
    """Starts "prefill" or "decode". Every engine steps in ``run``."""

    def engine(side: str, caches: str = "full", options: Any = None, **arguments: Any) -> Engine:
        role = "kv_producer" if side == "prefill" else "kv_consumer"
        ENGINES.append(
            Engine(
                model, CACHES[caches], "kvpoll", role, options or {}, block_size=BLOCK, **arguments
            )
        )
        return ENGINES[-1]

    yield engine
    while ENGINES:
        ENGINES.pop().close()


ENGINES: list[Engine] = []


def run(is_done: Callable[[], Any], *only: Engine) -> None:
    def step(_pause_s: float) -> None:
        for each in only or ENGINES:
            each.step()
        time.sleep(0.001)

    until(is_done, limit_s=LIMIT_S, pause=step)


def steps(count: int) -> None:
    left = iter(range(count))
    run(lambda: next(left, None) is None)


def computed(prefill: Engine, rid: str, asked: Tokens, **more: Any) -> dict[str, Any]:
    prefill.add(rid, asked, THERE, **more)
    run(lambda: rid in prefill.ended, prefill)
    return prefill.ended[rid].kv_transfer_params


def own(rank: Any) -> Any:
    """A rank's kvpoll connector."""
    return getattr(rank.connector, "sub_connectors", [rank.connector])[0]


@contextmanager
def holding_writes(prefill: Engine) -> Iterator[list[Any]]:
    """Prefill's endpoint blocks in its next write. Yields the writes that it has begun."""
    transport, posted, may_go_on = (
        own(prefill.ranks[0]).sender.endpoint.transport,
        [],
        threading.Event(),
    )
    post = transport.post

    def post_late(*write: Any) -> Any:
        posted.append(write)
        may_go_on.wait(2 * LIMIT_S)
        return post(*write)

    with mock.patch.object(transport, "post", post_late):
        try:
            yield posted
        finally:
            may_go_on.set()


def fail_load(decode: Engine, rid: str) -> None:
    for rank in decode.ranks:
        own(rank).receiver.live[rid].abort("prefill_lost")


def without_fence(decode: Engine) -> None:
    for rank in decode.ranks:
        own(rank).receiver.endpoint.host.refuse = lambda *room: False


def is_loading(decode: Engine, *rids: str) -> bool:
    return all(
        decode.scheduler.requests[rid].status == RequestStatus.WAITING_FOR_REMOTE_KVS
        for rid in rids
    )


def is_served(decode: Engine, rid: str) -> bool:
    """Has the request got its token, from the right bytes?"""
    return (
        decode.ended[rid].finish_reason == FinishReason.LENGTH
        and decode.loaded[rid] == decode.computed[rid]
    )


def transfers(engine: Engine) -> dict[str, float]:
    endpoint = own(engine.ranks[0]).workers[0].endpoint
    endpoint.status()
    samples = (each for family in endpoint.metrics.registry.collect() for each in family.samples)
    return {
        each.labels["cause"]: each.value
        for each in samples
        if each.name == "kvpoll_transfers_total" and each.value
    }


def recorded_snapshots(engine: Engine) -> list[Any]:
    """Return a list to which every further snapshot of an engine's metrics is added."""
    connector = own(engine.ranks[0])
    report = connector.get_kv_connector_stats
    snapshots = []

    def record() -> Any:
        stats = report()
        if stats is not None:
            snapshots.append(stats.data["samples"])
        return stats

    connector.get_kv_connector_stats = record
    return snapshots


def stop_metrics_timers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvpoll.engines.vllm.snapshots.INTERVAL_S", 1e6)
    monkeypatch.setattr("kvpoll.engines.vllm.snapshots.IDLE_DELAY_S", 1e6)


def fire_metrics_timer(engine: Engine) -> None:
    """Fire the timer that wakes an engine for its metrics."""
    engine.scheduler.connector.snapshots._timer.function()


@pytest.mark.parametrize("ending", ["idle", "paused"])
def test_requests_share_one_snapshot_for_which_an_idle_engine_steps(start, monkeypatch, ending):
    stop_metrics_timers(monkeypatch)
    prefill, decode = start("prefill"), start("decode")
    sent = {engine: recorded_snapshots(engine) for engine in (prefill, decode)}
    for rid in "abc":
        decode.add(rid, prompt(100, rid), computed(prefill, rid, prompt(100, rid)))
        run(lambda: not prefill.scheduler.has_requests() and not decode.scheduler.has_requests())

    for engine, snapshots in sent.items():
        assert len(snapshots) == 1, "only the engine's first step has taken one"
        assert transfers(engine) == {"ok": 3}
        if ending == "idle":
            engine.core.input_queue = queue.Queue()
            fire_metrics_timer(engine)
            assert engine.core.input_queue.get_nowait() == (EngineCoreRequestType.WAKEUP, None)
        else:
            engine.scheduler.set_pause_state(PauseState.PAUSED_ALL)
        engine.step()
        assert len(snapshots) == 2 and not engine.scheduler.has_requests()
        last = {name: value for _, name, _, _, value in snapshots[-1]}
        assert (
            last["kvpoll_transfers"],
            last["kvpoll_transfers_live"],
            last["kvpoll_healthy"],
        ) == (3, 0, 1)
        assert (last["kvpoll_bytes_written"] > 0) == (engine is prefill)


def test_a_busy_engine_keeps_its_interval_and_reports_once_it_is_idle(start, monkeypatch):
    monkeypatch.setattr("kvpoll.engines.vllm.snapshots.INTERVAL_S", 1e6)
    monkeypatch.setattr("kvpoll.engines.vllm.snapshots.IDLE_DELAY_S", 0)
    decode = start("decode")
    sent = recorded_snapshots(decode)
    decode.add("short", prompt(20, 1), {})
    decode.add("long", prompt(20, 2), {}, max_tokens=30)
    run(lambda: "short" in decode.ended, decode)
    decode.scheduler.connector.snapshots._timer.join(10)
    run(lambda: "long" in decode.ended, decode)
    assert len(sent) == 1, "only the engine's first step has taken one"
    run(lambda: not decode.scheduler.has_requests(), decode)
    assert len(sent) == 2


@pytest.mark.parametrize("order", ["fcfs", "priority"])
def test_a_failed_load_that_needs_more_blocks_than_are_free_blocks_no_other_load(
    start: Start, order: str
) -> None:
    """vllm#57841. A window takes more blocks to compute than to load."""
    sick, healthy = start("prefill", "windows"), start("prefill", "windows")
    decode = start(
        "decode",
        "windows",
        policy="recompute",
        num_gpu_blocks_override=100,
        scheduling_policy=order,
    )
    others = {f"other-{at}": prompt(300, at) for at in range(2)}
    told = {rid: computed(healthy, rid, asked) for rid, asked in others.items()}
    with holding_writes(healthy):
        with holding_writes(sick) as posted:
            decode.add("long", prompt(1900), computed(sick, "long", prompt(1900)))
            for rid, asked in others.items():
                decode.add(rid, asked, told[rid])
            run(lambda: posted and is_loading(decode, "long", *others))
            fail_load(decode, "long")
            run(lambda: not is_loading(decode, "long"))
        steps(20)
        assert not decode.ended and not decode.scheduler.running, (
            "it fits, so this test shows nothing"
        )
    run(lambda: len(decode.ended) == 3 and not decode.held)
    assert (
        all(is_served(decode, rid) for rid in decode.ended) and next(iter(decode.ended)) != "long"
    )


@pytest.mark.parametrize("caches", ["full", "windows"])
@pytest.mark.parametrize("policy", ["recompute", "fail"])
def test_requests_pass_those_that_do_not_fit_beside_pinned_blocks(
    start: Start, policy: str, caches: str
) -> None:
    sick, healthy = start("prefill", caches), start("prefill", caches)
    decode = start("decode", caches, policy=policy, num_gpu_blocks_override=90)
    without_fence(decode)
    with holding_writes(sick) as posted:
        decode.add("lost", prompt(1700), computed(sick, "lost", prompt(1700)))
        run(lambda: posted)
        fail_load(decode, "lost")
        run(lambda: "lost" in decode.ended or not is_loading(decode, "lost"))
        decode.add("long load", prompt(1701), computed(healthy, "long load", prompt(1701)))
        decode.add("long plain", prompt(1702), {}, prompt_logprobs=1)
        decode.add("load", prompt(300), computed(healthy, "load", prompt(300)))
        decode.add("plain", prompt(301), {})
        run(lambda: {"load", "plain"} <= decode.ended.keys())
        assert is_served(decode, "load") and decode.loaded["load"] and is_served(decode, "plain")
        assert decode.held > 50 and not {"long load", "long plain"} & decode.ended.keys()
    run(lambda: len(decode.ended) == 5 and not decode.held)
    assert (
        is_served(decode, "long load")
        and decode.loaded["long load"]
        and is_served(decode, "long plain")
    )
    assert decode.ended["lost"].finish_reason == (
        FinishReason.ERROR if policy == "fail" else FinishReason.LENGTH
    )


def test_a_request_fails_if_the_pinned_blocks_that_it_needs_stay_away(start: Start) -> None:
    sick, options = start("prefill"), {"numbers": {"admission_timeout_s": 1}}
    decode = start("decode", "full", options, policy="recompute", num_gpu_blocks_override=90)
    without_fence(decode)
    with holding_writes(sick) as posted:
        decode.add("lost", prompt(1700), computed(sick, "lost", prompt(1700)))
        run(lambda: posted)
        fail_load(decode, "lost")
        run(lambda: "lost" in decode.ended and "blocks_quarantined" in transfers(decode))
        assert decode.ended["lost"].finish_reason == FinishReason.ERROR and decode.held == 54
    run(lambda: not decode.held)


@pytest.mark.parametrize("first", ["load", "save"])
@pytest.mark.parametrize("end", ["client leaves", "load fails"])
def test_blocks_that_a_partner_keeps_too_are_freed_once_when_both_are_done(
    start: Start, end: str, first: str
) -> None:
    """vllm#43226. vLLM frees a request's blocks at the first report, and exits at the second."""
    prefill, decode = start("prefill"), start("decode", partner=PARTNER, tensor_parallel_size=2)
    savers = [rank.connector.sub_connectors[1] for rank in decode.ranks]
    for each in savers:
        each.is_slow = first == "load"
    if first == "save":
        without_fence(decode)
    with holding_writes(prefill) as posted:
        decode.add("r", prompt(300), computed(prefill, "r", prompt(300)))
        run(lambda: posted)
        fail_load(decode, "r") if end == "load fails" else decode.core.abort_requests(["r"])
        run(lambda: not any(own(rank).receiver.live for rank in decode.ranks))
        steps(20)
        assert decode.held == 10
    for each in savers:
        each.is_slow = False
    run(lambda: not decode.held and not prefill.held and not decode.scheduler.requests)
    decode.add("next", prompt(301), computed(prefill, "next", prompt(301)))
    run(lambda: "next" in decode.ended and not decode.held)
    assert is_served(decode, "next") and decode.loaded["next"]


@pytest.mark.parametrize("caches", CACHES)
def test_decode_gets_the_kv_without_another_step_of_prefill(start: Start, caches: str) -> None:
    """With asynchronous scheduling, the step after a response has been planned before it."""
    prefill, decode = start("prefill", caches), start("decode", caches)
    decode.add("r", prompt(843), computed(prefill, "r", prompt(843)))
    run(lambda: "r" in decode.ended, decode)
    assert is_served(decode, "r") and decode.loaded["r"]
    run(lambda: not prefill.held)
    assert transfers(prefill) == {"ok": 1}


@pytest.mark.parametrize("caches", CACHES)
def test_a_load_that_no_queued_kernel_can_reach_waits_for_no_event(
    start: Start, caches: str
) -> None:
    prefill, decode = start("prefill", caches), start("decode", caches)
    record_event = own(decode.ranks[0]).receiver.event = mock.Mock(return_value=None)
    for rid in "ab":
        decode.add(rid, prompt(127, rid), computed(prefill, rid, prompt(127, rid)), max_tokens=3)
        run(lambda: not decode.scheduler.requests)
        assert is_served(decode, rid)
    record_event.assert_not_called()


def test_a_load_waits_for_the_zeroing_of_its_blocks(start: Start) -> None:
    prefill, decode = start("prefill"), start("decode")
    event = mock.Mock(**{"query.return_value": False})
    own(decode.ranks[0]).receiver.event = lambda: event
    with mock.patch.object(
        decode.scheduler, "_get_new_block_ids_to_zero", lambda: range(len(decode.pool.blocks))
    ):
        decode.add("aborted", prompt(100), {})
        decode.core.abort_requests(["aborted"])
        decode.step()  # it has no pass, so vLLM does not wait for its kernels
    decode.add("r", prompt(100), computed(prefill, "r", prompt(100)))
    run(lambda: event.query.call_count > 3 or "r" in decode.ended)
    assert "r" not in decode.ended and not transfers(prefill)
    event.query.return_value = True
    run(lambda: "r" in decode.ended)
    assert is_served(decode, "r")


def test_blocks_are_not_read_before_the_device_has_written_them(start: Start) -> None:
    prefill, decode, event = (
        start("prefill"),
        start("decode"),
        mock.Mock(**{"query.return_value": False}),
    )
    own(prefill.ranks[0]).sender.event = lambda: event
    decode.add("r", prompt(100), computed(prefill, "r", prompt(100)))
    run(lambda: event.query.call_count > 3)
    assert is_loading(decode, "r")
    event.query.return_value = True
    run(lambda: "r" in decode.ended)
    assert is_served(decode, "r")


def test_a_room_that_the_client_has_named_is_served_only_when_vllm_keeps_the_blocks(
    start: Start,
) -> None:
    """A decode can ask for such a room while prefill may still preempt the request."""
    prefill = start("prefill")
    prefill.add("r", prompt(100), THERE | {"room": 7})
    run(lambda: "r" in prefill.ended)
    sender = own(prefill.ranks[0]).sender
    assert not sender.unsubmitted
    prefill.step()
    assert list(sender.unsubmitted) == ["r"]


def test_blocks_that_have_moved_since_their_offer_get_another_room(start: Start) -> None:
    prefill, decode = start("prefill"), start("decode")
    with mock.patch.object(
        prefill.scheduler.connector.scheduler, "blocks", lambda rid: ([90, 91, 92, 93],)
    ):
        decode.add("r", prompt(100), computed(prefill, "r", prompt(100)))
    run(lambda: "r" in decode.ended and not prefill.held)
    assert is_served(decode, "r") and transfers(prefill) == {"declined": 1, "ok": 1}


@pytest.mark.parametrize("rid", ["cmpl-req-42-0a1b2c3d", "3_cmpl-a-1-0a1b2c3d", "1_job"])
def test_the_id_of_a_request_means_nothing(start: Start, rid: str) -> None:
    prefill, decode = start("prefill"), start("decode")
    for at, each in enumerate((rid, f"2{rid[1:]}")):
        decode.add(each, prompt(100, at), computed(prefill, each, prompt(100, at)) or {})
    run(lambda: len(decode.ended) == 2 and not prefill.held)
    assert transfers(prefill) == {"ok": 2}


@pytest.mark.parametrize(("caches", "on_prefill", "loads"), [("full", 3, 1), ("full", 1, 1), ("state", 3, 3), ("windows", 3, 3)])  # fmt: skip
def test_no_sample_computes_the_prompt_on_decode(
    start: Start, caches: str, on_prefill: int, loads: int
) -> None:
    prefill, decode, asked = start("prefill", caches), start("decode", caches), prompt(600)
    for at in range(on_prefill):
        prefill.add(f"sample {at}", asked, THERE, arrival_time=1.0)
    run(lambda: len(prefill.ended) == on_prefill)
    for at in range(3):
        decode.add(
            f"sample {at}",
            asked,
            [*prefill.ended.values()][-1].kv_transfer_params,
            arrival_time=2.0,
        )
    forward, counts = decode.core.model_executor.forward, []
    decode.core.model_executor.forward = lambda step: (
        counts.append(step.total_num_scheduled_tokens) or forward(step)
    )
    run(lambda: len(decode.ended) == 3 and not prefill.held and not decode.held)
    assert sum(counts) < 3 * BLOCK and transfers(decode) == {"ok": loads}
    assert all(is_served(decode, rid) for rid in decode.ended)


@pytest.mark.parametrize(("caches", "loads"), [("full", 1), ("windows", 3)])
def test_each_sample_is_compared_with_the_checksums_of_the_room_that_it_loads(
    start: Start, caches: str, loads: int
) -> None:
    """On a GPU, the KV of equal prompts differs in its rounding. Here, a sample's checksums are its
    request id.
    """
    prefill, decode, asked = start("prefill", caches), start("decode", caches), prompt(100)
    if not hasattr(prefill.scheduler, "kv_checksum"):
        pytest.skip("this vLLM has no KV checksums")
    expected_by_room = {}

    def add_checksums(request: Any, params: dict[str, Any]) -> None:
        params["kv_checksums"] = request.request_id

    def note_expected(request: Any, *tokens: int) -> None:
        room = decode.scheduler.connector.loads.loads[request.request_id].room
        expected_by_room[room] = request.kv_transfer_params["kv_checksums"]

    prefill.scheduler.kv_checksum = mock.Mock(request_finished=add_checksums)
    decode.scheduler.kv_checksum = mock.Mock(add_recv=note_expected)
    for rid in "abc":
        prefill.add(rid, asked, THERE, arrival_time=1.0)
    sent_by_room = {
        offer.room: rid
        for rid, offer in prefill.scheduler.connector.sends.sends.items()
        if offer.room
    }
    run(lambda: len(prefill.ended) == 3)
    for rid in "xyz":
        decode.add(rid, asked, prefill.ended["c"].kv_transfer_params, arrival_time=2.0)
    run(lambda: len(decode.ended) == 3)
    assert expected_by_room == sent_by_room and len(sent_by_room) == loads


@pytest.mark.parametrize("caches", CACHES)
@pytest.mark.parametrize(("length", "more"), [(100, 1), (128, 1), (127, 70)])
def test_decode_may_have_more_tokens_than_prefill(
    start: Start, caches: str, length: int, more: int
) -> None:
    """vllm#50558: a proxy appends the first token."""
    prefill, decode = start("prefill", caches), start("decode", caches)
    decode.add("r", prompt(length) + [8] * more, computed(prefill, "r", prompt(length)))
    run(lambda: "r" in decode.ended)
    assert is_served(decode, "r") and transfers(decode) == {"ok": 1}


def test_the_token_of_a_shortened_prompt_must_not_be_appended(start: Start) -> None:
    prefill, decode = start("prefill", "windows"), start("decode", "windows", policy="recompute")
    told = computed(prefill, "r", prompt(100))
    decode.add("r", prompt(100) + prefill.ended["r"].new_token_ids, told)
    run(lambda: "r" in decode.ended and not prefill.held)
    assert decode.ended["r"].finish_reason == FinishReason.ERROR and transfers(decode) == {
        "first_token_appended": 1
    }


def test_every_setting_of_the_built_in_connectors_is_translated_or_named(start: Start) -> None:
    folder = Path(vllm.__file__).parent / "distributed/kv_transfer/kv_connector/v1"
    source = "".join(
        path.read_text() for kind in ("nixl", "mooncake") for path in (folder / kind).glob("*.py")
    )
    names = set(re.findall(r'extra_config(?:\.get)?\(\s*(?:#.*\s*)?"(\w+)"', source))
    with mock.patch("kvpoll.engines.vllm.connector.logger") as logger:
        connector = start("prefill", options=dict.fromkeys(names, 40)).scheduler.connector
    named = set(re.findall(r"\w+", str(logger.warning.call_args_list)))
    assert names - named - {"transfer_timeout_s"} == {"kv_lease_duration"}
    assert "VLLM_NIXL_SIDE_CHANNEL_PORT" in named and "kv_buffer_device" not in named
    assert connector.extra["numbers"]["bootstrap_timeout_s"] == 40


def test_the_last_snapshot_has_a_declined_request(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    """vLLM collects metrics only in a step. The endpoint's thread is slower here than all steps of
    the request.
    """
    stop_metrics_timers(monkeypatch)
    prefill, decode, asked = start("prefill"), start("decode"), prompt(70, 1)
    reported = recorded_snapshots(decode)
    decode.add("r", asked, computed(prefill, "r", asked), prompt_logprobs=1)
    own(decode.ranks[0]).receiver.endpoint.do(time.sleep, 0.3)
    run(lambda: not decode.scheduler.has_requests(), decode)
    fire_metrics_timer(decode)
    decode.step()
    assert (
        sum(
            value
            for each in reported
            for *_, labels, value in each
            if labels.get("cause") == "declined"
        )
        == 1
    )


@pytest.mark.parametrize(
    ("cause", "end"), [("room_in_use", FinishReason.LENGTH), ("room_lost", FinishReason.ERROR)]
)
def test_only_a_duplicate_is_computed_under_the_policy_fail(
    start: Start, cause: str, end: FinishReason
) -> None:
    prefill, decode, asked = (
        start("prefill"),
        start("decode", tensor_parallel_size=2),
        prompt(70, 2),
    )
    with holding_writes(prefill) as posted:
        decode.add("r", asked, computed(prefill, "r", asked))
        run(lambda: posted, decode)
        for rank in decode.ranks:
            own(rank).receiver.live["r"].abort(cause)
        run(lambda: "r" in decode.ended, decode)
    assert decode.ended["r"].finish_reason == end and not decode.loaded.get("r")
    run(lambda: not decode.held and not prefill.held)


@pytest.mark.parametrize("when", ["during", "after"])
def test_a_second_decode_engine_computes_a_duplicate_and_leaves_the_transfer_alone(
    start: Start, when: str
) -> None:
    prefill, owner, other, asked = start("prefill"), start("decode"), start("decode"), prompt(70, 3)
    told = computed(prefill, "r", asked)
    with holding_writes(prefill) as posted:
        owner.add("r", asked, told)
        run(lambda: posted, owner)
        if when == "during":
            other.add("r", asked, told)
            run(lambda: is_loading(other, "r"), other)
    run(lambda: "r" in owner.ended)
    if when == "after":
        other.add("r", asked, told)
    run(lambda: "r" in other.ended and not any(each.held for each in ENGINES))
    assert is_served(owner, "r") and is_served(other, "r")
    assert [transfers(each) for each in ENGINES] == [{"ok": 1}, {"ok": 1}, {"room_in_use": 1}]


def test_a_rejection_on_another_decode_engine_spares_a_queued_request(start: Start) -> None:
    prefill, owner, other, asked = start("prefill"), start("decode"), start("decode"), prompt(70, 4)
    told, waiters = (
        computed(prefill, "r", asked),
        own(prefill.ranks[0]).sender.endpoint.rank.decodes.waiters,
    )
    with mock.patch.object(owner.scheduler.kv_cache_manager, "allocate_slots", return_value=None):
        owner.add("r", asked, told)
        run(lambda: waiters)
        other.add("notice", [0], told)
        other.scheduler.finish_requests("notice", RequestStatus.FINISHED_ABORTED)
        run(lambda: transfers(other) == {"declined": 1})
        steps(200)
    run(lambda: "r" in owner.ended)
    assert is_served(owner, "r") and transfers(owner) == {"ok": 1}


@contextmanager
def blocked(endpoint: Any) -> Iterator[None]:
    """The endpoint's thread carries out no call, as when the engine keeps the GIL."""
    may_go_on = threading.Event()
    endpoint.do(may_go_on.wait, LIMIT_S)
    try:
        yield
    finally:
        may_go_on.set()


def test_a_busy_decode_has_the_first_token_in_its_third_step_and_may_reuse_the_blocks_at_once(
    start: Start,
) -> None:
    """One step starts the load, one reports it, and one computes, as with NixlConnector."""
    prefill, decode = (
        start("prefill"),
        start("decode", num_gpu_blocks_override=9, max_model_len=256),
    )
    receiver, asked = (
        own(decode.ranks[0]).receiver,
        {rid: prompt(5 * BLOCK - 1, rid) for rid in "ab"},
    )
    told = {rid: computed(prefill, rid, asked[rid]) for rid in asked}
    decode.add("busy", [1, 2], {}, max_tokens=BLOCK - 2)
    decode.add("a", asked["a"], told["a"])
    with blocked(receiver.endpoint):
        decode.step()
    first, (blocks,) = receiver.live["a"], receiver.awaited["a"][0]
    first.wait(timeout_s=LIMIT_S)
    receiver.endpoint.status()
    with blocked(receiver.endpoint):
        decode.step()
        decode.step()
        assert "a" in decode.ended and is_served(decode, "a")
        decode.add("b", asked["b"], told["b"])
        decode.step()
        assert set(blocks) & set(receiver.awaited["b"][0][0]) and not first.has_returned_pages
    run(lambda: "b" in decode.ended)
    assert is_served(decode, "b") and transfers(decode) == {"ok": 2}


def test_the_requests_of_a_step_share_one_device_event_and_the_next_step_has_its_own(
    start: Start,
) -> None:
    prefill = start("prefill")
    sender = own(prefill.ranks[0]).sender
    sender.event = mock.Mock
    for batch in ("ab", "c"):
        for rid in batch:
            prefill.add(rid, prompt(40, rid), THERE)
        prefill.step()
    first, second, later = (sender.send_arguments[rid][0] for rid in "abc")
    assert first is second is not later


@pytest.mark.parametrize("caches", ["full", "windows"])
def test_a_long_prompt_is_hashed_once_before_the_scheduler_gets_it_and_is_compared(
    start: Start, caches: str
) -> None:
    prefill, decode, callers = start("prefill", caches), start("decode", caches), []
    digest, asked, other = identity.digest, prompt(1100, 1), prompt(1100, 2)

    def record(*given: Any) -> bytes:
        callers.append("digest_early" in {each.name for each in traceback.extract_stack()})
        return digest(*given)

    with mock.patch.object(identity, "digest", record):
        decode.add("same", [*asked, 9], computed(prefill, "same", asked))
        decode.add("other", [*other[:-2], 0, other[-1]], computed(prefill, "other", other))
        run(lambda: len(decode.ended) == 2)
    assert callers == [True] * 4
    assert is_served(decode, "same") and decode.ended["other"].finish_reason == FinishReason.ERROR


def test_a_load_whose_endpoint_closes_before_the_commit_is_recomputed(start: Start) -> None:
    prefill, decode = start("prefill"), start("decode", policy="recompute")
    receiver = own(decode.ranks[0]).receiver
    # The weights are compared between the load's success and its commit.
    with mock.patch.object(
        receiver.updates, "problem", side_effect=lambda *given: receiver.endpoint.close()
    ) as closing:
        decode.add("r", prompt(100), computed(prefill, "r", prompt(100)))
        run(lambda: "r" in decode.ended and not decode.held)
    closing.assert_called_once()
    assert is_served(decode, "r") and not decode.loaded["r"]


def test_an_engine_whose_worker_is_not_found_needs_a_label(start: Start) -> None:
    """These ranks are no workers of vLLM, so kvpoll could not follow an update of their weights."""
    with pytest.raises(BadInput, match=r"has not found vLLM's worker.*set the option model"):
        start("decode", options={"model": ""})
    start("decode", options={"model": "tiny"})
