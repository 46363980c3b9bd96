"""Lists of prompts and samples behind vLLM's Rust frontend, whose load balancer spreads them over
two DP ranks. The failure policy is "fail".
"""

import uuid

import pytest
import requests
from engines.sglang.support.legs import traced
from engines.support.asking import is_free
from support.release_source import LAST_COMMIT, unpacked
from tools.combinations.cases import SAMPLES, texts

from kvpoll.harness.servers.server import Launch, prompt, running
from kvpoll.harness.servers.vllm import VLLM, VLLMPair

SIDES = ("prefill", "decode")
SOON_S = 10
"""Far below every timeout."""

FLAGS = ["--data-parallel-size", "2", "--no-enable-prefix-caching"]
ROUNDS = 4
"""Which part of a call comes first on which rank is a race."""

CALLS = {
    "list": lambda seed: {"prompt": [prompt(64, f"{seed}{part}") for part in "abcd"]},
    "list of other lengths": lambda seed: {"prompt": [prompt(64, seed), prompt(200, seed)]},
    "samples": lambda seed: {"prompt": prompt(100, seed), "n": 4, **SAMPLES},
    "list with samples": lambda seed: {
        "prompt": [prompt(64, seed), prompt(70, seed)],
        "n": 3,
        **SAMPLES,
    },
}


def complete(server, fields, call_id=None):
    body = {"model": "tiny", "temperature": 0, "max_tokens": 3, "ignore_eos": True, **fields}
    headers = {"X-Request-Id": call_id} if call_id else {}
    answer = requests.post(f"{server.url}/v1/completions", json=body, headers=headers, timeout=60)
    assert answer.ok, answer.text
    return answer.json()


def assert_is_served(pair, fields, call_id=None):
    there = {"max_tokens": 1, "kv_transfer_params": {"do_remote_decode": True}}
    params = complete(pair.prefill, fields | there, call_id)["kv_transfer_params"]
    answer = complete(pair.decode, fields | {"kv_transfer_params": params}, call_id)
    assert texts([answer]) == texts([complete(pair.prefill, fields)])
    return params


def loaded_rooms(pair):
    return {event["incarnation"][0] for event in traced(pair.folder, "decode", "Committed")}


class TestEitherFrontend:
    @pytest.fixture(scope="class", params=[SIDES, ("prefill",), ("decode",)], ids="+".join)
    def pair(self, request, model, tmp_path_factory):
        folder = tmp_path_factory.mktemp("pair")
        arguments = dict.fromkeys(SIDES, FLAGS)
        started = VLLMPair(model, folder, policy="fail", arguments=arguments, rust=request.param)
        with running(started):
            yield started

    @pytest.mark.parametrize("call", CALLS)
    def test_every_named_room_is_loaded_and_no_blocks_stay_held(self, pair, call):
        named = set()
        for number in range(ROUNDS):
            # Routers name their calls.
            call_id = str(uuid.uuid4()) if number % 2 else None
            params = assert_is_served(pair, CALLS[call](f"{call}{number}"), call_id)
            named |= {params["room"], *map(int, params.get("more_room_ids", ()))}
        assert is_free(pair.prefill, SOON_S)
        assert is_free(pair.decode, SOON_S)
        assert named <= loaded_rooms(pair)

    def test_calls_whose_ids_look_like_a_list_keep_their_transfers(self, pair):
        for number in range(3):
            params = assert_is_served(pair, {"prompt": prompt(64, number)}, f"bench-1a2b-{number}")
            assert params["room"] in loaded_rooms(pair)

    @pytest.mark.parametrize("side", SIDES)
    def test_a_server_with_dp_warns_once(self, pair, side):
        count = getattr(pair, side).log.read_text().count("behind the Rust frontend")
        assert count == (1 if side in pair.rust else 0)


@pytest.mark.parametrize("side", SIDES)
def test_the_last_release_behind_python_pairs_with_this_one_behind_rust(model, tmp_path, side):
    launch = Launch(source=str(unpacked(LAST_COMMIT, tmp_path) / "src"))

    class Mixed(VLLMPair):
        def start(self, name, *more):
            if name != side:
                return super().start(name, *FLAGS)
            transfer = self.transfer_config(name)
            return self.adopt(VLLM(name, self.model, self.folder, transfer, FLAGS[2:], launch))

    with running(Mixed(model, tmp_path, policy="fail", rust=SIDES)) as pair:
        for name, make in CALLS.items():
            assert_is_served(pair, make(name))
        assert is_free(pair.prefill, SOON_S)
