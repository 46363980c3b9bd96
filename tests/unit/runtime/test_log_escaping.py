"""Text from a client or a peer stays on its own log line."""

from __future__ import annotations

import logging

import pytest
from support.endpoint_stage import LAYOUT, Stage
from support.waiting import LIMIT_S

from kvpoll.runtime import DecodeEndpoint, KVPoll, Settings

FORGED = "é\r\nERROR forged\x1b[2J\x85\u2028\u202e %s"
ESCAPED = r"é\r\nERROR forged\x1b[2J\x85\u2028\u202e %s"


def test_a_request_id_is_escaped_in_the_text_and_intact_in_the_fields(
    caplog: pytest.LogCaptureFixture,
) -> None:
    with (
        DecodeEndpoint(Settings(LAYOUT)) as decode,
        decode.admit(5, "no address", rid=FORGED) as transfer,
    ):
        assert transfer.wait(timeout_s=LIMIT_S) == KVPoll.Failed
    (record,) = [each for each in caplog.records if "event=failed" in each.getMessage()]
    assert f"rid={ESCAPED} " in record.getMessage()
    assert record.kvpoll["rid"] == FORGED


def test_a_failure_that_an_engine_may_log_has_one_line() -> None:
    with Stage() as stage:
        source, target = stage.ready()
        with source, target:
            source.abort(f"aborted: {FORGED}")
            assert target.wait(timeout_s=LIMIT_S) == KVPoll.Failed
            assert target.failure.endswith(ESCAPED)


@pytest.mark.parametrize("name", ["kvpoll", "kvpoll.engines.sglang.backend", "vllm.kvpoll"])
def test_messages_and_exceptions_of_every_logger_are_escaped(
    name: str, caplog: pytest.LogCaptureFixture
) -> None:
    try:
        raise RuntimeError(FORGED) from ValueError(FORGED)
    except RuntimeError:
        logging.getLogger(name).exception("request %s", FORGED)
    lines = logging.Formatter().format(caplog.records[0]).splitlines()
    assert "Traceback (most recent call last):" in lines
    assert [line for line in lines if "forged" in line] == [
        f"request {ESCAPED}",
        f"ValueError: {ESCAPED}",
        f"RuntimeError: {ESCAPED}",
    ]


@pytest.mark.parametrize("name", ["vllm", "kvpoller"])
def test_other_loggers_are_left_alone(name: str, caplog: pytest.LogCaptureFixture) -> None:
    logging.getLogger(name).error("%s", FORGED)
    assert caplog.messages == [FORGED]
