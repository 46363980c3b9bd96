"""What the watcher records of an SGLang rank, on a stand-in for its KV manager."""

import sys
from types import SimpleNamespace as Record

import numpy as np
import pytest
from support.recordings import ABORT, events_in

from kvpoll.engines.watch import recording
from kvpoll.engines.watch.recorder import sglang
from kvpoll.engines.watch.recorder.sglang import FAKE_BACKEND, Rank
from kvpoll.spec import trace
from kvpoll.spec.vocabulary import POLL_NUMBERS

ROOM = 7
REQUEST = Record(bootstrap_room=ROOM, rid="r")
SCHEDULER = {"cur_batch_for_debug": None, "last_batch": None, "_engine_paused": False}
QUEUE = Record(scheduler=Record(forward_ct=0, **SCHEDULER))


class Transfer(Record):
    """A sender or a receiver."""


@pytest.fixture(autouse=True)
def _engine(tmp_path, monkeypatch):
    monkeypatch.setenv("KVPOLL_WATCH", str(tmp_path))
    monkeypatch.setitem(sys.modules, "sglang", Record(__version__="1.0.1"))


def watched(side):
    """Return a manager that has just opened a room, and its observer."""
    axes = ("system_dp", "attn_dp", "pp", "attn_cp", "attn_tp")
    manager = Record(
        disaggregation_mode=Record(value=side),
        local_ip="here",
        rank_port=1,
        server_args=Record(nnodes=1, port=30000),
        request_status={},
        failure_records={},
        transfer_infos={},
        kv_args=Record(page_size=16),
        kv_item_lens_sum=1000,
        **{f"{axis}_rank": 0 for axis in axes},
        **{f"{axis}_size": 1 for axis in axes},
    )
    rank = Rank(manager, "mooncake")
    manager.request_status[ROOM] = POLL_NUMBERS["Bootstrapping"]
    return manager, rank


def recorded(rank, kind):
    rank.recorder.flush()
    assert not rank.recorder.has_failed
    return [event for event in events_in(rank.recorder.files.folder) if isinstance(event, kind)]


def receiver(kind=Transfer, *, require_staging=False):
    peers = [{"rank_ip": "prefill", "rank_port": port, "is_dummy": port == 2} for port in (1, 2)]
    return kind(bootstrap_infos=peers, require_staging=require_staging, kvpoll_watch_key=None)


@pytest.mark.parametrize(("require_staging", "pages"), [(False, [3, 4]), (True, [])])
def test_decode_offers_its_pages_unless_prefill_writes_to_a_staging_buffer(require_staging, pages):
    _, rank = watched("decode")
    transfer = receiver(require_staging=require_staging)
    rank.receiver_created(Record(kv_receiver=transfer, req=REQUEST), QUEUE)
    indices = np.array([3, 4])
    rank.publishes(transfer, indices, 0)
    indices[:] = 0  # SGLang may reuse the array before the recorder's thread reads it.
    rank.releases(REQUEST)
    assert [list(event.pages) for event in recorded(rank, trace.Reserved)] == [pages]
    assert len(recorded(rank, trace.Sent)) == 1, "a dummy rank gets no offer"
    assert len(recorded(rank, trace.Released)) == 1
    assert [(it.tokens, it.size_bytes) for it in recorded(rank, recording.Sized)] == [(32, 2000)]


def test_the_scheduler_is_sampled_once_for_each_batch():
    _, rank = watched("decode")
    scheduler = Record(forward_ct=0, **SCHEDULER)
    rank.receiver_created(Record(kv_receiver=receiver(), req=REQUEST), Record(scheduler=scheduler))
    running = {"last_batch": object(), "forward_ct": 1}
    for change in ({}, {}, running, {}, {"forward_ct": 2}, {"_engine_paused": True}):
        vars(scheduler).update(change)
        states = [event.state for event in recorded(rank, recording.Sampled)]
    assert states == ["idle", "computing", "long_step", "computing", "paused"]


def test_a_health_check_is_not_recorded():
    _, rank = watched("decode")
    fake = type("Fake", (Record,), {"__module__": FAKE_BACKEND})
    rank.receiver_created(Record(kv_receiver=receiver(fake), req=REQUEST), QUEUE)
    assert recorded(rank, trace.Stepped) == []


def test_a_failure_in_the_status_table_is_recorded_with_its_cause():
    manager, rank = watched("decode")
    rank.receiver_created(Record(kv_receiver=receiver(), req=REQUEST), QUEUE)
    manager.failure_records[ROOM] = "timed out"
    manager.request_status[ROOM] = POLL_NUMBERS["Failed"]
    manager.request_status.pop(ROOM)
    steps = recorded(rank, trace.Stepped)
    assert [step.poll_after for step in steps] == ["Bootstrapping", "Failed", "Absent"]
    assert steps[1].cause == "timed out"


def test_a_request_that_fails_as_it_is_created_keeps_its_cause():
    manager, rank = watched("prefill")
    manager.failure_records[ROOM] = "follow_bootstrap_room conflict"
    manager.request_status[ROOM] = POLL_NUMBERS["Failed"]
    rank.sender_created(None, QUEUE, Record(**vars(REQUEST), disagg_kv_sender=Transfer()))
    assert [step.cause for step in recorded(rank, trace.Stepped)] == [
        "follow_bootstrap_room conflict"
    ]


@pytest.mark.parametrize("has_recovered", [False, True])
def test_an_abort_while_the_lookups_fail_is_recorded_with_their_error(has_recovered, monkeypatch):
    manager, rank = watched("decode")
    transfer = receiver()
    transfer.bootstrap_addr = "b:1"
    rank.receiver_created(Record(kv_receiver=transfer, req=REQUEST), QUEUE)
    monkeypatch.setitem(sglang.LAST_ERRORS, sglang.LOOKING_UP, "refused")
    rank.looked_up(False, manager, "b:1")
    rank.looked_up(has_recovered, manager, "b:1" if has_recovered else "other:1")
    manager.failure_records[ROOM] = ABORT
    manager.request_status[ROOM] = POLL_NUMBERS["Failed"]
    failure = "Could not fetch prefill parallel info from b:1: refused"
    assert recorded(rank, trace.Stepped)[-1].cause == (ABORT if has_recovered else failure)


@pytest.mark.parametrize(
    ("result", "is_ok"),
    [(0, True), ((True, False), True), (None, True), (-1, False), (RuntimeError, False)],
)
def test_a_write_goes_to_the_ranks_that_are_no_dummies_and_ends_as_the_library_says(result, is_ok):
    manager, rank = watched("prefill")
    rank.sender_created(None, QUEUE, Record(**vars(REQUEST), disagg_kv_sender=Transfer()))
    manager.transfer_infos[ROOM] = {
        port: Record(endpoint="decode", dst_port=port, dst_aux_index=0, is_dummy=port == 2)
        for port in (1, 2)
    }
    manager.request_status[ROOM] = POLL_NUMBERS["WaitingForInput"]
    rank.took_chunk(Record(room=ROOM, is_last_chunk=True))
    rank.writes(manager, [])
    rank.writes(manager, ["block"])
    if result is RuntimeError:
        rank.write_has_raised()
    else:
        rank.wrote(result)
    assert [event.target for event in recorded(rank, trace.WritePosted)] == ["decode:1"]
    assert [event.ok for event in recorded(rank, trace.WriteSettled)] == [is_ok]
