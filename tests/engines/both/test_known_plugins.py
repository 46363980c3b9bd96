"""With its defaults, kvpoll serves beside an engine's official plugins: make test-plugins."""

from importlib.metadata import entry_points
from importlib.util import find_spec

import pytest

if not find_spec("smg_grpc_servicer"):
    pytest.skip("needs the plugins: make test-plugins", allow_module_level=True)

from engines.support.asking import answered
from support import processes

from kvpoll.harness.servers.model import ROUNDING, shortfall
from kvpoll.harness.servers.server import START_S, prompt, running

if IS_VLLM := bool(find_spec("vllm")):
    from kvpoll.harness.servers.vllm import VLLMPair

    GROUP = "vllm.general_plugins"
    NAMES = {"smg-servicer", "gguf", "bitsandbytes", "vllm-router-kv-aware"}
else:
    from kvpoll.harness.servers.sglang import SGLangPair

    GROUP = "sglang.srt.plugins"
    NAMES = {"smg-servicer", "smg-zmq", "smg-managed-epd"}


def test_a_pair_serves_without_any_setting(model, tmp_path):
    assert entry_points(group=GROUP).names >= NAMES
    if IS_VLLM:
        pair = VLLMPair(model, tmp_path, policy="fail")
    else:
        pair = SGLangPair(model, tmp_path, has_single=False)
    with running(pair):
        tokens = answered(pair, prompt(40), 4)
        assert isinstance(tokens, list) and shortfall(model, prompt(40), tokens) < ROUNDING
        assert "Failed to load plugin" not in pair.decode.log.read_text()


if IS_VLLM:

    def test_the_routers_function_reaches_the_workers_and_no_other_does(model):
        command = processes.python("-m", "engines.vllm.support.function_rpc", model)
        variables = {"VLLM_ALLOW_INSECURE_SERIALIZATION": "1"}
        printed = processes.run(command, variables=variables, limit_s=2 * START_S).stdout
        assert "vllm-router: ran" in printed and "collective_rpc: refused" in printed
