"""The findings in SGLang's scheduler and its NIXL backend."""

import asyncio
from importlib.metadata import version

# sets the environment of SGLang's import
from kvpoll.harness.servers.sglang import SGLang, SGLangPair

# isort: split
from engines.sglang.support.models import SGLangModels
from tools.confirm import CONTROL, COUNT, Deployment, outcome

from kvpoll.harness.servers.server import prompt

TITLE = f"SGLang {version('sglang')}"
VARIABLES = {f"SGLANG_DISAGGREGATION_{name}_TIMEOUT": "30" for name in ("BOOTSTRAP", "WAITING")}
VARIABLES |= {"MC_FORCE_TCP": "1", "SGLANG_HOST_IP": "127.0.0.1"}


def deployment(name, connectors, probes, common="", **flags):
    """name: of the model. common: the flags of all servers. flags: those of "prefill"
    and "decode".
    """

    def pair(model, logs, connector):
        arguments = {
            side: f"{common} {flags.get(side, '')}".split() for side in ("prefill", "decode")
        }
        imported = "tools.confirm.nixl_on_cpu" * (connector == "nixl")
        return SGLangPair(
            model, logs, connector, None, imported, VARIABLES, arguments, has_single=False
        )

    return Deployment(
        lambda model: model.symlink_to(SGLangModels(model.parent, None, None).path(name)),
        lambda model, logs: SGLang("single", model, logs, common.split(), {}),
        pair,
        dict.fromkeys(connectors, probes),
    )


async def served(pair, tokens):
    return tokens, await outcome(pair, pair.answer(tokens, COUNT))


async def plain(pair):
    for length in (30, 79, 127):
        yield await served(pair, prompt(length))


async def shared_prefix(pair):
    """The window has 48 tokens. The second prompt needs a part of the first that lies before the
    first's window.
    """
    for length, shared in ((79, 56), (95, 72), (111, 88), (127, 104), (143, 120)):
        first = prompt(length, "first")
        await pair.answer(first, 2)
        yield await served(pair, prompt(4, "second", first[:shared]))


async def retracted(pair):
    """Four prompts fit into decode's pool, and their answers do not. Its steps are slowed, so that
    they overlap.
    """
    pair.decode.slow_down(0.2)
    for batch in range(3):
        for each in await asyncio.gather(
            *(served(pair, prompt(24, f"{batch} {number}")) for number in range(4))
        ):
            yield each
    assert "Retract requests" in pair.decode.log.read_text(), "decode has retracted nothing"


async def pipelined(pair):
    """If they fail, it must be for the reason that the fuzzer has found."""
    for tokens, answer in await asyncio.gather(
        *(served(pair, prompt(length)) for length in (30, 79, 127))
    ):
        assert (
            not isinstance(answer, str)
            or "build_transfer_entry_pairs" in pair.prefill.log.read_text()
        ), answer
        yield tokens, answer


DEPLOYMENTS = {
    "window": deployment(
        "gemma", ("mooncake", "kvpoll"),
        {CONTROL: plain, "A prompt shares a prefix with an earlier one": shared_prefix},
        decode="--disaggregation-decode-enable-radix-cache",
    ),
    "mamba": deployment(
        "lfm2", ("mooncake", "kvpoll"), {CONTROL: plain, "Decode's pool fills up": retracted}, "--disable-radix-cache",
        decode="--max-total-tokens 176 --num-reserved-decode-tokens 4",
    ),
    "one-stage": deployment("llama", ("nixl",), {CONTROL: plain}),
    "pipeline": deployment("llama", ("nixl", "kvpoll"), {"Prefill has two stages": pipelined}, prefill="--pp-size 2"),
}  # fmt: skip
