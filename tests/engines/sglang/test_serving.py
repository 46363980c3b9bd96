"""SGLang serves through kvpoll: real servers, real hand-overs, the tokens of a single server. Needs
``make test-adapter ENGINE=sglang``.
"""

from __future__ import annotations

import asyncio
import inspect
import re
import threading
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
from engines.sglang.support import legs as sglang_legs
from engines.sglang.support.legs import administer, traced
from engines.support.asking import alone, answered, is_free
from engines.support.page_bytes import SEEN, compare_pages
from support.markers import in_ci
from support.waiting import until

from kvpoll.commands.engine import stage
from kvpoll.harness.incident_result import Result
from kvpoll.harness.servers.model import ROUNDING, shortfall
from kvpoll.harness.servers.server import ANSWER_S, Rejected, prompt, running
from kvpoll.harness.servers.sglang import SGLangPair as Pair
from kvpoll.harness.workers.ports import free_port
from kvpoll.runtime import BootstrapServer, DecodeEndpoint, Layout, PrefillEndpoint, Settings
from kvpoll.sim.campaigns.plan import Plan, prepare
from kvpoll.spec.protocol import load

COUNT = 16


@pytest.mark.parametrize("length", [5, 16, 100, 301])
def test_the_tokens_are_those_of_a_single_server(pair: Pair, length: int) -> None:
    """Pages have 16 tokens, and prefill computes and sends 128 at a time."""
    asked, before = prompt(length), len(traced(pair.folder, "decode", "Committed"))
    assert answered(pair, asked, COUNT) == alone(pair, asked, COUNT)
    until(lambda: len(traced(pair.folder, "decode", "Committed")) == before + 1)


@pytest.mark.ci
def test_only_the_answer_of_a_single_server_is_within_rounding_of_the_best(pair: Pair) -> None:
    asked = prompt(100)
    right = alone(pair, asked, COUNT)
    assert (
        shortfall(pair.model, asked, right)
        < ROUNDING
        < shortfall(pair.model, asked, [*right[:-1], right[-1] ^ 1])
    )
    assert shortfall(pair.model, [*asked[:48], *prompt(16, 1), *asked[64:]], right) > ROUNDING, (
        "one page of another prompt"
    )


def test_every_page_arrives_with_its_bytes_and_one_in_a_wrong_place_is_seen(
    model: Path, tmp_path: Path
) -> None:
    """The controls: some mistakes change the tokens, and whole pages that change places only the
    bytes.
    """
    with running(
        Pair(model, tmp_path, mistake="engines.sglang.injected.spoiled_sender")
    ) as spoiled:
        assert compare_pages(spoiled) == SEEN


def test_requests_at_once_share_the_beginning_of_their_prompts(pair: Pair) -> None:
    begin = prompt(160, 1)
    asked = [prompt(10 + 7 * number, number, begin) for number in range(12)]
    with ThreadPoolExecutor(6) as pool:
        got = list(pool.map(lambda each: answered(pair, each, 8), asked))
    assert got == [alone(pair, each, 8) for each in asked]
    assert is_free(pair.prefill) and is_free(pair.decode)


def test_what_prefill_says_beside_the_kv_arrives(pair: Pair) -> None:
    """The first token's log probabilities are in SGLang's metadata buffers, which kvpoll does not
    look into.
    """
    more = {"return_logprob": True, "top_logprobs_num": 3}
    asked = prompt(50, 2)
    got, wanted = (
        asyncio.run(pair.answer(asked, 4, **more)),
        asyncio.run(pair.third.complete(asked, 4, **more)),
    )
    for name in ("output_token_logprobs", "output_top_logprobs"):
        flat, right = (
            re.findall(r"[-\d.]+", str(each["meta_info"][name])) for each in (got, wanted)
        )
        assert [float(each) for each in flat] == pytest.approx(
            [float(each) for each in right], abs=1e-4
        )


def test_a_room_comes_back_and_is_one_request_at_a_time(pair: Pair) -> None:
    asked = prompt(60, 3)
    wanted = alone(pair, asked, COUNT)
    assert [answered(pair, asked, COUNT, room=4711) for _ in range(3)] == [wanted] * 3
    with ThreadPoolExecutor(1) as pool:
        long = pool.submit(answered, pair, prompt(pair.LONGEST, 3), COUNT, room=4711)
        until(pair.decode.held, "decode has memory for the request", ANSWER_S)
        assert "room_in_use: another request has it" in answered(pair, asked, COUNT, room=4711)
        assert long.result() == alone(pair, prompt(pair.LONGEST, 3), COUNT)


@pytest.mark.ci
def test_kv_of_another_prompt_is_not_used(pair: Pair) -> None:
    """Two requests had one room, and each side took another one of them; both prompts have as many
    pages.
    """
    meeting = pair.meeting()

    async def ask() -> Any:
        sides = ((pair.prefill, 16), (pair.decode, 17))
        return await asyncio.gather(
            *(side.complete(prompt(60, seed), COUNT, **meeting) for side, seed in sides)
        )

    with pytest.raises(Rejected, match="prefill has computed another prompt"):
        asyncio.run(ask())
    assert is_free(pair.decode) and is_free(pair.prefill)


def test_decode_aborts_and_holds_nothing(pair: Pair) -> None:
    with ThreadPoolExecutor(1) as pool:
        answer = pool.submit(answered, pair, prompt(pair.LONGEST, 4), COUNT, rid="leaves")
        until(pair.decode.held, "decode has memory for the request", ANSWER_S)
        administer(pair.decode, "abort_request", rid="leaves")
        assert isinstance(answer.result(), str)
    assert is_free(pair.decode, 5) and is_free(pair.prefill)


@pytest.mark.ci
@pytest.mark.parametrize("tp", in_ci([1, 2], 1), ids=["tp1", "tp2"])
def test_requests_that_decode_retracts_are_computed_again(
    pair: Pair, other_decode: Any, tp: int
) -> None:
    """As in a weight update: decode drops the KV of what it runs, and asks prefill itself
    for it.
    """
    if tp > 1:
        other_decode("--tp-size", str(tp))
    asked, count = [prompt(length, 21) for length in (40, 200)], 48
    wanted = [alone(pair, each, count) for each in asked]
    pair.decode.slow_down(0.15)
    with ThreadPoolExecutor(2) as pool:
        answers = [pool.submit(answered, pair, each, count) for each in asked]
        try:
            until(lambda: sglang_legs.load(pair.decode)["num_running_reqs"] == 2)
            until(pair.decode.slowed_passes)
            administer(pair.decode, "pause_generation", mode="retract")
            time.sleep(1)
            assert not any(each.done() for each in answers)
        finally:  # later tests share this server
            administer(pair.decode, "continue_generation")
            pair.decode.slow_down(0)
        assert [each.result() for each in answers] == wanted
    assert is_free(pair.decode, 5) and is_free(pair.prefill)


@pytest.mark.parametrize("api", ["not registered", "closed", "refuses"])
def test_a_retracted_request_fails_at_once_if_prefill_cannot_be_asked(pair: Pair, api: str) -> None:
    """Real endpoints. The API that refuses is that of the real prefill, which gets a request
    without a prompt.
    """
    from kvpoll.engines.sglang.backend import Receiver
    from kvpoll.engines.sglang.recompute import recompute

    port, says = {
        "not registered": (None, "has not registered its port"),
        "closed": (free_port(), "ConnectionError"),
        "refuses": (pair.prefill.port, "/generate answered 400"),
    }[api]
    layout = Layout((0,), 4, 16, 1, 8, weights="test")
    with (
        BootstrapServer(load(), load().profile("reference"), port=0) as server,
        PrefillEndpoint(Settings(layout, bootstrap=server.address, http_port=port)) as prefill,
        DecodeEndpoint(Settings(layout, name="D")) as decode,
    ):
        prefill.wait_registered(30)
        receiver = Receiver(mock.Mock(endpoint=decode, prefill_dp=None), server.address, 4711)
        recompute(receiver, {"rid": "retracted"}, decode.host.profile)
        assert (
            receiver.poll() == 0
            and receiver.cause.startswith("recompute_failed")
            and says in receiver.cause
        )
        assert receiver.transfer.wait_pages_returned(30)


@pytest.mark.parametrize("allowed", [["127.0.0.1"], ["127.0.0.0/8"]])
def test_a_retracted_request_goes_only_to_an_allowed_dp_rank(allowed, monkeypatch) -> None:
    """The bootstrap server and prefill's API are doubles."""
    from kvpoll.engines.sglang import recompute

    topology = mock.Mock(status=200, **{"body.prefill_http_port": 8000})
    ranks = [mock.Mock(status=200, **{"body.rank_ip": f"127.0.0.{at}"}) for at in (1, 2)]
    generate = mock.Mock(side_effect=[(400, b"DP rank 1's listener"), (200, b"")])
    monkeypatch.setattr(recompute, "ask", mock.Mock(side_effect=[topology, *ranks]))
    monkeypatch.setattr(recompute, "_generate", generate)
    receiver = mock.Mock(cause=None, bootstrap_addr="127.0.0.1:8998")
    receiver.kv_mgr.endpoint.settings.allowed_prefills = allowed
    recompute.recompute(receiver, {"routed_dp_rank": 1}, load().profile("reference"))

    hosts = [call.args[0].host for call in generate.mock_calls]
    if allowed == ["127.0.0.1"]:
        assert hosts == ["127.0.0.1"]
        assert "not in allowed_prefills" in receiver.recompute_failed.call_args.args[0]
    else:
        assert hosts == ["127.0.0.1", "127.0.0.2"] and not receiver.recompute_failed.called


def test_decode_gets_only_what_it_has_not_in_its_cache(pair: Pair, other_decode: Any) -> None:
    other_decode("--disaggregation-decode-enable-radix-cache")
    begin = prompt(200, 5)
    for asked in (begin, begin, begin[:192], prompt(90, 5, begin), prompt(300, 5, begin[:77])):
        assert answered(pair, asked, COUNT) == alone(pair, asked, COUNT)


def test_decode_has_two_tensor_parallel_ranks_and_prefill_one(
    pair: Pair, other_decode: Any
) -> None:
    """Each gets its heads of every page."""
    other_decode("--tp-size", "2")
    with ThreadPoolExecutor(4) as pool:
        asked = [prompt(length, 7) for length in (5, 100, 301, 700)]
        assert list(pool.map(lambda each: answered(pair, each, COUNT), asked)) == [
            alone(pair, each, COUNT) for each in asked
        ]
    assert is_free(pair.decode) and is_free(pair.prefill)


@pytest.mark.ci
def test_prefill_is_killed_the_client_hears_soon_and_the_next_request_succeeds(
    model: Path, tmp_path: Path
) -> None:
    result = Result("prefill-killed", "sglang", "kvpoll")
    with running(Pair(model, tmp_path)) as pair:
        stage(pair, prepare(Plan("prefill-killed")), 0, result)
    (answer,) = result.answers
    assert not result.problems and "prefill_lost" in answer.told and answer.took_s < 30


def test_a_second_prefill_at_the_same_bootstrap_port_says_so_and_ends(pair: Pair) -> None:
    second = pair.start("prefill")
    try:
        with pytest.raises(
            RuntimeError, match=r"Address already in use.*--disaggregation-bootstrap-port"
        ):
            second.wait_ready()
    finally:
        second.close()
    assert answered(pair, prompt(50, 9), COUNT) == alone(pair, prompt(50, 9), COUNT)


@pytest.mark.ci
def test_what_is_not_supported_is_refused_by_name(monkeypatch: pytest.MonkeyPatch) -> None:
    from sglang.srt.disaggregation.base.conn import StateType

    from kvpoll.engines.sglang import support
    from kvpoll.spec.source import BadInput

    parallel = SimpleNamespace(
        attn_cp_size=2, dcp_size=2, pp_size=1, enable_dsa_cache_layer_split=True
    )
    disagg = SimpleNamespace(
        enable_pd_role_switch=True, disaggregation_decode_allocation_policy="just_in_time"
    )
    monkeypatch.setattr(support, "get_disagg", lambda: disagg)
    monkeypatch.setattr(support, "get_parallel", lambda: parallel)
    monkeypatch.setattr(support, "get_memory", lambda: SimpleNamespace(enable_hisparse=True))
    states = [
        StateType.SWA,
        StateType.MAMBA,
        StateType.SWA_RING,
        SimpleNamespace(value="of_tomorrow"),
    ]
    buffers = {
        "kv_data_ptrs": [1, 2],
        "num_draft_entries": 2,
        "state_data_ptrs": [[3]] * len(states),
    }
    with pytest.raises(BadInput) as told:
        support.check_settings(
            SimpleNamespace(
                state_types=states, mla_compression_ratios=None, kvpoll_pool=None, **buffers
            )
        )
    for name in (
        "--dcp-size 2",
        "Mamba state (use --attn-cp-size 1)",
        "'swa_ring' (DeepSeek-V4's unified cache on ROCm; unset",
        "'of_tomorrow'",
        "or --disable-hybrid-swa-memory",
        "--enable-dsa-cache-layer-split",
        "--enable-hisparse",
        "--disaggregation-decode-allocation-policy just_in_time",
        "--enable-pd-role-switch",
    ):
        assert name in str(told.value)


def test_the_digest_of_a_prompt_covers_its_adapter_and_images() -> None:
    from kvpoll.engines.sglang.backend import prompt_digest

    def digest(lora: str | None = None, known_as: str = "id", image: int | None = None) -> bytes:
        loras = SimpleNamespace(
            lora_refs={known_as: SimpleNamespace(lora_name=lora, lora_path="nowhere")}
        )
        scheduler = SimpleNamespace(
            tp_worker=SimpleNamespace(model_runner=SimpleNamespace(lora_manager=loras))
        )
        media = image and SimpleNamespace(mm_items=[SimpleNamespace(hash=image)])
        fields = {"lora_id": lora and known_as, "multimodal_inputs": media, "input_embeds": None}
        return prompt_digest(
            SimpleNamespace(origin_input_ids_unpadded=[4, 5], output_ids=[], **fields), scheduler
        )

    assert digest("a") == digest("a", known_as="the other server's id")
    assert len({digest(), digest("a"), digest("b"), digest(image=1), digest(image=2)}) == 5


@pytest.mark.ci
def test_page_numbers_that_are_still_on_the_gpu_are_awaited_beside_the_scheduler() -> None:
    """The device is a double whose copy finishes late. After an abort, what is still waiting is
    never sent.
    """
    import torch

    from kvpoll.engines.sglang.backend import Sender
    from kvpoll.engines.sglang.groups import Pages, Source
    from kvpoll.engines.sglang.streams import Streams

    sent, copied, forward = [], threading.Event(), object()
    transfer = mock.Mock(wanted_by_group={"": 2}, failure=None)
    transfer.send = lambda pages, last, **more: sent.append((list(pages), last, more))
    endpoint, rows = (
        SimpleNamespace(admit=lambda *_, **__: transfer),
        SimpleNamespace(start_reading=lambda row: lambda: (bytes(row), b"")),
    )
    with ThreadPoolExecutor(1) as copies:
        manager = SimpleNamespace(
            endpoint=endpoint, prefill_dp=None, index_waiter=copies, rows=rows, causes=mock.Mock()
        )
        manager.pages = Pages(Layout((0,), 9, 1, 1, 1), [Source(None)])
        manager.weights = SimpleNamespace(stamp=lambda mark, adapter: "stamp", refusal=lambda: None)
        manager.openings = mock.Mock()
        manager.streams = Streams()
        kept, aborted = Sender(manager, "", 1), Sender(manager, "", 2)
        pages = torch.zeros(2, dtype=torch.int32)
        for sender in (kept, aborted):
            sender.init(2, 3)
            sender._next_send_wait_event = forward
            sender.send(pages, indices_event=SimpleNamespace(synchronize=lambda: copied.wait(30)))
        aborted.abort()
        pages[:] = torch.tensor([7, 8])
        assert kept.supports_host_tensor_indices and sent == []
        copied.set()
    assert sent == [
        (
            [7, 8],
            True,
            {
                "first_token": None,
                "payload": bytes(3),
                "optional_payload": b"",
                "stamp": "stamp",
                "after": forward,
            },
        )
    ]


@pytest.mark.ci
def test_a_mistake_of_the_client_is_http_400(pair: Pair) -> None:
    asked, meeting = prompt(20), pair.meeting()
    for more, says in (
        ({"bootstrap_room": -5}, "bad_room"),
        ({"bootstrap_host": "a b"}, "bad_address"),
    ):
        with pytest.raises(Rejected, match=says):
            asyncio.run(pair.decode.complete(asked, COUNT, **meeting | more))
    assert is_free(pair.decode)


def test_decode_with_other_rope_settings_is_told_so(pair: Pair, other_decode: Any) -> None:
    other_decode(
        "--json-model-override-args",
        '{"rope_parameters": {"rope_type": "default", "rope_theta": 500.0}}',
    )
    assert "RoPE configuration differs" in answered(pair, prompt(60, 12), COUNT)


@pytest.mark.ci
def test_a_hook_that_sglang_skips_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """SGLang's registry silently skips a function that it has already hooked for another plugin."""
    from sglang.srt.plugins.hook_registry import HookRegistry

    from kvpoll.engines.sglang import hooks
    from kvpoll.spec.source import BadInput

    monkeypatch.setattr(HookRegistry, "_hooks", defaultdict(list))
    monkeypatch.setattr(HookRegistry, "_patched", {f"sglang.srt.{hooks.RELEASE_KV}"})
    with pytest.raises(
        BadInput, match=r"did not apply kvpoll's hooks to mem_cache\.common\.release_kv_cache"
    ):
        hooks.install({hooks.RELEASE_KV: print})


def test_a_defect_of_kvpoll_costs_one_request_and_no_server() -> None:
    from sglang.srt.disaggregation.common.conn import KVTransferError

    from kvpoll.engines.sglang.backend import Receiver
    from kvpoll.engines.sglang.causes import Causes

    def admit(*where: Any, **more: Any) -> None:
        raise RuntimeError("a defect")

    manager = SimpleNamespace(
        endpoint=SimpleNamespace(admit=admit), causes=Causes(), group=None, prefill_dp=None
    )
    receiver = Receiver(manager, "127.0.0.1:8998", 4711)  # type: ignore[arg-type]
    assert receiver.poll() == 0
    receiver.abort()
    with pytest.raises(KVTransferError, match="RuntimeError: a defect"):
        receiver.failure_exception()


NOT_ASKED_OF_US = {
    "_ensure_prefill_recompute_executor", "try_ensure_parallel_info",  # several DP ranks
    # staging buffers
    "_staging_handler", "require_staging", "set_kv_buffer_tensors", "transfer_infos",
    # deferred release
    "abort_notified", "bootstrap_infos", "clear_deferred_abort_state", "ensure_abort_notified",
    "attn_cp_rank", "attn_cp_size",  # context parallelism
    "conclude_state",  # allocation policy "prefill_complete", which SGLang refuses
}  # fmt: skip
"""What SGLang's scheduler may ask of a backend, but not of one that has no such thing."""

DIFFERING = {
    "0.5.21": {"conclude_state", "is_abort_release_safe"},  # not there yet; deferred release
    "1.0.1": {"send_counts", "set_draft_kv_tensors"},  # asked only of SGLang's own managers
    "1.0.2": {
        "send_counts", "set_draft_kv_tensors",
        "request_status",  # only with the backend mooncake
        "close",  # of another kind of sender
    },
}  # fmt: skip
"""How NOT_ASKED_OF_US differs in other releases."""

UNUSED_PARAMETERS = {"dest_tp_ranks", "pp_rank"}
"""SGLang 0.5.21 passes these to a sender, by keyword."""


@pytest.mark.ci
def test_sglang_is_as_the_adapter_knows_it() -> None:
    """None of this is promised by SGLang; here it says when it has moved."""
    from sglang import version
    from sglang.srt.disaggregation import decode, prefill, utils
    from sglang.srt.disaggregation.base import conn
    from sglang.srt.managers import disagg_service, scheduler

    from kvpoll.engines.sglang import hooks, releases
    from kvpoll.engines.sglang.backend import CLASSES
    from kvpoll.runtime import KVPoll

    assert {each.name: each.value for each in KVPoll} == {
        name: number for name, number in vars(conn.KVPoll).items() if name[0] != "_"
    }
    assert {each.value for each in utils.KVClassType} == {"kvargs", *CLASSES}
    assert list(inspect.signature(utils.get_kv_class).parameters) == [
        "transfer_backend",
        "class_type",
    ]
    assert "kv_bootstrap_server_class(\n            host=" in inspect.getsource(disagg_service)
    bases = (conn.BaseKVManager, conn.BaseKVSender, conn.BaseKVReceiver, conn.BaseKVBootstrapServer)
    releases.check()
    for loop in ("normal", "overlap"):  # the quarantine is checked there, once per step
        for side in ("prefill", "decode"):
            step = inspect.getsource(
                getattr(scheduler.Scheduler, f"event_loop_{loop}_disagg_{side}")
            )
            assert step.count("self.ingest_requests(") == 1
    for theirs, ours in zip(bases, CLASSES.values(), strict=True):
        for name in theirs.__abstractmethods__:
            wanted, found = (
                list(inspect.signature(getattr(each, name)).parameters) for each in (theirs, ours)
            )
            wanted = [each for each in wanted if each not in UNUSED_PARAMETERS]
            assert wanted == found[: len(wanted)], f"{ours.__name__}.{name}"
    modules = "".join(inspect.getsource(module) for module in (decode, prefill, utils, scheduler))
    asked = set(
        re.findall(
            r"\b(?:disagg_kv_sender|kv_receiver|kv_manager|kv_mgr|sender)\.(?=(\w+))", modules
        )
    )
    own = "".join(
        inspect.getsource(inspect.getmodule(CLASSES[each])) for each in ("manager", "sender")
    )
    has = {
        name
        for name in asked
        if f"self.{name}" in own or any(hasattr(each, name) for each in CLASSES.values())
    }
    assert asked - has - {*hooks.WAIT_EVENTS} == NOT_ASKED_OF_US ^ DIFFERING.get(
        version.__version__, set()
    )
