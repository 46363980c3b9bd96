"""Confirms a race of SGLang 1.0.1 with real processes, threads, ZeroMQ and Mooncake.

Nothing of the fuzzer runs here. The only change is that prefill's bootstrap thread waits at the
entry of one function, which is a point at which CPython can switch threads.
"""

import threading

import pytest

from kvpoll.testing.backend_cluster import Cluster, Request, until
from kvpoll.testing.sglang_backends import Mooncake


class Preempted(Mooncake):
    """The ranks are other processes, so files carry the signals."""

    def __init__(self, folder):
        self.held = folder / "held"
        self.resumed = folder / "resumed"
        self.error = folder / "error"

    def make_manager(self, kv_args, mode, server_args):
        threading.setprofile(self._hold)
        threading.excepthook = lambda raised: self.error.write_text(repr(raised.exc_value))
        return super().make_manager(kv_args, mode, server_args)

    def _hold(self, frame, event, argument):
        if event == "call" and frame.f_code.co_name == "_on_transfer_info_ready":
            self.held.touch()
            until(self.resumed.exists, self.limit_s)


@pytest.fixture
def held(tmp_path):
    """Yield a request whose pages prefill's bootstrap thread has just received."""
    suite = Preempted(tmp_path)
    cluster = Cluster(suite, tmp_path)
    try:
        cluster.start("bootstrap", "prefill", "decode")
        request = Request(cluster, room=1).open().publish()
        assert until(suite.held.exists, suite.limit_s)
        yield request
    finally:
        cluster.kill(*cluster.processes)


def test_an_abort_after_the_thread_has_continued_is_harmless(held):
    held.cluster.suite.resumed.touch()
    held.wait("prefill", "WaitingForInput")
    held.call("prefill", "abort")
    held.clear("prefill")
    Request(held.cluster, room=2).serve()


def test_an_abort_meanwhile_ends_the_thread_and_prefill_serves_no_more(held):
    suite = held.cluster.suite
    held.call("prefill", "abort")
    held.clear("prefill")
    suite.resumed.touch()
    with pytest.raises(AssertionError, match=r"prefill is (Bootstrapping|Failed)"):
        Request(held.cluster, room=2).serve()
    assert suite.error.read_text() == "KeyError(1)"
