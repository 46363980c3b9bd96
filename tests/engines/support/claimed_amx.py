"""Starts one server in processes whose torch reports a CPU with AMX, whichever CPU this is.

The harness runs in a new interpreter, because the fork server of the tests has imported its engine
already.
"""

import asyncio
import json
import os
import sys
from pathlib import Path

from support import processes

from kvpoll.harness.servers.server import START_S, running

COUNT = 8
SITE = Path(__file__).with_name("amx_site")

VLLM_FLAGS = ["--no-enable-prefix-caching"]
"""On a CPU, vLLM 0.32 crashes in Mamba-2 with a prefix cache, also without a connector."""


def generate(engine, model, folder, prompt):
    """Return the tokens that a single server of "vllm" or "sglang" generates there."""
    command = processes.python("-m", __name__, engine, model, folder, json.dumps(prompt))
    variables = {"PYTHONPATH": os.pathsep.join([str(SITE), os.environ["PYTHONPATH"]])}
    done = processes.run(command, variables=variables, limit_s=2 * START_S)
    return json.loads(done.stdout.splitlines()[-1])


def main(engine, model, folder, prompt):
    """Run in the new interpreter: start the server, and print its tokens as JSON."""
    import torch

    assert torch.cpu._is_amx_tile_supported(), "this torch detects AMX in another way"
    if engine == "vllm":
        from kvpoll.harness.servers.vllm import VLLM

        server = VLLM("single", Path(model), Path(folder), {}, VLLM_FLAGS)
    else:
        from kvpoll.harness.servers.sglang import SGLang

        server = SGLang("single", Path(model), Path(folder), [], {})
    with running(server):
        answer = asyncio.run(server.complete(json.loads(prompt), COUNT))
    tokens = answer["choices"][0]["token_ids"] if engine == "vllm" else answer["output_ids"]
    print(json.dumps(tokens))


if __name__ == "__main__":
    main(*sys.argv[1:])
