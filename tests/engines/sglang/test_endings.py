"""Wherever one SGLang server ends a request, the other ends it too. No router cancels anything, and
the timeouts are SGLang's 300 s.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

if find_spec("sglang") is None:
    pytest.skip("needs SGLang: make test-adapter ENGINE=sglang", allow_module_level=True)

from engines.sglang.support.legs import has_traced
from engines.sglang.support.rejections import (
    ASKED,
    BAD_REQUEST,
    IN_THE_API,
    IN_THE_SCHEDULER,
    NOT_SERVED,
    SAMPLING,
    SOON_S,
    TOO_LONG,
    held,
    other_leg,
    post,
    statuses,
)
from support.waiting import until

from kvpoll.harness.servers.server import running
from kvpoll.harness.servers.sglang import SGLangPair


@contextmanager
def serving(
    model: Path, folder: Path, prefill: Sequence[str] = (), decode: Sequence[str] = ()
) -> Iterator[Any]:
    flags = [
        "--max-total-tokens",
        "2048",
        "--abort-on-priority-when-disabled",
        "--api-key",
        "sesame",
    ]
    arguments = {"prefill": [*flags, *prefill], "decode": [*flags, *decode]}
    with running(SGLangPair(model, folder, arguments=arguments, has_single=False)) as found:
        assert statuses(found, found.meeting()) == [200, 200]
        yield found


@pytest.mark.ci
@pytest.mark.parametrize("side", ["prefill", "decode"])
@pytest.mark.parametrize("place", IN_THE_SCHEDULER)
def test_a_rejection_in_the_scheduler_ends_the_other_leg(pair: Any, place: str, side: str) -> None:
    assert other_leg(pair, side, IN_THE_SCHEDULER[place]) == (
        NOT_SERVED if place == "priority" else BAD_REQUEST
    )


@pytest.mark.ci
@pytest.mark.parametrize("side", ["prefill", "decode"])
@pytest.mark.parametrize("place", IN_THE_API)
def test_a_rejection_in_the_api_ends_the_other_leg(pair: Any, place: str, side: str) -> None:
    assert other_leg(pair, side, IN_THE_API[place]) == BAD_REQUEST


@pytest.mark.ci
def test_a_batch_that_the_api_rejects_in_the_middle_ends_all_other_legs(pair: Any) -> None:
    meetings = pair.meeting(), pair.meeting()
    batch = {name: [each[name] for each in meetings] for name in meetings[0]}
    with ThreadPoolExecutor(2) as pool:
        waiting = [pool.submit(post, pair.prefill, each) for each in meetings]
        until(
            lambda: all(
                has_traced(pair.folder, "prefill", room) for room in batch["bootstrap_room"]
            )
        )
        assert post(pair.decode, batch | {"input_ids": [ASKED, TOO_LONG]}).status_code == 400
        assert "bad_request" in waiting[1].result(SOON_S).text
        assert any(cause in waiting[0].result(SOON_S).text for cause in ("aborted", "bad_request"))


@pytest.mark.ci
@pytest.mark.parametrize(("first", "second"), [("decode", "prefill"), ("prefill", "decode")])
def test_retries_are_served_in_the_room_of_a_request_that_was_refused_early(
    pair: Any, first: str, second: str
) -> None:
    meeting, (early, late) = pair.meeting(), (getattr(pair, first), getattr(pair, second))
    assert post(early, meeting | {"input_ids": TOO_LONG}).status_code == 400
    until(lambda: has_traced(pair.folder, "prefill", meeting["bootstrap_room"]))
    assert "bad_request" in post(late, meeting).text
    for one, other in ((early, late), (early, late), (late, early)):
        with ThreadPoolExecutor(1) as pool:
            waiting = pool.submit(post, one, meeting)
            time.sleep(0.3)
            assert post(other, meeting).ok and waiting.result().ok


@pytest.mark.ci
def test_a_call_without_the_api_key_ends_nothing(model: Path, tmp_path: Path) -> None:
    with serving(model, tmp_path) as pair, ThreadPoolExecutor(1) as pool:
        meeting = pair.meeting()
        waiting = pool.submit(post, pair.decode, meeting)
        until(lambda: held(pair.decode))
        assert post(pair.prefill, meeting, {}).status_code == 401
        assert post(pair.prefill, meeting | {"route": "health/generate"}, {}).status_code in (
            401,
            404,
        )
        assert post(pair.prefill, meeting).ok and waiting.result().ok


ROWS = {
    "128 top logprobs": ({"return_logprob": True, "top_logprobs_num": 128}, 200),
    "129 top logprobs": ({"return_logprob": True, "top_logprobs_num": 129}, 400),
    "prompt logprobs": (
        {"return_logprob": True, "logprob_start_len": 0, "top_logprobs_num": 2},
        200,
    ),
    "logprobs of tokens": ({"return_logprob": True, "token_ids_logprob": list(range(200))}, 200),
    "no tokens": ({"sampling_params": {"max_new_tokens": 0}}, 200),
    "beams": ({"sampling_params": SAMPLING | {"beam_width": 2}}, 400),
    "largest room": ({"bootstrap_room": 2**63 - 1}, 200),
    "room above the row's": ({"bootstrap_room": 2**63}, 400),
    "room above kvpoll's": ({"bootstrap_room": 2**64}, 400),
    "negative room": ({"bootstrap_room": -1}, 400),
    "no room": ({"bootstrap_room": None}, 400),
}
"""Fields that reach the transfer or its metadata row, and the status of both legs."""


def still_serves(pair: Any) -> None:
    assert statuses(pair, pair.meeting()) == [200, 200]
    until(lambda: not held(pair.prefill) and not held(pair.decode), limit_s=SOON_S)


@pytest.mark.ci
@pytest.mark.parametrize("name", ROWS)
def test_no_field_ends_a_server(pair: Any, name: str) -> None:
    fields, status = ROWS[name]
    assert statuses(pair, pair.meeting() | fields) == [status] * 2
    still_serves(pair)


@pytest.mark.ci
@pytest.mark.parametrize(
    "fields", [{"bootstrap_host": None}, {"bootstrap_host": ""}, {"bootstrap_port": -1}], ids=str
)
def test_no_address_ends_decode(pair: Any, fields: dict[str, Any]) -> None:
    answer = post(pair.decode, pair.meeting() | fields)
    assert answer.status_code == 400 and "bad_address" in answer.text
    still_serves(pair)


@pytest.mark.ci
def test_an_overflow_that_was_not_foreseen_ends_no_server(pair: Any) -> None:
    """SGLang's fake backend fills the row too, and has no sender that could refuse the request."""
    post(pair.prefill, pair.meeting() | {"bootstrap_host": "2.2.2.2"} | ROWS["129 top logprobs"][0])
    still_serves(pair)


@pytest.mark.ci
@pytest.mark.parametrize(
    ("kind", "is_open", "ends"), [("abort", True, 1), ("abort", False, 0), ("length", True, 0)]
)
def test_a_transfer_that_sglang_leaves_open_ends_with_the_answer(
    kind: str, is_open: bool, ends: int
) -> None:
    from kvpoll.engines.sglang import endings, hooks, transfers

    transfer = mock.Mock(transfers.Sender, is_open=is_open)
    req = SimpleNamespace(rid="r", finished_reason=SimpleNamespace(to_json=lambda: {"type": kind}))
    endings.Endings(lambda req: transfer).hooks[hooks.STREAM_OUTPUT](mock.Mock(), None, [req])
    assert transfer.give_up.call_args_list == [mock.call("aborted")] * ends


class TestParallel:
    """One DP rank speaks for a request that the API has rejected, with all its TP ranks
    and stages.
    """

    @pytest.fixture(scope="class", params=["follow_bootstrap_room", "round_robin", "pipeline"])
    def pair(
        self, request: Any, model: Path, tmp_path_factory: pytest.TempPathFactory
    ) -> Iterator[Any]:
        sizes = ["--dp-size", "2", "--load-balance-method", request.param], ["--tp-size", "2"]
        if request.param == "pipeline":
            sizes = ["--pp-size", "2"], ["--pp-size", "2"]
        with serving(model, tmp_path_factory.mktemp("pair"), *sizes) as found:
            yield found

    @pytest.mark.parametrize("side", ["prefill", "decode"])
    @pytest.mark.parametrize(
        "wrong", [IN_THE_API["context length"], IN_THE_SCHEDULER["pool"]], ids=["api", "pool"]
    )
    @pytest.mark.parametrize("dp", [0, 1])
    def test_a_rejection_ends_the_other_leg(
        self, pair: Any, wrong: dict[str, Any], side: str, dp: int
    ) -> None:
        assert (
            other_leg(pair, side, wrong, pair.meeting()["bootstrap_room"] // 2 * 2 + dp)
            == BAD_REQUEST
        )

    def test_a_request_without_a_room_ends_no_dp_controller(self, pair: Any) -> None:
        assert post(pair.prefill, pair.meeting() | {"bootstrap_room": None}).status_code == 400
        still_serves(pair)
