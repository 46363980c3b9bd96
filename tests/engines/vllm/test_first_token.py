"""Who samples the first token, in vLLM's real scheduler. Each engine has a token of its own.

``deployments/test_first_token.py`` compares the answers of real servers.
"""

import itertools
import sys
from collections import Counter
from contextlib import ExitStack, closing
from functools import partial
from unittest import mock

import pytest
from engines.vllm.support import by_token as vllm_by_token
from engines.vllm.support.sampling import SamplingEngine
from engines.vllm.support.without_model import Pair
from support.waiting import until
from vllm import SamplingParams
from vllm.v1.core.sched.interface import PauseState

from kvpoll.engines.uses import release_of
from kvpoll.engines.vllm import releases, snapshots, token_decode
from kvpoll.harness.servers.server import prompt
from kvpoll.runtime import KVPoll
from kvpoll.spec.source import BadInput

pytestmark = pytest.mark.ci

P, D, STOP = 11, 22, 2
BLOCK = 32
STOPS = {"stop_token_ids": [STOP]}
NUMBERS = itertools.count()

BYTECODES_MAX = 19_277
"""What decode's hooks ran in kvpoll 0.6.0 on vLLM 0.32, for 330 prompt and 16 output tokens."""


class Engines(Pair):
    def prefilled(self, tokens, sampling=None, name="r"):
        """Return the id of a new request that prefill has answered, and decode's parameters."""
        rid = f"{name}{next(NUMBERS)}"
        self.prefill.add(rid, tokens, {"do_remote_decode": True}, sampling=sampling)
        while rid not in self.prefill.ended:
            self.prefill.step()
        return rid, self.prefill.ended[rid].kv_transfer_params

    def ask(self, sampling=None, on_prefill=None, length=70, appended=(), max_tokens=3):
        """Begin a request. on_prefill: what the proxy changes in prefill's sampling parameters."""
        tokens = prompt(length, next(NUMBERS))
        rid, told = self.prefilled(tokens, (sampling or {}) | (on_prefill or {}))
        self.decode.add(
            rid, [*tokens, *appended], self.proxy(told), sampling=sampling, max_tokens=max_tokens
        )
        return rid

    def answer(self, rid):
        self.run(lambda: rid in self.decode.ended and not self.decode.held + self.prefill.held)
        assert self.decode.loaded.get(rid) == self.decode.computed.get(rid)
        return self.decode.tokens[rid]

    def reasons(self):
        """Return what the metric has counted since the last call."""
        counts = Counter()
        for *_, labels, count in self.take_samples():
            counts[labels["reason"]] += count
        return counts


@pytest.fixture(scope="module")
def start(model):
    def engines(prefill=(), decode=(), caches=vllm_by_token.attention, **on_decode):
        make = partial(SamplingEngine, model, caches, block_size=BLOCK)
        pair = Engines(
            make("kv_producer", dict(prefill), [P]),
            make("kv_consumer", dict(decode), [D], **on_decode),
        )
        # The test takes the samples in place of vLLM's logger.
        first_tokens = pair.decode.scheduler.connector.loads.first_tokens
        pair.take_samples = first_tokens.take_samples
        first_tokens.take_samples = list
        stack.callback(pair.close)
        return pair

    with ExitStack() as stack:
        yield engines


@pytest.fixture(scope="module")
def shared(start):
    return start(
        policy="recompute", tensor_parallel_size=2, num_gpu_blocks_override=9, max_model_len=256
    )


@pytest.fixture
def engines(shared):
    shared.prefill.favourites = [P]
    shared.proxy = dict
    shared.reasons()
    return shared


@pytest.mark.parametrize("length", [1, 63, 64, 65])
def test_decode_continues_behind_the_token_without_another_step_of_prefill(engines, length):
    engines.proxy = lambda told: {
        key: told[key] for key in ("do_remote_prefill", "room", "bootstrap")
    }
    rid = engines.ask(length=length)
    with mock.patch.object(engines.prefill, "step"):
        engines.run(lambda: engines.decode.tokens[rid])
    assert not engines.decode.passes[rid]
    assert engines.answer(rid) == [P, D, D]
    assert engines.decode.passes[rid] == [length, length + 1]
    assert engines.reasons() == {"ok": 1}


@pytest.mark.parametrize(
    ("asked", "reason"),
    [
        ({"sampling": {"logprobs": 0}}, "logprobs"),
        ({"sampling": {"thinking_token_budget": 5}}, "constrained"),
        ({"on_prefill": {"logprobs": 0}}, "not_offered"),
        ({"on_prefill": {"max_tokens": 2}}, "not_offered"),
        ({"on_prefill": {"temperature": 0.5}}, "parameters"),
        ({"on_prefill": {"extra_args": {"custom": 1}}}, "parameters"),
        ({"sampling": {"min_tokens": 2}, "on_prefill": {"min_tokens": 0}}, "min_tokens"),
        # This runner has no sampler that could draw twice.
        ({"sampling": {"top_p": 0.9}, "on_prefill": {"min_tokens": 1}}, "min_tokens"),
        ({"appended": [P]}, "longer_prompt"),
    ],
    ids=str,
)
def test_decode_samples_a_token_that_prefill_has_drawn_otherwise(engines, asked, reason):
    assert engines.answer(engines.ask(**asked)) == [D, D, D]
    assert engines.reasons() == {reason: 1}


def test_a_field_of_a_future_release_must_be_equal_and_the_order_of_keys_need_not(engines):
    class Future(SamplingParams):
        novelty: object = 0

    with mock.patch("engines.vllm.support.without_model.SamplingParams", Future):
        sampling = {"novelty": 1, "logit_bias": {7: 1.0, 10: 2.0}}
        assert engines.answer(engines.ask(sampling, {"logit_bias": {10: 2.0, 7: 1.0}}))[0] == P
        assert engines.answer(engines.ask(sampling, {"novelty": 2}))[0] == D
        assert engines.answer(engines.ask({"novelty": object()}))[0] == D


@pytest.mark.parametrize(
    ("asked", "token", "ending"),
    [
        ({"sampling": STOPS}, STOP, ("STOP", STOP)),
        ({"max_tokens": 1, "length": 64}, P, ("LENGTH", None)),
        ({"length": 255}, P, ("LENGTH", None)),
    ],
    ids=["stop token", "max_tokens", "max_model_len"],
)
def test_the_token_can_end_its_request(engines, asked, token, ending):
    engines.prefill.favourites = [token]
    rid = engines.ask(**asked)
    assert engines.answer(rid) == [token]
    output = engines.decode.ended[rid]
    assert (output.finish_reason.name, output.stop_reason) == ending
    assert not engines.decode.passes[rid]


@pytest.mark.parametrize(("min_tokens", "answer"), [(0, [STOP]), (2, [P, D, D])])
def test_each_leg_gets_the_token_of_its_own_min_tokens(engines, min_tokens, answer):
    engines.prefill.favourites = [STOP, P]
    rid = engines.ask(STOPS | {"min_tokens": min_tokens}, on_prefill={"min_tokens": 1})
    assert engines.prefill.tokens[rid] == [P], "a proxy may append this token"
    assert engines.answer(rid) == answer


@pytest.mark.long
def test_prefill_draws_once_if_its_response_is_of_no_use(start):
    engines = start(prefill={"ignore_min_tokens": True})
    engines.prefill.favourites = [STOP, P]
    for min_tokens, answer in ((0, [STOP]), (1, [D, D, D])):
        sampling = STOPS | {"top_p": 0.9, "min_tokens": min_tokens}
        rid = engines.ask(sampling, on_prefill={"min_tokens": 1})
        assert engines.answer(rid) == answer
        assert engines.prefill.passes[rid] == [0]


@pytest.mark.parametrize("prefix_caching", [True, False])
def test_only_the_first_sample_gets_the_token_even_if_it_ends_last(start, prefix_caching):
    def caches(config):
        config.cache_config.enable_prefix_caching = prefix_caching
        vllm_by_token.attention(config)

    engines = start(caches=caches)
    engines.prefill.favourites = [STOP, P]
    there = {"do_remote_decode": True}
    for rid in "abc":
        forced = STOPS | {"min_tokens": 1}
        engines.prefill.add(rid, prompt(70), there, sampling=forced, arrival_time=1.0)
    engines.run(lambda: len(engines.prefill.ended) == 3)
    assert list(engines.prefill.ended) == ["b", "c", "a"]
    told = engines.prefill.ended["a"].kv_transfer_params
    for rid in "abc":
        engines.decode.add(rid, prompt(70), told, sampling=STOPS, arrival_time=2.0)
    assert [engines.answer(rid) for rid in "abc"] == [[STOP], [D], [D]]
    assert engines.decode.passes["b"][0] >= 2 * BLOCK, "it has not computed the prompt"


def test_parameters_that_are_used_twice_give_the_token_once(engines):
    rid, told = engines.prefilled(prompt(70))
    for name, answer in ((rid, [P]), ("again", [D])):
        engines.decode.add(name, prompt(70), told)
        assert engines.answer(name) == answer


def test_prompts_that_fill_all_blocks_do_not_wait_for_each_other(engines):
    rids = [engines.ask(length=4 * BLOCK) for _ in range(2)]
    assert [engines.answer(rid)[1:] for rid in rids] == [[D, D]] * 2
    assert engines.reasons()["block_boundary"] >= 1


def test_a_preempted_request_keeps_its_token(engines):
    rid = engines.ask()
    engines.run(lambda: engines.decode.passes[rid])
    engines.decode.scheduler.reset_prefix_cache(reset_running_requests=True)
    assert engines.answer(rid) == [P, D, D]
    assert engines.decode.passes[rid] == [70, 0]
    assert engines.reasons() == {"ok": 1}


@pytest.mark.parametrize("answer", [[], [P]], ids=["during the load", "behind the token"])
def test_an_abort_frees_all_blocks(engines, answer):
    rid = engines.ask(length=2 * BLOCK)
    with mock.patch.object(engines.decode.ranks[1].connector.receiver, "finished", lambda _: set()):
        engines.run(lambda: not engines.prefill.held)
    engines.run(lambda: engines.decode.tokens[rid] == answer)
    engines.decode.core.abort_requests([rid])
    engines.run(lambda: not engines.decode.held and not engines.decode.scheduler.requests)
    assert engines.decode.tokens[rid] == answer


def test_no_token_comes_from_a_load_that_one_rank_refuses_for_its_weights(engines):
    engines.prefill.ranks[0].kvpoll_updates.weights.named("old")
    updated = engines.decode.ranks[1].kvpoll_updates.weights
    updated.named("new")
    assert engines.answer(engines.ask()) == [D, D, D]
    updated.named("old")
    assert engines.answer(engines.ask()) == [P, D, D]
    assert engines.reasons() == {"not_loaded": 1, "ok": 1}


def test_a_paused_decode_emits_nothing(engines):
    rid = engines.ask()
    scheduler = engines.decode.scheduler
    with mock.patch.object(engines.decode.ranks[1].connector.receiver, "finished", lambda _: set()):
        engines.run(lambda: not engines.prefill.held)
    scheduler.set_pause_state(PauseState.PAUSED_ALL)
    with mock.patch.object(scheduler, "has_requests"):  # Other work keeps it stepping.
        engines.run(lambda: rid in scheduler.finished_recving_kv_req_ids)
    scheduler.set_pause_state(PauseState.UNPAUSED)
    assert engines.answer(rid) == [D, D, D]
    assert engines.reasons() == {"paused": 1}


def test_an_exception_loses_no_token_in_silence(engines):
    with mock.patch.object(token_decode, "add_output", side_effect=MemoryError):
        rid = engines.ask()
        assert engines.answer(rid) == []
    assert engines.decode.ended[rid].finish_reason.name == "ERROR"


@pytest.mark.parametrize(
    ("deployment", "reason"),
    [
        ({"decode": {"first_token": False}}, "disabled"),
        ({"prefill": {"first_token": False}}, "not_offered"),
        ({"prefill": {"skip_checks": ["weights"]}}, "weights"),
        ({"caches": vllm_by_token.some_windows}, "model"),
        ({"logits_processors": ["my_package:Processor"]}, "sampler"),
        ({"worker_cls": "my_package.Worker"}, "engine"),
        pytest.param(
            {"masked_token_ids": [P]},
            "parameters",
            marks=pytest.mark.skipif(
                release_of(releases.version()) < (0, 35), reason="new in 0.35"
            ),
        ),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_deployment_in_which_decode_samples(start, deployment, reason):
    engines = start(**deployment)
    assert engines.answer(engines.ask()) == [D, D, D]
    assert engines.reasons() == {reason: 1}


def test_two_prefills_with_equal_flags_do_not_give_one_prompt_the_same_noise(start):
    engines = start()
    prefills = [engines.prefill, start().prefill]

    def first_token(prefill, tokens):
        with mock.patch.object(engines, "prefill", prefill):
            rid, told = engines.prefilled(tokens)
            engines.decode.add(rid, tokens, told)
            return engines.answer(rid)[0]

    assert [first_token(each, prompt(70)) for each in prefills] == [P, D]
    assert [first_token(each, prompt(70, next(NUMBERS))) for each in prefills] == [P, P]
    # Both have now had two requests. Their noise differs, so other decodes could take both tokens.
    assert [first_token(each, prompt(70)) for each in prefills] == [P, P]
    assert engines.reasons() == {"ok": 5, "repeated_noise": 1}


@pytest.mark.long
def test_prefill_admits_its_longest_prompt_or_does_not_start(engines, model):
    """So unlike SGLang's, its queue cannot be blocked by a prompt that never fits."""
    given = (model, vllm_by_token.attention, "kv_producer", {}, [P])
    make = partial(SamplingEngine, *given, block_size=BLOCK, max_model_len=8 * BLOCK)
    with pytest.raises(ValueError, match="KV cache"):
        make(num_gpu_blocks_override=8)
    smallest = make(num_gpu_blocks_override=9)
    with closing(smallest), mock.patch.object(engines, "prefill", smallest):
        assert len(engines.answer(engines.ask(length=8 * BLOCK - 1))) == 1


def test_a_switch_must_be_true_or_false(start):
    with pytest.raises(BadInput, match="first_token is 'false'; write true or false"):
        start(prefill={"first_token": "false"})


def test_a_load_starts_before_the_forward_pass(engines):
    executor = engines.decode.core.model_executor
    receiver = engines.decode.ranks[0].connector.receiver
    loading = []
    rid = engines.ask()
    with mock.patch.object(executor, "forward", lambda step: loading.extend(receiver.live) or {}):
        engines.decode.step()
    assert loading == [rid]
    engines.answer(rid)


@pytest.mark.long
def test_only_a_chat_gets_its_whole_prompt_back_and_only_on_request(engines, start):
    once = start(prefill={"tokenize_once": True}, caches=vllm_by_token.some_windows)
    assert once.prefilled(prompt(70), name="chatcmpl-")[1]["prompt_token_ids"] == prompt(70)
    assert "prompt_token_ids" not in once.prefilled(prompt(70), name="cmpl-")[1]
    rid, told = engines.prefilled(prompt(70), name="chatcmpl-")
    assert "prompt_token_ids" not in told
    engines.decode.add(rid, prompt(70), told)
    engines.answer(rid)


def bytecodes_of(function, *args, **kwargs):
    """Count the bytecodes of kvpoll that a call runs in this thread."""
    events = Counter()

    def trace(frame, event, argument):
        if not frame.f_globals.get("__name__", "").startswith("kvpoll."):
            return None
        frame.f_trace_opcodes = True
        events[event] += 1
        return trace

    former = sys.gettrace()
    sys.settrace(trace)
    try:
        function(*args, **kwargs)
    finally:
        sys.settrace(former)
    return events["opcode"]


def bytecodes_of_decode(engines, on_prefill):
    """Serve a request whose transfer ends between two steps, so that no step only polls."""
    decode = engines.decode
    tokens = prompt(330, next(NUMBERS))
    rid, told = engines.prefilled(tokens, on_prefill)
    count = bytecodes_of(decode.add, rid, tokens, told, max_tokens=16)
    count += bytecodes_of(decode.step)
    transfers = decode.ranks[0].connector.receiver.live
    until(lambda: all(transfer.poll() == KVPoll.Success for transfer in transfers.values()))
    while rid not in decode.ended:
        count += bytecodes_of(decode.step)
    return count + bytecodes_of(decode.step)


@pytest.mark.skipif(sys.version_info[:2] != (3, 11), reason="the budget is for CPython 3.11")
def test_a_request_stays_within_its_budget_of_bytecodes(start, monkeypatch):
    monkeypatch.setattr(snapshots, "INTERVAL_S", 3600)
    monkeypatch.setattr(snapshots, "IDLE_DELAY_S", 3600)
    engines = start()
    paths = {"ok": {}, "not_offered": {"logprobs": 0}, "parameters": {"temperature": 0.5}}
    for reason, on_prefill in paths.items():
        count = min(bytecodes_of_decode(engines, on_prefill) for _ in range(3))
        print(f"{reason}: {count} bytecodes")
        assert engines.reasons() == {reason: 3}
        assert 0 < count <= BYTECODES_MAX
