"""Drafts, window pools, sparse attention and Mamba's state on real SGLang servers, compared by
tokens and by bytes.
"""

from __future__ import annotations

import asyncio
import re
from concurrent.futures import ThreadPoolExecutor, wait
from importlib.metadata import version

import pytest
import requests
from engines.sglang.injected.sglang_probe import compared, pieces_of
from engines.sglang.support.legs import leg
from engines.sglang.support.models import SGLangModels
from engines.support.asking import answered, is_free
from engines.support.deployments import BEGIN, COUNT, PROMPTS, ROOMS
from support.waiting import until

from kvpoll.harness.servers.server import prompt, running
from kvpoll.harness.servers.sglang import SGLang, SGLangPair

TP2, PP2 = "--tp-size 2", "--pp-size 2"
CACHE = "--disaggregation-decode-enable-radix-cache"
MTP = (
    "--speculative-algorithm EAGLE --speculative-eagle-topk 1 --speculative-num-steps 2 "
    "--speculative-num-draft-tokens 3 --speculative-draft-attention-backend intel_amx"
)
EAGLE = f"{MTP} --speculative-draft-model-path @eagle"
FLAGS = {
    "dsa": "--page-size 64",
    "gpt-oss": "--attention-backend intel_amx",
    "lfm2": "--page-size 1 --max-mamba-cache-size 64",
}

TABLE = {
    "eagle": ("llama", EAGLE, EAGLE, {"draft": "draft"}),
    "eagle-on-decode": ("llama", "", EAGLE, {}),
    "eagle-on-prefill": ("llama", EAGLE, "", {}),
    "eagle+tp2-to-tp1+cache": ("llama", f"{EAGLE} {TP2}", f"{EAGLE} {CACHE}", {"draft": "draft"}),
    "mtp+tp1-to-tp2": ("deepseek", MTP, f"{MTP} {TP2}", {"draft": "draft"}),
    "mtp+pp2": ("deepseek", f"{MTP} {PP2}", MTP, {"draft": "draft"}),
    "mtp-on-decode": ("deepseek", "", MTP, {}),
    "gemma+tp2-to-tp1+cache": ("gemma", TP2, CACHE, {"swa": "window"}),
    "gpt-oss+pp2": ("gpt-oss", PP2, "", {"swa": "window"}),
    "gpt-oss+tp1-to-tp2": ("gpt-oss", "", TP2, {"swa": "window"}),
    "dsa+tp2-to-tp1+cache": ("dsa", TP2, CACHE, {"dsa": "index"}),
    "dsa+mtp": ("dsa", MTP, MTP, {"dsa": "draft index", "draft": "draft"}),
    "dsa+mtp-on-decode+cache": ("dsa", "", f"{MTP} {CACHE}", {"dsa": "index"}),
    "mamba+tp2-to-tp1": ("lfm2", TP2, "", {"mamba": "mamba"}),
    "mamba+tp1-to-tp2+cache": ("lfm2", "", f"{TP2} {CACHE}", {"mamba": "mamba"}),
    "cp": ("qwen3", f"{TP2} --attn-cp-size 2 --enable-prefill-cp --cp-strategy zigzag", "", {}),
}
"""The model, the flags of prefill and of decode, and SGLang's lists beside "kv" with the kvpoll
groups that carry each.
"""


def flags(models, name, text):
    words = f"{FLAGS.get(name, '')} {text}".split()
    return [str(models.path(each[1:])) if each[0] == "@" else each for each in words]


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    folder = tmp_path_factory.mktemp("models")
    found = SGLangModels(
        folder,
        lambda model, name: SGLang("single", model, folder, flags(found, name, ""), {}),
        lambda answer: answer["output_ids"],
    )
    return found


def deployed(models, name, folder, prefill, decode, mistake="engines.sglang.injected.sglang_probe"):
    arguments = {"prefill": flags(models, name, prefill), "decode": flags(models, name, decode)}
    return running(
        SGLangPair(
            models.path(name), folder, mistake=mistake, arguments=arguments, has_single=False
        )
    )


def check(pair, wanted, lists, **more):
    """All prompts at once, with cold and with warm caches. Returns the rooms of the
    second round.
    """
    for is_warm in (False, True):
        if is_warm:  # Mamba's state is cached only where a prompt has ended
            answered(pair, BEGIN, 1, **more)
        rooms = [next(ROOMS) for _ in PROMPTS]
        with ThreadPoolExecutor(len(PROMPTS)) as pool:
            got = list(
                pool.map(
                    lambda each, room: answered(pair, each, COUNT, room=room, **more),
                    PROMPTS,
                    rooms,
                )
            )
        assert got == wanted
        assert [compared(pair.folder, room) for room in rooms] == [
            dict.fromkeys(["kv", *lists], True)
        ] * len(rooms)
    assert is_free(pair.prefill, 20) and is_free(pair.decode, 20)
    return rooms


@pytest.mark.parametrize("row", TABLE)
def test_every_group_arrives(models, tmp_path, row):
    name, prefill, decode, lists = TABLE[row]
    if name == "gemma" and version("sglang").startswith("0."):
        lists = {}  # it gets a window pool from SGLang 1.0 on
    wanted = models.answers(name)
    with deployed(models, name, tmp_path, prefill, decode) as pair:
        pieces = [pieces_of(tmp_path, room) for room in check(pair, wanted, lists)]
        assert re.search("#cached-token: [1-9]", pair.prefill.log.read_text()), (
            "prefill's prefix cache was never hit"
        )
        if CACHE in decode:
            counts = [
                [sum(name[:3] == "kv/" for name in each[side]) for side in ("decode", "prefill")]
                for each in pieces
            ]
            assert any(received < computed for received, computed in counts), (
                "decode's prefix cache was never hit"
            )
        for listed, group in lists.items():  # the control
            (tmp_path / "lose").write_text(group)
            room = next(ROOMS)
            answered(pair, prompt(200, room), COUNT, room=room)
            assert (compared(tmp_path, room)["kv"], compared(tmp_path, room)[listed]) == (
                True,
                False,
            )


def test_another_draft_model_fails_the_request(models, tmp_path):
    with deployed(
        models, "llama", tmp_path, EAGLE, EAGLE.replace("@eagle", "@other-eagle")
    ) as pair:
        assert "cache group 'draft': weights of the model differs" in answered(
            pair, PROMPTS[1], COUNT
        )


def test_a_lora_adapter_gives_the_right_tokens_and_another_one_fails(models, tmp_path):
    def served_with(second):
        return f"--enable-lora --lora-backend torch_native --lora-paths a={models.path('lora')} b={models.path(second)}"

    with running(
        SGLang("single", models.path("llama"), tmp_path, served_with("other-lora").split(), {})
    ) as single:
        wanted = [
            asyncio.run(single.complete(each, COUNT, lora_path="a"))["output_ids"]
            for each in PROMPTS
        ]
    assert wanted != models.answers("llama")
    with deployed(
        models, "llama", tmp_path, served_with("other-lora"), served_with("lora")
    ) as pair:
        check(pair, wanted, {}, lora_path="a")
        assert "the LoRA adapter differs" in answered(pair, PROMPTS[1], COUNT, lora_path="b")


SMALL = "--max-total-tokens 512 --num-reserved-decode-tokens 8"
FAULTS = {
    "window+draft": ("gpt-oss", f"{EAGLE} {SMALL}", ["window", "draft"], ["swa", "draft"]),
    "dsa+mtp": ("dsa", f"{MTP} {SMALL}", ["index"], ["dsa", "draft"]),
    "mamba": ("lfm2", SMALL, ["mamba 1"], ["mamba"]),
}
"""The model, the flags of both sides, the groups whose writes are held back, and SGLang's lists
beside "kv".
"""


@pytest.mark.parametrize("row", FAULTS)
def test_an_abort_and_a_dead_prefill_in_mid_transfer_leave_no_page_held_or_overwritten(
    models, tmp_path, row
):
    """Decode has room for one long prompt, so the next one gets the pages of the failed one."""
    name, both, groups, lists = FAULTS[row]
    wanted, hold, held = models.answers(name)[2], tmp_path / "hold", tmp_path / "held"

    def interrupted(pool, group):
        held.unlink(missing_ok=True)
        hold.write_text(group)
        more = {"rid": f"late {next(ROOMS)}", **pair.meeting()}
        legs = [
            pool.submit(leg, pair, side, prompt(300, group), COUNT, **more)
            for side in (pair.prefill, pair.decode)
        ]
        until(held.exists)
        return more["rid"], legs[1]

    def is_served():
        room = next(ROOMS)
        has_tokens = answered(pair, PROMPTS[2], COUNT, room=room) == wanted
        return has_tokens and compared(tmp_path, room) == dict.fromkeys(["kv", *lists], True)

    def is_idle(server):
        """SGLang flushes only when no request holds anything, and exits when it is idle and any
        pool has leaked.
        """
        return is_free(server, 30) and requests.post(f"{server.url}/flush_cache", timeout=30).ok

    with deployed(models, name, tmp_path, both, both) as pair, ThreadPoolExecutor(4) as pool:
        for group in groups:
            rid, answer = interrupted(pool, group)
            asyncio.run(pair.abort("decode", rid))
            assert "aborted" in answer.result(20).lower()
            following = pool.submit(is_served)
            assert pair.decode.held() >= 300 and not wait([following], 2).done
            hold.unlink()
            assert following.result()
            until(lambda: is_idle(pair.prefill) and is_idle(pair.decode))
        _, answer = interrupted(pool, groups[0])
        pair.prefill.close()
        hold.unlink()
        assert "prefill_lost" in answer.result(60)
        until(lambda: is_idle(pair.decode))
        pair.prefill = pair.start("prefill")
        pair.prefill.wait_ready()
        assert is_served()
