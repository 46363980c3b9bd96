"""vLLM behind Dynamo's sidecars, with the commands of docs/dynamo.md."""

from engines.sglang.support.legs import traced
from engines.support.asking import alone, is_free
from engines.support.dynamo_cluster import COUNT, PAGE, Frontend, environment, words
from engines.support.guides import commands
from support.waiting import until

from kvpoll.harness.servers.server import Server, prompt, run_python, running
from kvpoll.harness.servers.vllm import VLLMPair
from kvpoll.harness.workers.ports import free_port

MODULE = "dynamo.vllm.sidecar"
GUIDES_PORTS = {"prefill": 50051, "decode": 50052}


def test_each_chat_has_a_transfer_and_a_single_servers_answer(chat_model, tmp_path):
    ports = {number: free_port() for number in GUIDES_PORTS.values()}
    arguments = {
        side: ["--grpc-port", str(ports[number]), "--served-model-name", str(chat_model), "tiny"]
        for side, number in GUIDES_PORTS.items()
    }
    pair = VLLMPair(chat_model, tmp_path, policy="fail", arguments=arguments, rust=GUIDES_PORTS)
    with running(pair):
        assert "behind the Rust frontend" in pair.prefill.log.read_text(), "it is no worker"
        for number, own in enumerate(commands(PAGE, f"python -m {MODULE}", ports)):
            sidecar = pair.adopt(Server(f"sidecar-{number}", tmp_path))
            variables = environment(tmp_path) | {"DYN_SYSTEM_PORT": str(sidecar.port)}
            sidecar.start(run_python, ["-m", MODULE, *own], variables)
        frontend = pair.adopt(Frontend(chat_model, tmp_path))
        frontend.wait_ready()

        def transfers():
            return len(traced(tmp_path, "decode", "Committed"))

        # The frontend learns of a sidecar a moment after that is ready.
        lengths = iter(range(40, 2000))
        until(lambda: frontend.streamed(prompt(next(lengths))) and transfers(), limit_s=90)
        for length in (5, 100, 300):
            before = transfers()
            asked = prompt(length, "compared")
            # The chat template puts the token 4 around a message.
            assert frontend.streamed(asked) == words(alone(pair, [4, *asked, 4], COUNT))
            assert transfers() == before + 1
        assert is_free(pair.prefill, 10)
