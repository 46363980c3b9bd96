"""The findings in vLLM's connectors. Blocks and prefill chunks have 32 tokens, and so has the
window of every other layer. In the model with chunked local attention, its chunks have 64.
"""

import asyncio
import secrets
from functools import partial
from importlib import import_module

# sets the environment of vLLM's import
from kvpoll.harness.servers.vllm import BEHIND_RUST, ROLES, VLLM, VLLMPair, serve

# isort: split
from tools.confirm import CONTROL, COUNT, Deployment, outcome
from vllm.version import __version__

from kvpoll.fuzzing.vllm.catalogue import DECLARED
from kvpoll.fuzzing.vllm.declaration import HOST, Call, Site
from kvpoll.fuzzing.vllm.transfer_connectors import side_channels
from kvpoll.harness.servers.model import make
from kvpoll.harness.servers.server import Launch, Refused, prompt

TITLE = f"vLLM {__version__}"
FLAGS = ("--max-num-batched-tokens", "32", "--num-gpu-blocks-override", "200")
# The proxies read neither a site's pool nor its folder.
SITES = {
    side: Site(
        side=side,
        engine_id=side,
        host=HOST,
        port=port,
        tp=1,
        pp=1,
        options=frozenset(),
        timeout_s=30,
        pages=0,
        page_bytes=0,
        folder="",
    )
    for side, port in (("prefill", 5600), ("decode", 5700))
}
SETTINGS = {"HostBufferConnector": {"kv_connector_module_path": "tools.confirm.host_buffer"}}


def serve_with_nixl(arguments):
    import_module("tools.confirm.nixl_on_cpu")
    serve(arguments)


class Pair(VLLMPair):
    """Sends requests as the connector's own proxy does. A failed load is an error, so decode
    recomputes nothing.
    """

    def start(self, name):
        config = {
            "kv_connector": self.connector,
            "kv_role": ROLES[name],
            "kv_buffer_device": "cpu",
            "engine_id": name,
        }
        config = (
            self.transfer_config(name)
            if self.connector == "kvpoll"
            else config | SETTINGS.get(self.connector, {})
        )
        config |= {"kv_load_failure_policy": "fail"}
        frontend = BEHIND_RUST.variables if name in self.rust else {}
        launch = Launch(serve_with_nixl, {**side_channels(SITES[name]), **frontend})
        return self.adopt(VLLM(name, self.model, self.folder, config, FLAGS, launch))

    async def served(self, tokens, turn=None):
        """turn: a lock that keeps other prompts out of its prefill steps."""
        proxy = DECLARED.get(self.connector, DECLARED["KvpollConnector"]).proxy()
        if not proxy.is_concurrent:
            async with turn or asyncio.Lock():
                params = await self.first(tokens)
            return await self.decoded(tokens, params)
        call = Call(secrets.token_hex(8), tokens, **SITES)
        first = self.prefill.complete(tokens, 1, proxy.prefill(call), request_id=call.id)
        return (
            await asyncio.gather(
                first, self.decoded(tokens, proxy.decode(call, None), request_id=call.id)
            )
        )[1]

    async def decoded(self, tokens, params, **more):
        return tokens, await outcome(self, self.decode.complete(tokens, COUNT, params, **more))


async def of_lengths(lengths, pair):
    turn = asyncio.Lock()
    for each in await asyncio.gather(
        *(pair.served(prompt(length, seed), turn) for seed, length in enumerate(lengths))
    ):
        yield each


async def repeated_leg(pair):
    """Another request has reused prefill's blocks by the time of the retry."""
    for length in (20, 24, 28, 50, 90):
        params = await pair.first(tokens := prompt(length, "repeated"))
        await pair.decode.complete(tokens, 1, params)
        await pair.decode.complete(
            other := prompt(30, f"after {length}"), 1, await pair.first(other)
        )
        yield await pair.decoded(tokens, params)


async def chunked_together(pair):
    """Prefill's steps are slowed, so that the second prompt begins in the step that ends
    the first.
    """
    pair.prefill.slow_down(0.5)
    for lengths in ((76, 23), (100, 70), (80, 30), (70, 60), (110, 50)):
        leading, tokens = (prompt(length, "chunked") for length in lengths)
        other = asyncio.create_task(pair.served(leading))
        await asyncio.sleep(0.3)
        yield (await asyncio.gather(other, pair.served(tokens)))[1]


async def in_lists(pair):
    """Each call has two different prompts of one length."""
    for length in (40, 64, 90, 128):
        prompts = [prompt(length, seed) for seed in ("first", "second")]
        try:
            response = await pair.decode.complete(prompts, COUNT, await pair.first(prompts))
            answers = [choice["token_ids"] for choice in response["choices"]]
        except Refused as error:
            answers = [str(error)] * len(prompts)
        for each in zip(prompts, answers, strict=True):
            yield each


PLAIN = {CONTROL: partial(of_lengths, (23, 50, 62, 64, 70, 90, 94, 96))}
WINDOW = {"A prompt ends one token before a block does": partial(of_lengths, (63, 95) * 4)}
RETRY = {"The proxy repeats decode's leg": repeated_leg}
CHUNKS = {"Two prompts share a prefill chunk": chunked_together}
LISTS = {"A list of two prompts": in_lists}
OFF_BOUNDARY = {CONTROL: partial(of_lengths, (32, 63, 65, 96, 127, 129, 160, 200))}
ON_BOUNDARY = {
    "A prompt is a multiple of the attention chunk": partial(of_lengths, (64, 128, 192, 256) * 2)
}
LLAMA_4 = {
    "kind": "llama4_text",
    "attention_chunk_size": 64,
    "intermediate_size_mlp": 512,
    "interleave_moe_layer_step": 8,  # This is more than its layers, so none has experts.
}
DEPLOYMENTS = {
    "window": Deployment(
        partial(make, sliding_window=32, layer_types=["sliding_attention", "full_attention"] * 2),
        lambda model, logs: VLLM("single", model, logs, {}, FLAGS),
        Pair,
        {
            "NixlConnector": PLAIN | WINDOW | RETRY | CHUNKS,
            "HostBufferConnector": PLAIN | CHUNKS,
            "kvpoll": PLAIN | WINDOW | RETRY | CHUNKS,
            "NixlPushConnector": PLAIN | WINDOW,
        },
    ),
    "chunked": Deployment(
        make=partial(make, **LLAMA_4),
        single=lambda model, logs: VLLM("single", model, logs, {}, FLAGS),
        pair=Pair,
        probes=dict.fromkeys(("NixlConnector", "kvpoll"), OFF_BOUNDARY | ON_BOUNDARY),
    ),
    "lists": Deployment(
        make=make,
        single=lambda model, logs: VLLM("single", model, logs, {}, FLAGS),
        pair=Pair,
        probes=dict.fromkeys(("NixlConnector", "kvpoll"), PLAIN | LISTS),
    ),
    "lists-rust": Deployment(
        make=make,
        single=lambda model, logs: VLLM("single", model, logs, {}, FLAGS),
        pair=partial(Pair, rust=tuple(SITES)),
        probes=dict.fromkeys(("NixlConnector", "kvpoll"), PLAIN | LISTS),
    ),
}
