"""Measures the CPU time that reading the weights adds to vLLM's start, and to an update.

    python -m tools.weights_cost MODEL_FOLDER checksums|rows|samples

It needs vLLM's environment. ``checksums`` is what kvpoll does. The others are cheaper ways that
miss changes: ``rows`` adds 32 bytes of each row to the samples, and ``samples`` adds nothing.
With ``checksums``, it also measures the search for direct writes.
"""

from __future__ import annotations

import argparse
import hashlib
import os
import statistics
import time
from collections.abc import Callable, Sequence
from typing import Any
from unittest import mock

import torch

from kvpoll.engines.weights import checkpoints, checksums, direct_writes, parameters, tensors

UPDATES = 5
GAPS_S = (0.02, 0.2)


def of_rows(tensor: torch.Tensor, dtype: torch.dtype) -> bytes:
    starts = tensor.reshape(-1, tensor.shape[-1])[:, :16].to(dtype).contiguous()
    return hashlib.sha256(starts.view(torch.uint8).numpy()).digest()[:16]


WAYS: dict[str, Callable[..., bytes]] = {
    "checksums": checksums.of_tensor,
    "rows": of_rows,
    "samples": lambda tensor, dtype: b"not summed",
}


def timed(module: Any, name: str) -> list[float]:
    """Return a list that gets the CPU time of each call of a module's function."""
    function = getattr(module, name)
    times_s = []

    def timing(*arguments: Any) -> Any:
        begun_s = time.thread_time()
        result = function(*arguments)
        times_s.append(time.thread_time() - begun_s)
        return result

    setattr(module, name, timing)
    return times_s


def start(model: str, skipped: Sequence[str]) -> Any:
    """Start a decode engine on one thread, which skips these checks."""
    from kvpoll.harness.servers import plain_cpu, vllm  # noqa: F401

    # isort: split
    from vllm import LLM
    from vllm.config import KVTransferConfig

    transfer = KVTransferConfig(
        kv_connector="KvpollConnector",
        kv_connector_module_path="kvpoll.engines.vllm",
        kv_role="kv_consumer",
        kv_connector_extra_config={"skip_checks": list(skipped)},
    )
    return LLM(
        model,
        kv_transfer_config=transfer,
        distributed_executor_backend="uni",
        enforce_eager=True,
        max_model_len=256,
    )


def report_direct_writes(engine: Any) -> None:
    """Time an RPC that kvpoll does not know, and the probe that it leaves for the transfers."""
    begun_s = time.process_time()
    [weights] = engine.collective_rpc(lambda worker: worker.kvpoll_updates.weights)
    print(f"first unknown RPC: {time.process_time() - begun_s:.3f} s")
    blocks_s = timed(direct_writes.Sweep, "_checksum")
    weights.named("reads every block")
    blocks = len(blocks_s)
    print(f"all {blocks} blocks: {sum(blocks_s):.3f} s")
    for gap_s in GAPS_S:
        blocks_s.clear()
        stamps_s = []
        while len(blocks_s) < blocks:
            time.sleep(gap_s)
            begun_s = time.thread_time()
            weights.stamp()
            stamps_s.append(time.thread_time() - begun_s)
        transfers = len(stamps_s)
        print(
            f"every {gap_s} s: {1e3 * sum(stamps_s) / transfers:.2f} ms a transfer, of which "
            f"{1e3 * sum(blocks_s) / transfers:.2f} ms for blocks; {transfers} transfers for all"
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model")
    parser.add_argument("way", choices=WAYS)
    given = parser.parse_args()
    os.environ["VLLM_ENABLE_V1_MULTIPROCESSING"] = "0"
    torch.set_num_threads(1)
    # Otherwise whoever reads a page first, kvpoll or the engine, is charged for the disk.
    checkpoints.of_files(checkpoints.ranges(given.model), {})
    with mock.patch.object(checksums, "of_tensor", WAYS[given.way]):
        tensors_s = timed(tensors, "sample")
        parameters_s = timed(parameters, "of_model")
        load_s = timed(tensors.Loaded, "_load")
        engine = start(given.model, ["extensions"])
        print(
            f"start: {time.process_time():.1f} s; load_weights: {sum(load_s):.3f} s, of which "
            f"{sum(tensors_s):.3f} s for tensors; parameters: {sum(parameters_s):.3f} s"
        )
        updates_s, own_s = [], []
        for _ in range(UPDATES):
            tensors_s.clear()
            begun_s = time.process_time()
            engine.collective_rpc("reload_weights")
            updates_s.append(time.process_time() - begun_s)
            own_s.append(sum(tensors_s))
    whole_s = statistics.median(updates_s)
    print(f"update: {whole_s:.3f} s, of which {statistics.median(own_s):.3f} s for tensors")
    if given.way == "checksums":
        report_direct_writes(engine)


if __name__ == "__main__":
    main()
