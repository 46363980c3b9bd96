"""An exception in the SGLang adapter costs at most one request. The servers are real, and only one
of their two ranks raises (``raising_sglang``), so a rank that skipped a collective would hang the
test.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from importlib.metadata import version
from importlib.util import find_spec
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

if find_spec("sglang") is None:
    pytest.skip("needs SGLang: make test-adapter ENGINE=sglang", allow_module_level=True)

import requests
from engines.sglang.support.legs import ADMIN_KEY, administer, leg, metric
from engines.support.asking import answered, is_free
from support.waiting import until

from kvpoll.harness.servers.server import prompt, running
from kvpoll.harness.servers.sglang import SGLangPair
from kvpoll.runtime import Layout

COUNT = 4
ASKED = prompt(40)
ROOMS = count(880001)


@contextmanager
def serving(model: Path, folder: Path, dimension: str) -> Iterator[Any]:
    """A pair with two ranks on each side. ``wanted`` is its answer to ASKED without a fault."""
    flags = [f"--{dimension}-size", "2", "--enable-metrics"]
    arguments = {"prefill": flags, "decode": [*flags, *ADMIN_KEY]}
    # If one side cannot even admit a request, the other one learns of it only by a timeout.
    variables = {f"SGLANG_DISAGGREGATION_{name}_TIMEOUT": "5" for name in ("BOOTSTRAP", "WAITING")}
    more = {
        "mistake": "engines.sglang.injected.raising_sglang",
        "variables": variables,
        "arguments": arguments,
        "has_single": False,
    }
    with running(SGLangPair(model, folder, **more)) as found:
        found.dimension, found.wanted = dimension, answered(found, ASKED, COUNT)
        assert isinstance(found.wanted, list)
        yield found


@contextmanager
def raising(pair: Any, side: str, name: str, ranks: tuple[int, ...] = (1,)) -> Iterator[None]:
    """Make a function raise during the block. Afterwards the pair must serve again, and hold no
    pages.
    """
    files, raised = (
        [pair.folder / f"raise.{side}.{rank}.{name}" for rank in ranks],
        pair.folder / f"raised.{name}",
    )
    raised.unlink(missing_ok=True)
    for each in files:
        each.touch()
    try:
        yield
        until(raised.exists)
    finally:
        for each in files:
            each.unlink(missing_ok=True)
    assert answered(pair, ASKED, COUNT) == pair.wanted
    assert is_free(pair.prefill, 20) and is_free(pair.decode, 20)


def internal_errors(pair: Any, side: str, rank: int) -> float:
    """The count of one rank. Others, also on the other side, count the request too, unless their
    part had succeeded.

    Each rank exports once a second on its own clock, so this waits for an export that begins after
    the call.
    """
    (asked := pair.folder / f"export.{side}.{rank}.metrics").touch()
    until(lambda: not asked.exists())
    series = f'kvpoll_transfers_total{{cause="internal_error",node="[^"]*/{pair.dimension}{rank}'
    return metric(getattr(pair, side).url, series)


def fails_as_internal_error(pair: Any, side: str, name: str, rank: int) -> None:
    """Send a request while a function raises. The client, the log and the counter of that side must
    show why.
    """
    server, room = getattr(pair, side), next(ROOMS)
    before = internal_errors(pair, side, rank)
    with raising(pair, side, name, (rank,)), ThreadPoolExecutor(2) as pool:
        legs = {
            each: pool.submit(leg, pair, each, ASKED, COUNT, **pair.meeting(room))
            for each in pair.servers
        }
        error = legs[server].result()
    assert (
        f"internal_error: RuntimeError: injected into {name}" in error
        or "another pipeline stage" in error
    )
    assert f"internal_error in room {room}" in server.log.read_text()
    assert internal_errors(pair, side, rank) == before + 1


class TestTensorParallel:
    @pytest.fixture(scope="class")
    def pair(self, model: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
        with serving(model, tmp_path_factory.mktemp("pair"), "tp") as found:
            yield found

    @pytest.mark.parametrize(
        ("side", "name"),
        [
            *(
                ("prefill", name)
                for name in ("admit", "watch", "prompt_digest", "poll", "start_reading", "send")
            ),
            *(
                ("decode", name)
                for name in ("admit", "watch", "poll", "publish", "write", "commit")
            ),
        ],
    )
    def test_an_exception_fails_only_its_request(self, pair: Any, side: str, name: str) -> None:
        fails_as_internal_error(pair, side, name, rank=1)

    @pytest.mark.parametrize(
        ("side", "name"),
        [
            ("prefill", "_total_bytes"),
            ("prefill", "progressed"),
            ("prefill", "release"),
            ("decode", "release"),
        ],
    )
    def test_an_exception_outside_the_transfer_fails_nothing(
        self, pair: Any, side: str, name: str
    ) -> None:
        with raising(pair, side, name):
            assert answered(pair, ASKED, COUNT) == pair.wanted
        assert f"injected into {name}" in getattr(pair, side).log.read_text()

    def test_the_thread_that_exports_metrics_goes_on_after_an_exception(self, pair: Any) -> None:
        ok = 'kvpoll_transfers_total{cause="ok"'
        with raising(pair, "decode", "snapshot", (0, 1)):
            until(
                lambda: (
                    pair.decode.log.read_text().count("internal_error while exporting metrics") == 2
                )
            )
            before = metric(pair.decode.url, ok)
        until(lambda: metric(pair.decode.url, ok) >= before + 2)

    @pytest.mark.parametrize("name", ["abort", "pages_free", "copy", "free_in_group"])
    def test_an_exception_during_an_abort_loses_no_pages(self, pair: Any, name: str) -> None:
        with raising(pair, "decode", name), ThreadPoolExecutor(1) as pool:
            answer = pool.submit(leg, pair, pair.decode, ASKED, COUNT, rid=name, **pair.meeting())
            until(pair.decode.held)
            administer(pair.decode, "abort_request", rid=name)
            assert "aborted" in answer.result()
            if name in ("pages_free", "free_in_group"):
                until((pair.folder / f"raised.{name}").exists)
                assert pair.decode.held() == 48, (
                    "pages that are not known to be free stay quarantined"
                )
        assert f"injected into {name}" in pair.decode.log.read_text()

    def test_an_exception_in_the_recompute_thread_fails_the_retracted_request(
        self, pair: Any
    ) -> None:
        url, before = pair.decode.url, internal_errors(pair, "decode", 0)
        with raising(pair, "decode", "_post", (0,)), ThreadPoolExecutor(1) as pool:
            pair.decode.slow_down(0.1)
            answer = pool.submit(answered, pair, ASKED, 200)
            until(
                lambda: requests.get(f"{url}/v1/loads", timeout=30).json()["loads"][0][
                    "num_running_reqs"
                ]
            )
            administer(pair.decode, "pause_generation", mode="retract")
            administer(pair.decode, "continue_generation")
            pair.decode.slow_down(0)
            assert "internal_error: RuntimeError: injected into _post" in answer.result()
        assert internal_errors(pair, "decode", 0) == before + 1


@pytest.mark.skipif(version("sglang") == "0.5.21", reason="pipelines are refused")
class TestPipelineParallel:
    @pytest.fixture(scope="class")
    def pair(self, model: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
        with serving(model, tmp_path_factory.mktemp("pair"), "pp") as found:
            yield found

    @pytest.mark.parametrize("side", ["prefill", "decode"])
    @pytest.mark.parametrize(
        ("name", "stage"), [("poll", 1), ("report", 1), ("collect", 0), ("merge", 0)]
    )
    def test_an_exception_fails_only_its_request(
        self, pair: Any, side: str, name: str, stage: int
    ) -> None:
        fails_as_internal_error(pair, side, name, stage)


@pytest.mark.skipif(version("sglang") == "0.5.21", reason="pipelines are refused")
def test_the_tp_ranks_of_stage_0_keep_one_verdict_when_only_one_of_them_raises(
    model: Path, tmp_path: Path
) -> None:
    arguments = {
        "prefill": ["--tp-size", "2", "--pp-size", "2", "--enable-metrics"],
        "decode": ["--enable-metrics"],
    }
    more = {"arguments": arguments, "has_single": False}
    with running(
        SGLangPair(model, tmp_path, mistake="engines.sglang.injected.raising_sglang", **more)
    ) as pair:
        pair.wanted = answered(pair, ASKED, COUNT)
        assert isinstance(pair.wanted, list)
        with raising(pair, "prefill", "merge"):
            assert re.search("internal_error|another pipeline stage", answered(pair, ASKED, COUNT))


def test_an_exception_in_the_page_number_thread_fails_its_request_and_the_thread_goes_on() -> None:
    """Only servers on a GPU have this thread, so the endpoint is a double."""
    from kvpoll.engines.sglang.backend import Sender
    from kvpoll.engines.sglang.groups import Pages, Source

    broken, working = (mock.Mock(wanted_by_group={"": 1}, failure=None) for _ in range(2))
    broken.send.side_effect = broken.abort.side_effect = RuntimeError("injected")
    endpoint = mock.Mock(admit=mock.Mock(side_effect=[broken, working]))
    rows = SimpleNamespace(start_reading=lambda row: lambda: (b"", b""))
    with ThreadPoolExecutor(1) as copies:
        manager = SimpleNamespace(
            endpoint=endpoint, prefill_dp=None, index_waiter=copies, rows=rows, weights=mock.Mock()
        )
        manager.causes, manager.streams = (
            mock.Mock(),
            SimpleNamespace(before_send=lambda given: "the last launch"),
        )
        manager.pages = Pages(Layout((0,), 9, 1, 1, 1), [Source(None)])
        manager.openings = mock.Mock()
        first, second = Sender(manager, "", 1), Sender(manager, "", 2)
        for sender in (first, second):
            sender.init(1, 0)
            sender.send([5])
    assert (first.poll(), first.cause, broken.release.call_count) == (
        0,
        "internal_error: RuntimeError: injected",
        1,
    )
    assert second.cause is None and working.send.call_args.args == ((5,), True)
    assert working.send.call_args.kwargs["after"] == "the last launch"


def test_an_argument_of_a_newer_sglang_fails_the_request_by_name() -> None:
    from kvpoll.engines.sglang.backend import Receiver, Sender

    transfer = mock.Mock(failure=None)
    manager = mock.Mock(**{"endpoint.admit.return_value": transfer})
    sender, receiver = Sender(manager, "", 1), Receiver(manager, "", 1)
    sender.send([5], new=True)
    receiver.send_metadata([5], new=True)
    assert (
        sender.cause
        == receiver.cause
        == "internal_error: TypeError: SGLang passed the unknown argument new"
    )
    assert not transfer.send.called and not transfer.publish.called


def test_a_quarantined_release_that_raises_spares_the_others_and_sglangs_leak_check() -> None:
    """An idle scheduler that misses pages exits."""
    from kvpoll.engines.sglang import hooks
    from kvpoll.engines.sglang.quarantine import Quarantine

    quarantine, release = Quarantine(None), mock.Mock(side_effect=[RuntimeError("injected"), None])
    for _ in range(2):
        quarantine.watch(
            req := mock.Mock(), SimpleNamespace(needs_quarantine=True, pages_free=True)
        )
        quarantine.hooks[hooks.RELEASE_KV](release, req, mock.Mock(claim_kv_row=lambda req: False))
    with mock.patch("torch.distributed.get_world_size", return_value=1):
        quarantine.release_free()
        quarantine.release_free()
    assert release.call_count == 2
    assert not quarantine.hooks[hooks.IS_FULLY_IDLE](lambda *_: True, None)
