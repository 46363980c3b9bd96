"""Samples, DP, rejections and retractions behind SGLang's Rust frontend."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest
import requests
from engines.sglang.support import rejections
from engines.sglang.support.legs import ADMIN_KEY, administer
from engines.support.asking import is_free
from support.release_source import LAST_COMMIT, unpacked
from support.waiting import until
from tools.combinations.cases import texts, words

from kvpoll.engines.sglang import recompute
from kvpoll.harness.servers.server import Launch, running
from kvpoll.harness.servers.sglang import BEHIND_RUST, SGLang, SGLangPair
from kvpoll.runtime.system.addresses import Address

SIDES = ("prefill", "decode")
SOON_S = 20
"""Far below every timeout."""

FLAGS = [*ADMIN_KEY, "--abort-on-priority-when-disabled"]
DP_ATTENTION = ["--tp-size", "2", "--attn-dp-size", "2", "--no-enable-tp-lm-head-all-to-all"]

CHAT = {"route": "chat/completions", "messages": [{"role": "user", "content": words(40, 1)}]}
COMPLETION = {"route": "completions", "prompt": words(40, 2)}
LIST = {"route": "completions", "prompt": [words(40, 3), words(70, 4), words(9, 5)]}


def call(url, fields):
    body = {"model": "tiny", "temperature": 0, "max_tokens": 5, **fields}
    return requests.post(f"{url}/v1/{body.pop('route')}", json=body, timeout=SOON_S)


def call_both(pair, fields, prefill_url=None):
    """Return the answers of prefill and decode to a call with one room."""
    fields = pair.meeting() | fields
    urls = [prefill_url or pair.prefill.url, pair.decode.url]
    with ThreadPoolExecutor(2) as pool:
        return list(pool.map(call, urls, [fields, fields]))


def choices(answer):
    """Return the words of each choice. The frontends differ in the spaces around them."""
    assert answer.ok, answer.text
    lines = [line for line in answer.text.splitlines() if line.startswith("data: {")]
    events = [json.loads(line.removeprefix("data: ")) for line in lines] or [answer.json()]
    return [text.split() for text in texts(events)]


def assert_is_served(pair, fields, prefill_url=None):
    on_prefill, on_decode = call_both(pair, fields, prefill_url)
    assert on_prefill.ok, on_prefill.text
    assert choices(on_decode) == choices(call(pair.third.url, fields))
    assert is_free(pair.prefill, SOON_S)
    assert is_free(pair.decode, SOON_S)


def deployed(model, folder, rust, prefill_flags=(), decode_flags=()):
    arguments = {"prefill": [*FLAGS, *prefill_flags], "decode": [*FLAGS, *decode_flags]}
    return running(SGLangPair(model, folder, arguments=arguments, rust=rust))


def retract_one(pair, fields, prefill_url=None):
    """Have decode retract a call's requests, and return its answer."""
    passes = pair.decode.slowed_passes()
    pair.decode.slow_down(0.1)
    with ThreadPoolExecutor(1) as pool:
        answers = pool.submit(call_both, pair, fields, prefill_url)
        until(lambda: pair.decode.slowed_passes() > passes + 10)
        administer(pair.decode, "pause_generation", mode="retract")
        assert not answers.done()
        pair.decode.slow_down(0)
        administer(pair.decode, "continue_generation")
        return answers.result()[1]


LONG = {"max_tokens": 60, "ignore_eos": True}


class TestEitherFrontend:
    @pytest.fixture(scope="class", params=[SIDES, ("prefill",), ("decode",)], ids="+".join)
    def pair(self, request, chat_model, tmp_path_factory):
        with deployed(chat_model, tmp_path_factory.mktemp("pair"), request.param) as started:
            yield started

    @pytest.mark.parametrize("stream", [False, True], ids=["whole", "stream"])
    @pytest.mark.parametrize("fields", [COMPLETION, LIST], ids=["prompt", "list"])
    def test_each_sample_of_a_completion_gets_its_kv(self, pair, fields, stream):
        assert_is_served(pair, fields | {"n": 3, "stream": stream})

    @pytest.mark.parametrize("stream", [False, True], ids=["whole", "stream"])
    def test_the_samples_of_a_chat_are_served_or_refused_on_both_servers(self, pair, stream):
        fields = CHAT | {"n": 3, "stream": stream}
        if pair.rust == SIDES:
            assert_is_served(pair, fields)
            return
        on_prefill, on_decode = call_both(pair, fields)
        assert "bad_request" in on_prefill.text
        assert "run the same frontend on both servers" in on_decode.text
        assert is_free(pair.prefill, SOON_S)
        assert is_free(pair.decode, SOON_S)

    def test_a_chat_with_one_sample_is_served(self, pair):
        assert_is_served(pair, CHAT)

    @pytest.mark.parametrize("side", SIDES)
    @pytest.mark.parametrize("place", ["logprob start", "priority", "top logprobs"])
    def test_a_schedulers_rejection_ends_the_other_leg(self, pair, side, place):
        _, cause = rejections.other_leg(pair, side, rejections.IN_THE_SCHEDULER[place])
        assert cause in ("bad_request", "not_served")

    def test_retracted_samples_are_computed_again(self, pair):
        fields = COMPLETION | LONG | {"n": 2}
        assert choices(retract_one(pair, fields)) == choices(call(pair.third.url, fields))
        assert is_free(pair.prefill, SOON_S)


@pytest.mark.parametrize(
    ("hosts", "address"),
    [("AA", "first:8001"), ("AAB", "B:8000"), ("AABB", "B:8001"), ("ABC", "C:8000")],
)
def test_each_node_numbers_the_ports_of_its_dp_ranks(hosts, address):
    assert str(recompute.listener(Address("first", 8000), list(hosts))) == address


class TestSeveralRanks:
    """Prefill has DP attention, and decode two TP ranks, of which only one has the frontend."""

    @pytest.fixture(scope="class")
    def pair(self, chat_model, tmp_path_factory):
        folder = tmp_path_factory.mktemp("ranks")
        with deployed(chat_model, folder, SIDES, DP_ATTENTION, ["--tp-size", "2"]) as started:
            started.listeners = [f"http://127.0.0.1:{started.prefill.port + dp}" for dp in (0, 1)]
            yield started

    @pytest.mark.parametrize("dp", [0, 1])
    @pytest.mark.parametrize(
        "fields", [LIST, LIST | {"n": 2}, CHAT | {"n": 2}], ids=["list", "samples", "chat"]
    )
    def test_a_call_is_served_by_the_rank_that_it_is_sent_to(self, pair, fields, dp):
        """Its rooms are odd and even."""
        assert_is_served(pair, fields, pair.listeners[dp])

    @pytest.mark.parametrize("dp", [0, 1])
    def test_either_rank_computes_a_retracted_request_again(self, pair, dp):
        fields = COMPLETION | LONG | {"bootstrap_room": 7_000_000 + dp}
        answer = retract_one(pair, fields, pair.listeners[dp])
        assert choices(answer) == choices(call(pair.third.url, fields))

    @pytest.mark.parametrize("side", SIDES)
    def test_a_schedulers_rejection_ends_the_other_leg(self, pair, side):
        wrong = rejections.IN_THE_SCHEDULER["priority"]
        _, cause = rejections.other_leg(pair, side, wrong, room=8_000_001 + 2 * SIDES.index(side))
        assert cause in ("bad_request", "not_served")

    def test_the_server_warns_once(self, pair):
        assert pair.prefill.log.read_text().count("behind the Rust frontend") == 1


@pytest.mark.parametrize("side", SIDES)
@pytest.mark.parametrize("rust", [SIDES, ()], ids=["rust", "python"])
def test_the_last_release_pairs_with_this_one(chat_model, tmp_path, side, rust):
    source = str(unpacked(LAST_COMMIT, tmp_path) / "src")
    launch = Launch(source=source, variables=BEHIND_RUST.variables if rust else {})

    class Mixed(SGLangPair):
        def start(self, name, *more):
            own = BEHIND_RUST if name in rust else Launch()
            own = launch if name == side else own
            flags = [*self.backend, *more]
            server = SGLang(
                name, self.model, self.folder, flags, {}, launch=own, has_tokenizer=True
            )
            return self.adopt(server)

    with running(Mixed(chat_model, tmp_path)) as pair:
        for fields in (LIST, CHAT | {"n": 3}):
            assert_is_served(pair, fields)
