"""Requests with ``n`` > 1 on real SGLang servers, behind the stock router."""

import signal
from concurrent.futures import ThreadPoolExecutor

import pytest
import requests
from engines.sglang.support.legs import ADMIN_KEY, administer, half_sent, has_traced, traced
from engines.support.asking import alone, is_free
from engines.support.routers import start_router
from sglang.srt.managers.io_struct import GenerateReqInput
from sglang.srt.sampling.sampling_params import SamplingParams
from support.waiting import until

from kvpoll.engines.sglang import refusals, samples
from kvpoll.harness.servers.server import prompt, running
from kvpoll.harness.servers.sglang import SGLangPair

COUNT = 6
GREEDY = {"temperature": 0, "max_new_tokens": COUNT, "ignore_eos": True}
SHARED_ROOM = 77_000_000_077


@pytest.fixture(scope="module")
def pair(model, tmp_path_factory):
    started = SGLangPair(
        model,
        tmp_path_factory.mktemp("pair"),
        mistake="engines.support.gated_send",
        variables={"SGLANG_DISAGG_STAGING_BUFFER": "1"},
        arguments={"prefill": ["--dp-size", "2"], "decode": ADMIN_KEY},
    )
    with running(started):
        prefills = {started.prefill.url: started.meeting()["bootstrap_port"]}
        started.router = start_router(
            started, "sglang", started.folder, prefills, [started.decode.url], "--disable-retries"
        )
        yield started


def generate(server, asked, sampling, **fields):
    body = {"input_ids": asked, "sampling_params": GREEDY | sampling, **fields}
    return requests.post(f"{server.url}/generate", json=body, timeout=60)


def tokens(answer):
    assert answer.ok, answer.text
    return [sample["output_ids"] for sample in answer.json()]


def committed_rooms(pair):
    return {event["incarnation"][0] for event in traced(pair.folder, "decode", "Committed")}


def test_each_sample_keeps_the_fields_of_its_prompt():
    request = batch_of(
        text=["a", "b"],
        rid=["first", "second"],
        lora_path=["tuned", None],
        image_data=["a.png", "b.png"],
        token_ids_logprob=[5, 6],
        sampling_params=[{"n": 2, "top_k": 1}, {"n": 2, "top_k": 2}],
        bootstrap_host="prefill",
        bootstrap_room=7,
    )
    batch = [request[index] for index in range(request.batch_size)]
    assert [(one.rid, one.text, one.lora_path, one.image_data) for one in batch] == [
        ("first_0", "a", "tuned", ["a.png"]),
        ("first_1", "a", "tuned", ["a.png"]),
        ("second_0", "b", None, ["b.png"]),
        ("second_1", "b", None, ["b.png"]),
    ]
    assert [one.sampling_params["top_k"] for one in batch] == [1, 1, 2, 2]
    assert [one.token_ids_logprob for one in batch] == [[5, 6]] * 4
    assert [one.bootstrap_room % 48 for one in batch] == [7, 7, 8, 8]
    # Servers with different releases of kvpoll must derive the same rooms.
    assert request.bootstrap_room == [7, 2375715784875713287, 8, 7358686257692689928]


def batch_of(default_seed=None, **body):
    request = GenerateReqInput(**body)
    request.normalize_batch_and_arguments()
    samples.make_batch(request, default_seed)
    return request


@pytest.mark.parametrize("rooms", [7, [70, 80]])
def test_a_rejected_call_is_reported_with_the_rooms_that_the_other_server_uses(rooms):
    body = {"text": ["a", "b"], "bootstrap_room": rooms, "sampling_params": {"n": 3}}
    assert {leg.room for leg in refusals._legs_in(body)} == set(batch_of(**body).bootstrap_room)


@pytest.mark.parametrize(("own", "default_seed"), [({"sampling_seed": 5}, 9), ({}, 5)])
def test_samples_get_the_seeds_of_a_single_server(own, default_seed):
    batch = batch_of(default_seed, text="a", bootstrap_room=7, sampling_params={"n": 3, **own})
    seeds = [parameters["sampling_seed"] for parameters in batch.sampling_params]
    assert seeds[0] == 5
    assert len(set(seeds)) == (3 if hasattr(SamplingParams, "for_sample") else 1)


def test_the_staging_buffer_of_a_recipe_gets_a_warning(pair):
    assert "does not use SGLANG_DISAGG_STAGING_BUFFER" in pair.decode.log.read_text()


def test_samples_have_their_own_rooms_and_a_single_servers_order(pair):
    asked = [prompt(150, 1), prompt(40, 2)]
    before = committed_rooms(pair)
    wanted = tokens(generate(pair.third, asked, {"n": 3}))
    assert wanted[0] == wanted[2] != wanted[3]
    assert tokens(generate(pair.router, asked, {"n": 3})) == wanted
    until(lambda: len(committed_rooms(pair) - before) == 6)


def test_each_sample_draws_its_own_first_token(pair):
    """There are also more samples than the servers run at once."""
    drawn = tokens(generate(pair.router, prompt(40), {"n": 40, "temperature": 50}))
    assert len(drawn) == 40
    assert len({sample[0] for sample in drawn}) > 10


def test_control_samples_in_one_room_fail(pair):
    fields = pair.meeting() | {"bootstrap_room": [SHARED_ROOM] * 3}
    with ThreadPoolExecutor(1) as pool:
        pool.submit(generate, pair.prefill, [prompt(40)] * 3, {}, **fields)
        answer = generate(pair.decode, [prompt(40)] * 3, {}, **fields)
    assert "room_in_use" in answer.text


@pytest.mark.parametrize("wrong", [{"stream": "never"}, {"lora_path": "unknown"}], ids=str)
def test_prefills_rejection_ends_every_sample_on_decode(pair, wrong):
    meeting = pair.meeting()
    with ThreadPoolExecutor(1) as pool:
        answer = pool.submit(generate, pair.decode, prompt(40), {"n": 3}, stream=True, **meeting)
        last_room = samples.room_of(meeting["bootstrap_room"], 2)
        until(lambda: has_traced(pair.folder, "decode", last_room))
        assert generate(pair.prefill, prompt(40), {"n": 3}, **meeting, **wrong).status_code == 400
        assert "bad_request" in answer.result(20).text
    assert is_free(pair.decode, 10)


def test_an_abort_frees_all_samples(pair):
    with half_sent(pair, generate, pair.router, prompt(100, "abort"), {"n": 3}) as answer:
        administer(pair.decode, "abort_request", abort_all=True)
        assert "abort" in answer.result().text.lower()
    assert is_free(pair.decode, 10) and is_free(pair.prefill, 10)
    wanted = alone(pair, prompt(40), COUNT)
    assert tokens(generate(pair.router, prompt(40), {"n": 2})) == [wanted] * 2


def test_a_killed_prefill_fails_all_samples(pair):
    with half_sent(pair, generate, pair.router, prompt(100, "kill"), {"n": 3}) as answer:
        pair.prefill.signal(signal.SIGKILL)
        assert not answer.result().ok
    assert is_free(pair.decode)
