"""The result files of AIPerf, Dynamo and vLLM's benchmark play as workloads."""

import json

import pytest

from kvpoll.sim.inputs.workload import WorkloadFile
from kvpoll.spec.source import BadInput

START_MS = 1_790_000_000_000
EXPECTED = [(0.0, 900, 40), (1.5, 300, 1)]


def aiperf(at_ms, **metrics):
    return {
        "metadata": {"request_start_ns": (START_MS + at_ms) * 10**6, "record_processor_id": "p"},
        "metrics": {name: {"value": value, "unit": "tokens"} for name, value in metrics.items()},
    }


def dynamo(at_ms, **request):
    return {
        "schema": "dynamo.request.trace.v1",
        "event_type": "request_end",
        "event_time_unix_ms": START_MS + 9000 - at_ms,
        "request": {"request_received_ms": START_MS + at_ms, **request},
    }


AIPERF = [
    aiperf(-500),
    aiperf(1500, input_sequence_length=300, output_sequence_length=1),
    aiperf(700) | {"metrics": None},
    aiperf(0, input_sequence_length=900, output_sequence_length=40),
]
DYNAMO = [
    {"schema": "dynamo.request.trace.v1", "event_type": "tool_end", "event_time_unix_ms": START_MS},
    dynamo(1500, replay={"input_length": 300}),
    dynamo(0, input_tokens=900, output_tokens=40),
]
ENVELOPED = [{"timestamp": number, "event": each} for number, each in enumerate(DYNAMO)]
VLLM = {"start_times": [12.0, 13.5], "input_lens": [900, 300], "output_lens": [40, 0]}


@pytest.fixture(params=[None, 2], ids=["lines", "indented"])
def played(request, tmp_path):
    def play(records, **options):
        path = tmp_path / "results"
        path.write_text("\n".join(json.dumps(each, indent=request.param) for each in records))
        return WorkloadFile(path, **options).played(until_s=10)

    return play


@pytest.mark.parametrize(
    ("records", "skipped", "time"),
    [
        (AIPERF, 2, "metadata.request_start_ns"),
        (DYNAMO, 1, "request.request_received_ms"),
        (ENVELOPED, 1, "event.request.request_received_ms"),
        ([VLLM], 0, "start_times"),
    ],
)
def test_a_result_file_needs_no_option(played, records, skipped, time):
    found = played(records)
    assert [arrival[:3] for arrival in found.arrivals] == EXPECTED
    assert (found.without_request, found.rows) == (skipped, 2 + skipped)
    assert f"time, prompt and output from {time}, " in str(found)
    assert "after the end" not in str(found)


def test_a_request_that_failed_is_played(played):
    found = played([AIPERF[-1], aiperf(1500, error_isl=300)])
    assert [arrival[:3] for arrival in found.arrivals] == EXPECTED


def test_the_advice_for_sglangs_file_works(played):
    saved = {
        "total_output_tokens_retokenized": 40,
        "input_lens": [900, 300],
        "output_lens": [40, 0],
    }
    with pytest.raises(BadInput, match=r"SGLang's benchmark .* \"start_times\""):
        played([saved])
    found = played([saved | {"start_times": [0, 1.5]}])
    assert [arrival[:3] for arrival in found.arrivals] == EXPECTED


def test_its_fields_can_be_named(played):
    fields = "request_start_ns,input_sequence_length.value,metrics.output_sequence_length.value"
    found = played(AIPERF, fields=fields)
    assert [arrival[:3] for arrival in found.arrivals] == EXPECTED
    assert found.columns[1] == "metrics.input_sequence_length.value"
    found = played([VLLM], fields="start_times,input_lens,output_lens", time_unit="s")
    assert [arrival[:3] for arrival in found.arrivals] == EXPECTED


@pytest.mark.parametrize(
    ("records", "fields", "error"),
    [
        ([{"completed": 2, "total_token_throughput": 9.5}], None, "--save-detailed"),
        ([{"input_sequence_length": {"avg": 550}}], None, "give the profile_export.jsonl"),
        (DYNAMO[:1], None, "give a trace with request_end records"),
        ([VLLM | {"output_lens": [40]}], None, "lists 2 times, but not as many"),
        (AIPERF, "a,b,c", r"among the keys metadata\.request_start_ns, "),
        ([dynamo(0, input_tokens=-1)], None, ":1: the prompt length must be"),
    ],
)
def test_a_file_that_cannot_be_played_gets_its_reason(played, records, fields, error):
    with pytest.raises(BadInput, match=error):
        played(records, fields=fields)
