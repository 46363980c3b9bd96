"""An engine's own serving benchmark through its router, with kvpoll and with the built-in connector
over one library.

    PYTHONPATH=tests python -m tools.bench.servers.serving ENGINE ROUNDS REQUESTS

It prints JSON: connector -> the benchmark's result for each round. The model must be in Hugging
Face's cache (``guides.download``). Built-in connectors listen on all interfaces, so run it in a
namespace that has only loopback.
"""

import json
import sys
import tempfile
from contextlib import ExitStack
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace

from engines.support.guides import MODEL
from huggingface_hub import try_to_load_from_cache
from support.equal_cores import require_all_cores

from kvpoll.harness.servers.server import Command

LOAD = ["--request-rate", "2", "--max-concurrency", "4", "--disable-tqdm"]
"""Random arrivals and lengths keep the four clients out of step, so that a request finds decode
busy.
"""

WARM_UP_REQUESTS, REQUEST_LIMIT_S = 3, 120


def run(fleet, requests, seed):
    """One run of the benchmark. Raises RuntimeError unless every request was answered."""
    result = fleet.folder / f"{seed}.json"
    arguments = ["--host", "127.0.0.1", "--port", fleet.router.url.rpartition(":")[2], *LOAD]
    arguments += [
        "--model",
        str(fleet.models.first),
        "--num-prompts",
        str(requests),
        "--seed",
        str(seed),
    ]
    client = Command(f"client{seed}", fleet.folder, fleet.benchmark, arguments, str(result))
    try:
        client.process.join(REQUEST_LIMIT_S * requests)
    finally:
        client.close()
    found = json.loads(result.read_text()) if result.exists() else {}
    if found.get("completed") != requests:
        logs = [
            f"{each.name}:\n{each.log.read_text()[-2000:]}" for each in (*fleet.servers, client)
        ]
        raise RuntimeError(
            "\n".join([f"{fleet.connector}: not all {requests} requests were answered", *logs])
        )
    require_all_cores([*fleet.servers, fleet.router])
    figures = {name: value for name, value in found.items() if isinstance(value, int | float)}
    figures["ttft_ms"] = [1000 * ttft_s for ttft_s in found["ttfts"]]
    figures["itl_ms"] = [1000 * gap_s for request in found["itls"] for gap_s in request]
    return figures


def main(engine, rounds, requests):
    kind = import_module(f"tools.bench.servers.serving_{engine}").Serving
    models = SimpleNamespace(first=Path(try_to_load_from_cache(MODEL, "model.safetensors")).parent)
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        fleets = [kind(name, models, folder / name) for name in ("kvpoll", kind.BUILT_IN)]
        for fleet in fleets:
            print(f"{engine} with {fleet.connector}: starting", file=sys.stderr)
            stack.callback(fleet.close)
            fleet.open()
            run(fleet, WARM_UP_REQUESTS, 0)
        found = {fleet.connector: [] for fleet in fleets}
        for seed in range(1, rounds + 1):
            for fleet in fleets if seed % 2 else reversed(fleets):
                print(f"{engine} with {fleet.connector}: round {seed} of {rounds}", file=sys.stderr)
                found[fleet.connector].append(run(fleet, requests, seed))
        for fleet in fleets:
            fleet.check_transfers(WARM_UP_REQUESTS + rounds * requests)
    print(json.dumps(found))


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]))
