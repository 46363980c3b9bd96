"""With each load format, decode serves a prefill of equal weights and refuses one in which a single
value differs.

It runs in the environment of either engine: make test-load-formats.
"""

import shutil
from contextlib import closing
from functools import partial
from importlib.util import find_spec

import pytest

if not (IS_VLLM := bool(find_spec("vllm"))) and not find_spec("sglang"):
    pytest.skip("needs an engine: make test-load-formats", allow_module_level=True)

from engines.support.asking import answered
from engines.support.load_formats import mistral, plain, sharded
from safetensors.torch import load_file

from kvpoll.harness.servers.model import ROUNDING, shortfall
from kvpoll.harness.servers.server import prompt, running

FORMATS = {
    "safetensors": plain,
    "runai_streamer": plain,
    "pt": partial(plain, file="model.pt"),
    "npcache": partial(plain, file="pytorch_model.bin"),
    "sharded_state": partial(sharded, has_scales=IS_VLLM),
    "sharded_state tp2": partial(sharded, size=2, has_scales=IS_VLLM),
    "mistral": partial(mistral, is_vllm=IS_VLLM),
}
if IS_VLLM:
    from kvpoll.harness.servers.vllm import VLLMPair

    make_pair = partial(
        VLLMPair, policy="fail", arguments={"prefill": ["--pipeline-parallel-size", "2"]}
    )
    FORMATS |= {"hf": plain, "runai_streamer_sharded": FORMATS["sharded_state"]}
else:
    from kvpoll.harness.servers.sglang import SGLangPair

    make_pair = partial(
        SGLangPair,
        mistake="engines.sglang.injected.further_models",
        has_single=False,
        arguments={"prefill": ["--pp-size", "2"]},
    )
    FORMATS |= {"presharded": plain}


@pytest.fixture(scope="module")
def pairs(model, tmp_path_factory):
    """A pair with the model, whose prefill is a pipeline, and a pair with a fine-tune. Tests
    replace their decodes.
    """
    tuned, tensors = tmp_path_factory.mktemp("tuned"), load_file(model / "model.safetensors")
    values = tensors["model.layers.2.self_attn.k_proj.weight"].view(-1)
    values[len(values) * 5 // 6] += 1  # No sample has it.
    plain(tensors, shutil.copytree(model, tuned, dirs_exist_ok=True))
    with (
        running(make_pair(model, tmp_path_factory.mktemp("equal"))) as equal,
        running(make_pair(tuned, tmp_path_factory.mktemp("other"), arguments={})) as other,
    ):
        equal.decode.close()
        other.decode.close()
        yield equal, other


@pytest.mark.parametrize("name", FORMATS)
def test_equal_weights_are_served_and_others_are_refused(pairs, model, name, tmp_path):
    equal, other = pairs
    equal.model = equal.folder = shutil.copytree(
        model, tmp_path / "model", ignore=shutil.ignore_patterns("model.*")
    )
    flags = FORMATS[name](load_file(model / "model.safetensors"), equal.model)
    # its first start writes the files that later ones load
    for _ in range(2 if name == "presharded" else 1):
        with closing(equal.start("decode", "--load-format", name.split()[0], *flags)) as decode:
            equal.decode = other.decode = decode
            decode.wait_ready()
            tokens = answered(equal, prompt(40), 4)
            assert isinstance(tokens, list) and shortfall(model, prompt(40), tokens) < ROUNDING
            assert isinstance(answered(other, prompt(40, "other"), 4), str)
            log = decode.log.read_text()
            assert "they differ in: attention;" in log
