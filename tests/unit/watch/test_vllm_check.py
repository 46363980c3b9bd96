"""vLLM's inline check, on a stand-in for the parts of the scheduler that it reads."""

import sys
from types import SimpleNamespace as Record

import pytest

from kvpoll.engines.watch import recording
from kvpoll.engines.watch.recorder.recorder import NotWatchable
from kvpoll.engines.watch.recorder.vllm import Watcher
from kvpoll.judge import Trace
from kvpoll.spec import trace

BLOCK = 16
LOADED, CACHED, EMPTY, NULL = "loaded", "cached", "empty", "null"


class NixlPullConnectorScheduler:
    engine_id = "decode"
    _kv_lease_duration = decoder_kv_blocks_ttl = 30

    def __init__(self):
        self._reqs_need_recv = {}

    def on_new_request(self, request): ...
    def update_state_after_alloc(self, request, blocks, num_external_tokens): ...
    def update_connector_output(self, output): ...
    def request_finished(self, request, blocks):
        return False, None


class Decode:
    """A watched scheduler with one cache group, whose spec has this class name."""

    def __init__(self, spec="FullAttentionSpec", **window):
        self.connector = NixlPullConnectorScheduler()
        self.tables = {}
        group = Record(kv_cache_spec=type(spec, (), {"block_size": BLOCK})(), layer_names=["0"])
        manager = Record(block_size=BLOCK, get_num_skipped_tokens=lambda tokens: 0, **window)
        parallel = Record(
            data_parallel_size=1, data_parallel_index=0, decode_context_parallel_size=1
        )
        self.scheduler = Record(
            connector=Record(connector_scheduler=self.connector),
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

    def report(self, *read, failed=()):
        """The workers report the reads that have ended."""
        output = Record(
            finished_recving=read, failed_recving=failed, finished_sending=(), invalid_block_ids=()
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
        assert recorder.is_on
        recorder.flush()
        [path] = recorder.files.folder.glob("*.jsonl")
        return [event for event in Trace(str(path)) if isinstance(event, kind)]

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


def test_an_unknown_cache_is_named_as_unchecked():
    decode = Decode("NewSpec")
    decode.serve("r", [EMPTY, LOADED])
    assert decode.misread() == []
    assert "NewSpec" in decode.watcher.recorder.files.header.unchecked[-1]


def test_another_connector_is_refused():
    scheduler = Decode().scheduler
    scheduler.connector = Record(connector_scheduler=object())
    with pytest.raises(NotWatchable):
        Watcher(scheduler)
