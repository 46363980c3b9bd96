"""Whatever an engine has changed, a function that the watcher has wrapped behaves as before."""

import logging
import pickle
import sys
from types import SimpleNamespace as Record

import pytest

from kvpoll.engines.sglang import hooks
from kvpoll.engines.vllm.patches import PATCHES
from kvpoll.engines.watch.recorder import sglang, statuses, vllm
from kvpoll.spec.vocabulary import POLL_NUMBERS

AXES = ("system_dp", "attn_dp", "pp", "attn_cp", "attn_tp")


class Unreadable:
    """An argument or a result of a type that the watcher knows nothing about."""

    def _refuse(self, *arguments):
        raise RuntimeError("changed")

    __getattr__ = __bool__ = __eq__ = __iter__ = __str__ = __int__ = __hash__ = _refuse


@pytest.fixture(autouse=True)
def _engine(tmp_path, monkeypatch):
    monkeypatch.setenv("KVPOLL_WATCH", str(tmp_path))
    monkeypatch.setitem(sys.modules, "sglang", Record(__version__="1.0.2"))
    monkeypatch.setattr(sglang.Rank, "here", None)
    yield
    if sglang.Rank.here:
        sglang.Rank.here.recorder.close()


def created_manager(**more):
    manager = Record(
        disaggregation_mode=Record(value="prefill"),
        local_ip="here",
        rank_port=1,
        server_args=Record(nnodes=1, port=30000),
        request_status={},
        **{f"{axis}_rank": 0 for axis in AXES},
        **{f"{axis}_size": 1 for axis in AXES},
    )
    for name, make in more.items():
        setattr(manager, name, make(manager))
    sglang._create_manager("nixl", lambda manager: None, manager)
    return manager


def assert_passes_on(hook):
    result = Unreadable()
    error = KeyError("the engine's own")

    def fail(*arguments, **keywords):
        raise error

    for count in range(5):
        for keywords in ({}, {"original": 1, "new": Unreadable()}):
            given = [Unreadable() for _ in range(count)]
            assert hook(lambda *arguments, **keywords: result, *given, **keywords) is result
            with pytest.raises(KeyError) as raised:
                hook(fail, *given, **keywords)
            assert raised.value is error


@pytest.mark.parametrize("backend", sglang.BACKENDS)
def test_sglangs_functions_take_and_return_anything(backend):
    created_manager()
    writes = {f"{hooks.PACKAGE}.{name}" for name in hooks.WAIT_FOR_WRITE[backend]}
    points = sglang._points(backend, writes)
    assert set(hooks.WAIT_FOR_WRITE[backend]) < points.keys()
    for hook in points.values():
        assert_passes_on(hook)
    assert sglang.Rank.here.recorder.has_failed, "the recording has a gap"
    assert_passes_on(lambda *given, **more: sglang._create_manager(backend, *given, **more))


@pytest.mark.parametrize("hook", [vllm._create_metrics, vllm._create_scheduler])
def test_vllms_constructors_take_anything(hook, caplog):
    assert_passes_on(hook)
    assert "kvpoll watch is off, and the server goes on" in caplog.text


def test_a_method_that_has_become_a_value_is_not_wrapped():
    side = Record(on_new_request=False)
    with pytest.raises(TypeError, match="is no function"):
        PATCHES.around(side, f"{vllm.OBSERVED}.on_new_request", print)
    assert side.on_new_request is False


def test_a_status_table_that_another_object_holds_is_not_replaced(caplog):
    manager = created_manager(listener=lambda manager: Record(table=manager.request_status))
    manager.request_status[7] = POLL_NUMBERS["Success"]
    assert manager.listener.table == {7: POLL_NUMBERS["Success"]}
    assert "watch is off, and the server goes on: the manager shares its table" in caplog.text


def test_an_observed_status_table_stores_anything_and_can_be_sent():
    table = created_manager().request_status
    table[7] = poll = Unreadable()
    assert table.pop(7) is poll
    table[8] = POLL_NUMBERS["Success"]
    assert pickle.loads(pickle.dumps(table)) == {8: POLL_NUMBERS["Success"]}


def test_a_pipelines_table_keeps_its_keywords():
    class Store:
        __setitem__ = __contains__ = None

        def pop(self, key, default=None):
            return default

    assert statuses.observed(Store(), print).pop(key=7, default=1) == 1


def test_a_log_message_that_cannot_be_read_is_passed_on():
    record = logging.makeLogRecord(
        {"levelno": logging.ERROR, "funcName": sglang.LOOKING_UP, "msg": Unreadable()}
    )
    assert sglang._keep_error(record)
