"""The findings in SGLang's scheduler."""

from importlib.metadata import version

from kvpoll.staging.servers.sglang import SGLang, SGLangPair  # sets the environment of SGLang's import

# isort: split
from sglang_models import SGLangModels

from confirm import CONTROL, COUNT, Deployment, outcome
from kvpoll.staging.servers.server import prompt

TITLE = f"SGLang {version('sglang')}"
VARIABLES = {f"SGLANG_DISAGGREGATION_{name}_TIMEOUT": "30" for name in ("BOOTSTRAP", "WAITING")}
VARIABLES |= {"MC_FORCE_TCP": "1", "SGLANG_HOST_IP": "127.0.0.1"}


def deployment(name, backend, probes, **flags):
    """name: of the model. flags: those of "prefill" and "decode"."""

    def pair(model, logs, connector):
        arguments = {side: flags.get(side, "").split() for side in ("prefill", "decode")}
        return SGLangPair(model, logs, connector, None, "", VARIABLES, arguments, has_single=False)

    return Deployment(
        lambda model: model.symlink_to(SGLangModels(model.parent, None, None).path(name)),
        lambda model, logs: SGLang("single", model, logs, [], {}),
        pair,
        dict.fromkeys((backend, "kvpoll"), probes),
    )


async def served(pair, tokens):
    return tokens, await outcome(pair, pair.answer(tokens, COUNT))


async def plain(pair):
    for length in (30, 79, 127):
        yield await served(pair, prompt(length))


async def shared_prefix(pair):
    """The window has 48 tokens. The second prompt needs a part of the first that lies before the first's window."""
    for length, shared in ((79, 56), (95, 72), (111, 88), (127, 104), (143, 120)):
        first = prompt(length, "first")
        await pair.answer(first, 2)
        yield await served(pair, prompt(4, "second", first[:shared]))


DEPLOYMENTS = {
    "window": deployment(
        "gemma", "mooncake", {CONTROL: plain, "A prompt shares a prefix with an earlier one": shared_prefix},
        decode="--disaggregation-decode-enable-radix-cache",
    ),
}  # fmt: skip
