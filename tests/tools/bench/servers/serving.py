"""An engine's own serving benchmark through its router, with kvpoll and the built-in connector.

    PYTHONPATH=tests python -m tools.bench.servers.serving ENGINE ROUNDS REQUESTS

It prints JSON: connector -> a ``ServingRun`` for each round. The model must be in Hugging Face's
cache (``guides.download``).

Both connectors use the same transfer library. In each round they get the same requests, one after
the other, and they alternate in going first. Each run has new servers, because a server keeps its
speed for as long as it runs, and so would make the rounds agree too well.

``serving_vllm`` and ``serving_sglang`` each have a class ``Deployment``. It is a ``Fleet`` with two
more methods: ``benchmark`` is the main function of the engine's client, and ``check_transfers``
raises unless the KV of all requests was transferred.
"""

import json
import sys
import tempfile
from contextlib import closing
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace

from engines.support.guides import MODEL
from huggingface_hub import try_to_load_from_cache
from support.equal_cores import require_all_cores
from tools.bench.servers.records import ServingRun
from tools.day.fleet import Fleet

from kvpoll.harness.servers.server import Command

LOAD_FLAGS = ["--request-rate", "2", "--max-concurrency", "4", "--disable-tqdm"]
"""Random arrivals and lengths keep the clients out of step, so that a request finds decode busy."""

WARM_UP_REQUESTS = 3
REQUEST_LIMIT_S = 120


def run_benchmark(deployment: Fleet, requests: int, seed: int) -> ServingRun:
    """Run the engine's client once. Raises RuntimeError unless every request was answered."""
    result_file = deployment.folder / f"{seed}.json"
    flags = [
        *("--host", "127.0.0.1"),
        *("--port", str(deployment.router.port)),
        *LOAD_FLAGS,
        *("--model", str(deployment.models.first)),
        *("--num-prompts", str(requests)),
        *("--seed", str(seed)),
    ]
    name = f"client{seed}"
    client = Command(name, deployment.folder, deployment.benchmark, flags, str(result_file))
    try:
        client.process.join(REQUEST_LIMIT_S * requests)
    finally:
        client.close()

    result = json.loads(result_file.read_text()) if result_file.exists() else {}
    if result.get("completed") != requests:
        lines = [f"{deployment.connector}: not all {requests} requests were answered"]
        for server in (*deployment.servers, client):
            lines.append(f"{server.name}:\n{server.log.read_text()[-2000:]}")
        raise RuntimeError("\n".join(lines))
    require_all_cores([*deployment.servers, deployment.router])
    return ServingRun(
        completed=result["completed"],
        median_ttft_ms=result["median_ttft_ms"],
        median_itl_ms=result["median_itl_ms"],
        output_throughput=result["output_throughput"],
        ttft_ms=[1000 * ttft_s for ttft_s in result["ttfts"]],
        itl_ms=[1000 * gap_s for request in result["itls"] for gap_s in request],
    )


def run_on_new_servers(deployment: Fleet, requests: int, seed: int) -> ServingRun:
    """Start a deployment, warm it up, run the benchmark once, and stop it."""
    with closing(deployment):
        deployment.open()
        run_benchmark(deployment, WARM_UP_REQUESTS, seed=0)
        run = run_benchmark(deployment, requests, seed)
        deployment.check_transfers(WARM_UP_REQUESTS + requests)
    return run


def main(engine: str, round_count: int, requests: int) -> None:
    deployment_class = import_module(f"tools.bench.servers.serving_{engine}").Deployment
    weights = Path(try_to_load_from_cache(MODEL, "model.safetensors"))
    models = SimpleNamespace(first=weights.parent)  # A fleet starts from its first checkpoint.
    connectors = ("kvpoll", deployment_class.BUILT_IN)
    runs = {connector: [] for connector in connectors}
    for number in range(1, round_count + 1):
        in_turn = connectors if number % 2 == 1 else reversed(connectors)
        for connector in in_turn:
            print(f"{engine} with {connector}: round {number} of {round_count}", file=sys.stderr)
            with tempfile.TemporaryDirectory() as folder:
                deployment = deployment_class(connector, models, Path(folder, connector))
                run = run_on_new_servers(deployment, requests, seed=number)
            runs[connector].append(run._asdict())
    print(json.dumps(runs))


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]))
