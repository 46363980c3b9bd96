"""``vllm serve`` behind vllm-router. The failure policy is "fail", so decode cannot hide a failed
transfer.
"""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from typing import ClassVar

import requests
from tools.combinations import launch
from tools.combinations.cases import POOL_TOKENS, SAMPLES, texts, words
from tools.combinations.host_caches import LOADED, STORED
from tools.combinations.results import BUILT_IN
from tools.combinations.servers import Deployment
from tools.day.fleet import at_once
from tools.day.vllm_fleet import CONNECTORS

from kvpoll.harness.servers.server import Launch, Refused
from kvpoll.harness.servers.vllm import BLOCK, EXTRA, ROLES, VLLM

SLOTS = 4
COMMON = f"--num-gpu-blocks-override {POOL_TOKENS // BLOCK} --max-model-len 512 --max-num-batched-tokens 128 --max-num-seqs {SLOTS}"
FLAGS = {
    "dp": ("", "--data-parallel-size 2"),
    "tp": ("", "--tensor-parallel-size 2"),
    "pp": ("", "--pipeline-parallel-size 2"),
    "api": ("--api-server-count 1", "--api-server-count 2"),
    "overlap": ("--no-async-scheduling", "--async-scheduling"),
    "prefix": ("--no-enable-prefix-caching", "--enable-prefix-caching"),
}
"""Without and with each feature."""

VARIABLES = {
    "UCX_TLS": "tcp,self",
    "UCX_NET_DEVICES": "lo",
    # vLLM 0.36 wants a NUMA node for each DP rank, unless this has any value.
    "VLLM_CPU_SIM_MULTI_NUMA": "0",
}
OFFLOADING = {
    "kv_connector": "OffloadingConnector",
    "kv_role": "kv_both",
    EXTRA: {"cpu_bytes_to_use": 64 << 20},
}


def after_prefill(deployment, client, **fields):
    """Run prefill's half of a request, and point the client at decode. Returns the fields
    for it.
    """
    client.url = deployment.servers["prefill"].url
    [first] = client.complete(**fields, max_tokens=1, kv_transfer_params={"do_remote_decode": True})
    client.url = deployment.servers["decode"].url
    return fields | {"kv_transfer_params": first["kv_transfer_params"]}


def balanced(deployment, client, **fields):
    """vllm-router names a DP rank for each request. Other proxies leave that to vLLM."""
    return texts(client.complete(**after_prefill(deployment, client, **fields)))


def duplicated(deployment, client):
    """Three at once, and two after the transfer. Concurrent connections reach both
    API processes.
    """
    told = after_prefill(deployment, client)
    answers = [
        each
        for count in (3, 2)
        for each in at_once(lambda _: client.complete(**told), range(count))
    ]
    return sorted({text for each in answers for text in texts(each)})


@contextmanager
def occupied(decode):
    """All slots of two DP ranks are taken meanwhile, also if vLLM spreads the samples unevenly."""
    body = {
        "prompt": "w5",
        "n": 4 * SLOTS,
        "max_tokens": 150,
        "ignore_eos": True,
        "stream": True,
        **SAMPLES,
    }
    decode.slow_down(0.1)
    try:
        with requests.post(
            f"{decode.url}/v1/completions", json=body, stream=True, timeout=60
        ) as running:
            lines = running.iter_lines()
            next(lines)
            yield
    finally:
        decode.slow_down(0)


def rejected_duplicate(deployment, client):
    def send_invalid(fields):
        with suppress(Refused):
            client.complete(**told, **fields)

    told = after_prefill(deployment, client)
    with ThreadPoolExecutor(1) as pool:
        with occupied(deployment.servers["decode"]):
            original = pool.submit(client.complete, **told)
            time.sleep(2.5)
            at_once(send_invalid, [{"max_tokens": "many"}, {"max_tokens": 4000}] * 2)
            time.sleep(1)
            assert not original.done() or original.exception(), "the original was not queued"
        return texts(original.result())


class VLLMDeployment(Deployment):
    CASES: ClassVar = {
        "Beam search": lambda client: texts(
            client.complete(n=2, max_tokens=2, use_beam_search=True)
        )
    }
    CASES |= Deployment.CASES
    PROXY_CASES: ClassVar = {
        "No router: n=3": (balanced, {"n": 3, **SAMPLES}),
        "No router: list of prompts with n=2": (balanced, {"prompt": [words(70, 4), words(70, 5), words(9, 6)], "n": 2, **SAMPLES}),
        "No router: duplicates on decode": (duplicated, {}),
        "No router: rejected duplicate of a queued request": (rejected_duplicate, {}),
    }  # fmt: skip

    def launch(self, name, features, variables):
        flags = " ".join(
            [COMMON, *(each[feature in features] for feature, each in FLAGS.items())]
        ).split()
        transfer = {} if name == "single" else self.transfer_config(name, "offload" in features)
        how = Launch(launch.vllm, variables | VARIABLES, self.source)
        return VLLM(name, self.model, self.folder, transfer, flags, how)

    def transfer_config(self, side, offloads):
        own = {
            **CONNECTORS["nixl" if self.contender == BUILT_IN else "kvpoll"],
            "kv_role": ROLES[side],
        }
        if side == "prefill" and self.contender != BUILT_IN:
            own[EXTRA] = {"bootstrap": "127.0.0.1:0"}
        both = {
            "kv_connector": "MultiConnector",
            "kv_role": ROLES[side],
            EXTRA: {"connectors": [own, OFFLOADING]},
        }
        return (both if offloads else own) | {"kv_load_failure_policy": "fail"}

    def host_copies(self, side):
        """Decode asks the transfer connector first, which has every token."""
        return ([STORED, LOADED] if side == "prefill" else [STORED]) * (
            "offload" in self.row.features(side)
        )
