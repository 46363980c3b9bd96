"""The verdicts of `kvpoll doctor --pair` on servers that misbehave in ways that real ones seldom do.

Its runs on real servers are in tests/engines/pair_check.
"""

import contextlib
import json
import random
import socket
import threading

import pytest
from support.pair_servers import serving

from kvpoll.cli import main
from kvpoll.harness.pair_check import check


class ToyVllm:
    """Both servers of a pair. The logprobs depend on the whole prompt whose KV is used.

    * error: returns what to add to each logprob, given the kv_transfer_params of a request.
    * load: what decode does with a lease: "loads", "recomputes" or "hangs". If it "stalls",
      it answers no other request either. If it is "paused", neither does prefill.
    """

    def __init__(self, connector="nixl", load="loads", error=lambda params: 0.0, running=0):
        self.connector = connector
        self.load = load
        self.error = error
        self.running = running
        self.leases = []
        self.decoys = 0
        self.closed = threading.Event()

    def respond(self, path, body, headers):
        if path == "/metrics":
            return 200, self.metrics().encode()
        if path == "/is_paused":
            return 200, json.dumps({"is_paused": self.load == "paused"}).encode()
        if path == "/v1/models":
            return 200, b'{"data": [{"id": "toy", "owned_by": "vllm", "max_model_len": 4096}]}'
        if path != "/v1/completions":
            return 404, b"{}"
        return 200, json.dumps(self.complete(body)).encode()

    def metrics(self):
        count = 100 + len(self.leases)
        means = {
            "nixl_xfer_time_seconds": 0.25,
            "nixl_bytes_transferred": 3e6,
            "request_queue_time_seconds": 0.5,
        }
        return f'vllm:num_requests_running{{engine="0"}} {self.running}\n' + "".join(
            f"vllm:{name}_count {count}\nvllm:{name}_sum {1000 + count * mean}\n"
            for name, mean in means.items()
        )

    def complete(self, body):
        prompt, params = body["prompt"], body.get("kv_transfer_params") or {}
        if self.load == "paused":
            self.closed.wait()
        if "prompt_logprobs" in body:
            rows = [
                {str(token): {"logprob": logprob(prompt[:at])}} for at, token in enumerate(prompt)
            ]
            return {"choices": [{"prompt_logprobs": rows}]}
        if params.get("do_remote_decode"):
            self.leases.append(prompt)
            key = "room_id" if self.connector == "kvpoll" else "remote_block_ids"
            return {
                "kv_transfer_params": {
                    key: "1",
                    "lease": next(at for at, each in enumerate(self.leases) if each is prompt),
                }
            }
        if self.load == "stalls" or (params and self.load == "hangs"):
            self.closed.wait()
        if params and self.load == "loads":
            self.decoys += prompt != self.leases[params["lease"]]
            prompt = self.leases[params["lease"]]
        tokens = list(range(body["max_tokens"]))
        logprobs = [logprob(prompt + tokens[:at]) + self.error(params) for at in tokens]
        report = {"kv_loaded": self.load == "loads"} if params.get("report_load") else None
        choice = {"token_ids": tokens, "logprobs": {"token_logprobs": logprobs}}
        return {"choices": [choice], "kv_transfer_params": report}

    @contextlib.contextmanager
    def urls(self):
        with serving(self.respond) as prefill, serving(self.respond) as decode:
            yield prefill, decode
            self.closed.set()


def logprob(tokens):
    return -5 * random.Random(str(tokens)).random()


@pytest.fixture
def doctor(capsys, monkeypatch):
    """Returns the status, and all output as one line."""
    monkeypatch.setattr("kvpoll.harness.pair_check.vllm.METRICS_DELAY_S", 0)
    monkeypatch.delenv("KVPOLL_API_KEY", raising=False)

    def run(pair, *flags):
        with pair.urls() if isinstance(pair, ToyVllm) else contextlib.nullcontext(pair) as urls:
            status = main(["doctor", "--pair", *urls, *flags])
        return status, " ".join("".join(capsys.readouterr()).split())

    return run


@pytest.mark.parametrize(("connector", "decoys"), [("nixl", 5), ("kvpoll", 0)])
def test_only_the_built_in_connector_gets_decoys(doctor, connector, decoys):
    pair = ToyVllm(connector)
    status, text = doctor(pair)
    assert (status, pair.decoys) == (0, decoys), text


@pytest.mark.parametrize("connector", ["nixl", "kvpoll"])
def test_a_right_answer_without_a_transfer_fails(doctor, connector):
    status, text = doctor(ToyVllm(connector, "recomputes"))
    assert status == 1
    assert "no KV moved" in text


@pytest.mark.parametrize(
    ("error", "status", "words"),
    [
        (lambda params: 0.1 * bool(params), 0, "by up to 0.100"),
        (lambda params: 0.2 * bool(params), 1, "arrives wrong or incomplete"),
        (lambda params: float("nan") if params else 0, 1, "arrives wrong or incomplete"),
        (lambda params: 0.2, 4, "prefill differs from its own scores by 0.200"),
        (lambda params: 3.0 * (params.get("lease") == 0), 4, "but not for 3 new prompts"),
    ],
)
def test_a_gap_fails_only_if_it_repeats_and_exceeds_rounding(doctor, error, status, words):
    found, text = doctor(ToyVllm("kvpoll", error=error))
    assert found == status
    assert words in text


@pytest.mark.parametrize("connector", ["nixl", "kvpoll"])
def test_a_threshold_that_would_pass_any_kv_gives_no_verdict(doctor, connector):
    status, text = doctor(ToyVllm(connector), "--max-gap", "50")
    assert status == 4
    assert "lower --max-gap" in text


@pytest.mark.parametrize(
    ("load", "running", "status", "words"),
    [
        ("hangs", 0, 1, "waits for the KV"),
        ("hangs", 3, 4, "load can explain"),
        ("stalls", 0, 4, "so it is stuck, or its steps are very long"),
        ("paused", 0, 1, "It is paused"),
    ],
)
def test_a_hang_fails_only_if_decode_is_idle(doctor, monkeypatch, load, running, status, words):
    monkeypatch.setattr(check, "HANG_S", 0.1)
    found, text = doctor(ToyVllm(load=load, running=running), "--limit-s", "5")
    assert found == status
    assert words in text
    assert ("load can explain" in text) == bool(running)


def test_a_short_limit_does_not_blame_load_on_an_idle_pair(doctor):
    status, text = doctor(ToyVllm(load="hangs"), "--limit-s", "3")
    assert status == 4
    assert "The pair is idle" in text


def test_the_time_of_a_transfer_is_given_apart_from_the_queues(doctor):
    _, text = doctor(ToyVllm())
    assert "a transfer of 3.00 MB took 250.0 ms, and the queues 750 ms" in text


@pytest.mark.parametrize(
    ("response", "status", "words"),
    [
        ((200, b"<html>"), 4, "lacks what the check needs"),
        ((200, b"[]"), 4, "lacks what the check needs"),
        ((429, b"busy"), 4, "when it has less load"),
        ((500, b'{"error": {"message": "no \\u001b[2J sesame"}}'), 1, "HTTP 500: no [2J <API key>"),
        ((401, b""), 2, "refuses the API key"),
    ],
)
def test_a_strange_response_is_no_pass(doctor, monkeypatch, response, status, words):
    monkeypatch.setenv("KVPOLL_API_KEY", "sesame")
    pair = ToyVllm()
    usual = pair.respond

    def respond(path, body, headers):
        assert headers["Authorization"] == "Bearer sesame"
        return response if path == "/v1/completions" else usual(path, body, headers)

    pair.respond = respond
    found, text = doctor(pair)
    assert found == status
    assert words in text


def test_a_server_that_is_down_fails(doctor):
    with socket.socket() as closed, ToyVllm().urls() as (prefill, _):
        closed.bind(("127.0.0.1", 0))
        status, text = doctor((prefill, f"http://127.0.0.1:{closed.getsockname()[1]}"))
    assert status == 1
    assert "no response from decode" in text


@pytest.mark.parametrize(
    ("decode", "flags", "words"),
    [
        ("127.0.0.1:8200", (), "write it like http://"),
        ("http://127.0.0.1:99999", (), "write it like http://"),
        ("http://me:secret@127.0.0.1:8200", (), "use --api-key instead"),
        ("{prefill}/v1/", (), "both URLs are the same"),
        ("{other}", (), "does not answer /v1/models like vLLM"),
        ("{other}", ("--max-gap", "nan"), "give a number above 0"),
        ("{other}", ("--api-key", "a\nb"), "has a line break"),
        ("{other}", ("--router", ""), "write it like http://"),
        ("{other}", ("--mib", "1"), "leave out --mib"),
    ],
)
def test_bad_input_is_explained(doctor, decode, flags, words):
    with ToyVllm().urls() as (prefill, _), serving(lambda *_: (404, b"")) as other:
        status, text = doctor((prefill, decode.format(prefill=prefill, other=other)), *flags)
    assert status == 2
    assert words in text
    assert "secret" not in text
