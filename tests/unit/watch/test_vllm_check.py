"""vLLM's inline check, on a stand-in for the parts of the scheduler that it reads."""

import re
import sys
from types import SimpleNamespace as Record

import pytest
from support.recordings import checked, events_in

from kvpoll.engines.watch import recording
from kvpoll.engines.watch.recorder import vllm_metrics
from kvpoll.engines.watch.recorder.recorder import NotWatchable
from kvpoll.engines.watch.recorder.vllm import Watcher
from kvpoll.spec import trace

BLOCK = 16
LOADED, CACHED, EMPTY, NULL = "loaded", "cached", "empty", "null"


class NixlPullConnectorScheduler:
    engine_id = "decode"
    _kv_lease_duration = decoder_kv_blocks_ttl = 30
    kv_recompute_threshold = 64

    def __init__(self):
        self._reqs_need_recv = {}

    def on_new_request(self, request): ...
    def update_state_after_alloc(self, request, blocks, num_external_tokens): ...
    def update_connector_output(self, output): ...
    def checkpoint_prepare(self): ...
    def checkpoint_restore(self):
        self.engine_id = "restored"

    def request_finished(self, request, blocks):
        return bool(blocks), None


class Decode:
    """A watched scheduler with one cache group, whose spec has this class name."""

    def __init__(self, spec="FullAttentionSpec", **window):
        self.connector = NixlPullConnectorScheduler()
        self.tables = {}
        sizes = {"block_size": BLOCK, "page_size_bytes": 1000}
        group = Record(kv_cache_spec=type(spec, (), sizes)(), layer_names=["0"])
        manager = Record(block_size=BLOCK, get_num_skipped_tokens=lambda tokens: 0, **window)
        parallel = Record(
            data_parallel_size=1,
            data_parallel_index=0,
            data_parallel_master_ip="127.0.0.1",
            decode_context_parallel_size=1,
            world_size=1,
        )
        self.scheduler = Record(
            connector=Record(connector_scheduler=self.connector),
            block_size=BLOCK,
            recompute_kv_load_failures=False,
            running=[],
            current_step=0,
            pause_state=Record(name="UNPAUSED"),
            kv_cache_config=Record(kv_cache_groups=[group], transfer_group_ids=[0]),
            kv_cache_manager=Record(
                coordinator=Record(single_type_managers=[manager]),
                get_blocks=lambda name: Record(blocks=[self.tables[name]]),
            ),
            vllm_config=Record(
                parallel_config=parallel, kv_transfer_config=Record(kv_role="kv_consumer")
            ),
        )
        self.watcher = Watcher(self.scheduler)

    def plan(self, name, blocks=(LOADED,), lease="p", prompt=1):
        """A request arrives, and gets blocks that are in these states once its read has ended."""
        request = Record(
            request_id=name,
            kv_transfer_params={"remote_block_ids": [1], "remote_request_id": lease},
            abort_immediately=False,
            prompt_token_ids=[prompt],
            max_tokens=16,
            num_computed_tokens=BLOCK * len(blocks),
        )
        self.tables[name] = [
            Record(block_id=number, is_null=state == NULL, block_hash=state == CACHED or None)
            for number, state in enumerate(blocks)
        ]
        targets = [number for number, state in enumerate(blocks) if state == LOADED]
        self.connector.on_new_request(request)
        self.connector._reqs_need_recv[name] = (request, [targets])
        self.connector.update_state_after_alloc(request, None, request.num_computed_tokens)
        return request

    def report(self, *read, failed=(), sent=(), **counts):
        """The workers report the reads and leases that have ended, and their statistics."""
        output = Record(
            finished_recving=read,
            failed_recving=failed,
            finished_sending=sent,
            invalid_block_ids=(),
            kv_connector_stats=Record(data={key: [1] * count for key, count in counts.items()}),
        )
        self.connector.update_connector_output(output)

    def start(self, *requests):
        for request in requests:
            self.connector.update_state_after_alloc(request, None, 0)

    def serve(self, name, *arguments, **keywords):
        request = self.plan(name, *arguments, **keywords)
        self.report(name)
        self.start(request)

    def recorded(self, kind):
        recorder = self.watcher.recorder
        recorder.flush()
        assert not recorder.has_failed
        return [event for event in events_in(recorder.files.folder) if isinstance(event, kind)]

    def causes(self):
        return [step.cause for step in self.recorded(trace.Stepped) if step.poll_after == "Failed"]

    def misread(self):
        return [event.what for event in self.recorded(trace.Misread)]


@pytest.fixture(autouse=True)
def _engine(tmp_path, monkeypatch):
    monkeypatch.setenv("KVPOLL_WATCH", str(tmp_path))
    monkeypatch.setitem(sys.modules, "vllm", Record(__version__="0.32.0"))
    monkeypatch.setitem(sys.modules, "vllm.envs", Record(VLLM_NIXL_SIDE_CHANNEL_PORT=5600))


WINDOW = {"spec": "SlidingWindowSpec", "sliding_window": BLOCK + 2}
"""The first step needs the last block, and the last token of the one before."""


@pytest.mark.parametrize(
    ("cache", "blocks", "wrong"),
    [
        ({}, [CACHED, LOADED], None),
        ({}, [EMPTY, LOADED], recording.UNLOADED_KV),
        (WINDOW, [NULL, LOADED, LOADED], None),
        (WINDOW, [NULL, NULL, LOADED], recording.UNLOADED_WINDOW),
        (WINDOW | {"sliding_window": BLOCK + 1}, [NULL, NULL, LOADED], None),
        ({"spec": "MambaSpec"}, [NULL, LOADED], None),
        ({"spec": "MambaSpec"}, [LOADED, EMPTY], recording.UNLOADED_STATE),
    ],
)
def test_a_request_is_wrong_only_if_its_first_step_needs_an_empty_block(
    cache, blocks, wrong, tmp_path, caplog
):
    decode = Decode(**cache)
    decode.serve("r", blocks)
    assert decode.misread() == ([wrong] if wrong else [])
    assert len(decode.recorded(trace.Committed)) == 1
    assert len(caplog.messages) == bool(wrong)
    [metrics] = tmp_path.glob("*.prom")
    samples = [line for line in metrics.read_text().splitlines() if not line.startswith("#")]
    assert [int(line.split()[-1]) for line in samples] == [bool(wrong), 1]


def test_a_failed_read_is_not_wrong_and_leaves_its_lease():
    decode = Decode()
    request = decode.plan("r", [EMPTY, LOADED])
    decode.report("r", failed=["r"])
    decode.start(request)
    decode.serve("again")
    assert decode.misread() == []


@pytest.mark.parametrize(("lease", "wrong"), [("p", [recording.SPENT_LEASE]), ("other", [])])
def test_a_lease_serves_one_read(lease, wrong):
    decode = Decode()
    decode.serve("first")
    decode.serve("second", lease=lease)
    assert decode.misread() == wrong


@pytest.mark.parametrize(
    ("names", "reports_between", "wrong"),
    [(("a", "b"), 0, []), (("a", "b"), 1, [recording.SPENT_LEASE]), (("0_a", "1_a"), 1, [])],
    ids=["racing", "late", "samples of one request"],
)
def test_reads_that_overlap_are_wrong_only_if_one_ends_clearly_later(names, reports_between, wrong):
    decode = Decode()
    requests = [decode.plan(name) for name in names]
    decode.report(names[0])
    for _ in range(reports_between):
        decode.report()
    decode.report(names[1])
    decode.start(*requests)
    assert decode.misread() == wrong


def test_two_prompts_in_one_lease_are_both_wrong():
    decode = Decode()
    requests = [decode.plan("a", prompt=1), decode.plan("b", prompt=2)]
    decode.report("a", "b")
    decode.start(*requests)
    assert decode.misread() == [recording.SHARED_LEASE] * 2


@pytest.mark.parametrize(
    ("cached", "supplied", "computed", "more", "cause"),
    [
        (1184, 0, 16, {}, recording.NEEDED_NO_KV),
        (1024, 1024, 176, {}, recording.NEEDED_NO_KV),
        (256, 256, 944, {}, recording.OTHER_CONNECTOR),
        (0, 0, 1200, {"is_asked": False}, recording.LOAD_NOT_ASKED),
        (800, 0, 400, {"is_asked": False}, recording.LOAD_NOT_ASKED),
        (0, 0, 10, {"is_asked": False}, recording.LOAD_NOT_ASKED),
        (0, 0, 1200, {"skips": True}, recording.PROMPT_LOGPROBS),
        (0, 0, 1200, {"tokens": None}, recording.NOT_LOADABLE),
        (0, 0, 63, {}, recording.BELOW_THRESHOLD),
        (0, 0, 1200, {"leased": 63}, recording.BELOW_THRESHOLD),
        (0, 0, 64, {}, recording.LOAD_SKIPPED),
    ],
)
def test_a_request_without_a_read_needed_no_kv_only_if_decode_had_it(
    cached, supplied, computed, more, cause
):
    decode = Decode()
    request = Record(
        request_id="r",
        kv_transfer_params={
            "remote_block_ids": [1],
            "remote_num_tokens": more.get("leased"),
            "do_remote_prefill": more.get("is_asked", True),
        },
        abort_immediately=False,
        skip_reading_external_kv=more.get("skips", False),
        prompt_token_ids=more.get("tokens", [1]),
        prefill_stats=Record(
            num_cached_tokens=cached,
            num_external_cached_tokens=supplied,
            num_prompt_tokens=cached + computed,
        ),
    )
    decode.connector.on_new_request(request)
    decode.start(request)
    assert decode.recorded(trace.Stepped)[-1].cause == cause


def test_a_read_is_recorded_with_its_size():
    decode = Decode()
    decode.serve("r", [CACHED, LOADED, LOADED])
    assert [sized.size_bytes for sized in decode.recorded(recording.Sized)] == [2000]


def test_the_read_of_an_aborted_request_ends_only_when_the_workers_say_so():
    decode = Decode()
    request = decode.plan("r")
    request.status = Record(name="FINISHED_ABORTED")
    decode.connector.request_finished(request, [])
    assert decode.recorded(trace.WriteSettled) == []
    decode.report("r")
    assert [event.ok for event in decode.recorded(trace.WriteSettled)] == [True]
    assert decode.causes() == [recording.ABORTED]


def test_a_request_that_leaves_a_paused_prefill_is_recorded():
    prefill = Decode()
    prefill.scheduler.pause_state.name = "PAUSED_NEW"
    request = Record(request_id="r", kv_transfer_params={"do_remote_decode": True})
    prefill.connector.on_new_request(request)
    request.status = Record(name="FINISHED_ABORTED")
    prefill.connector.request_finished(request, [])
    assert prefill.causes() == [recording.ABORTED]
    assert {event.state for event in prefill.recorded(recording.Sampled)} == {"paused"}


def test_an_unknown_cache_is_named_as_unchecked():
    decode = Decode("NewSpec")
    decode.serve("r", [EMPTY, LOADED])
    assert decode.misread() == []
    assert "NewSpec" in decode.watcher.recorder.files.header.unchecked[-1]


@pytest.mark.parametrize(
    ("status", "counts", "cause"),
    [
        ("FINISHED_ABORTED", {}, recording.ABORTED),
        ("FINISHED_ERROR", {}, recording.READ_FAILED),
        ("FINISHED_ERROR", {"num_failed_handshakes": 1}, recording.HANDSHAKE_FAILED),
    ],
)
def test_a_failed_read_differs_from_an_abort(status, counts, cause):
    decode = Decode()
    request = decode.plan("r")
    request.status = Record(name=status)
    decode.connector.request_finished(request, [])
    decode.report("r", failed=["r"], **counts)
    assert decode.causes() == [cause]


@pytest.mark.parametrize(
    ("expiries", "cause"),
    [(0, None), (1, recording.LEASE_MAY_HAVE_EXPIRED), (2, recording.LEASE_EXPIRED)],
)
def test_one_expiry_is_not_taken_for_that_of_two_old_leases(expiries, cause, monkeypatch):
    monkeypatch.setattr(NixlPullConnectorScheduler, "_kv_lease_duration", 0)
    engine = Decode()
    for name in "ab":
        engine.connector.request_finished(Record(request_id=name, prompt_token_ids=[1]), [1])
    engine.report(sent="ab", num_kv_expired_reqs=expiries)
    assert engine.causes() == ([cause] * 2 if cause else [])


def test_the_check_goes_on_while_nothing_can_be_written(tmp_path, caplog):
    decode = Decode()
    decode.watcher.recorder.files.folder = tmp_path / "file" / "watch"
    (tmp_path / "file").touch()
    decode.watcher.recorder.flush()
    [counts] = tmp_path.glob("*.prom")
    counts.with_suffix(".tmp").symlink_to("/dev/full")
    decode.serve("r", [EMPTY, LOADED])
    decode.watcher.recorder.flush()
    assert re.search(rf"^{vllm_metrics.WRONG}\S+ 1$", counts.read_text(), re.MULTILINE)
    assert "loses events" in caplog.messages[0]
    assert "request 'r' may decode from wrong KV" in caplog.messages[1]


def test_a_restored_checkpoint_is_recorded_under_its_new_id(tmp_path):
    decode = Decode()
    decode.watcher.recorder.start()
    decode.connector.checkpoint_prepare()
    decode.connector.checkpoint_restore()
    decode.watcher.recorder.close()
    assert {header.node for header in checked(tmp_path).ranks.values()} == {"decode", "restored"}


def test_the_frontend_counts_only_a_file_that_an_engine_still_writes(tmp_path):
    predecessor = Decode()
    predecessor.serve("r", [EMPTY, LOADED])
    predecessor.watcher.recorder.flush()
    [path] = tmp_path.glob("*.prom")
    file = vllm_metrics.EngineFile(path)
    file.update()
    assert (file.counts, file.is_missing) == ({}, True)
    successor = Decode()
    successor.serve("r")
    successor.watcher.recorder.flush()
    file.update()
    assert (file.counts[vllm_metrics.WRONG], file.counts[vllm_metrics.CHECKED]) == (0, 1)
    assert not file.is_missing


def test_another_connector_is_refused():
    scheduler = Decode().scheduler
    scheduler.connector = Record(connector_scheduler=object())
    with pytest.raises(NotWatchable):
        Watcher(scheduler)
