"""A failure cause can hold a client's text. None may break what reports it."""

import json

import pytest
from prometheus_client.parser import text_string_to_metric_families
from support.endpoint_stage import LIMIT_S, Stage, over

from kvpoll.runtime import KVPoll

CAUSES = [
    json.loads(r'"no model named \ud800"'),
    json.loads(r'"aborted: \udfff"'),
    'two\nlines, a "quote" and a \\',
    "\0",
    "é" * 100_000,
    "",
]


def counted(endpoint):
    endpoint.waiting_for_rows()  # This waits for the endpoint's thread.
    families = text_string_to_metric_families(endpoint.metrics.text().decode())
    [transfers] = [family for family in families if family.name == "kvpoll_transfers"]
    return {sample.labels["cause"]: sample.value for sample in transfers.samples}


@pytest.mark.parametrize("cause", CAUSES, ids=lambda cause: ascii(cause[:20]))
def test_a_cause_is_counted_and_reaches_the_peer(cause, tmp_path):
    traces = {side: {"trace": str(tmp_path / f"{side}.jsonl")} for side in ("prefill", "decode")}
    with Stage(**traces) as stage:
        stage.decode.note_failure(cause)
        for aborts_on_prefill in (True, False):
            source, target = stage.ready()
            (source if aborts_on_prefill else target).abort(cause)
            assert {each.wait(timeout_s=LIMIT_S) for each in (source, target)} == {KVPoll.Failed}
            over(source, target)
        stage.served()
        for endpoint, failures in ((stage.prefill, 2), (stage.decode, 3)):
            counts = counted(endpoint)
            assert counts.pop("ok") == 1 and sum(counts.values()) == failures
            assert max(map(len, counts)) <= 300
            assert endpoint.host.loop.failed.total() == 0
            json.dumps(endpoint.health(), ensure_ascii=False).encode()


def test_printable_text_stays_as_it_is():
    with Stage() as stage:
        stage.decode.note_failure("no model named é")
        assert counted(stage.decode)["no model named é"] == 1
