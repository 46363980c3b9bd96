"""Every transport between two processes on GPUs: checks each byte, and prints the bandwidth beside cudaMemcpy.

    make test-gpu ARGS="nixl mooncake --devices cuda:0 cuda:1 --allow-all-interfaces"

Prefill fills its pages behind a slow kernel and sends them with an event. Decode reads them on another stream as soon
as it sees Success. So a copy that starts too early or ends too late shows as wrong bytes. This has not run on a GPU
yet; ``--devices cpu cpu`` runs everything else.
"""

import argparse
import multiprocessing
import os
import sys
import time
from contextlib import nullcontext

import numpy as np
import torch

from kvpoll.runtime import BootstrapServer, DecodeEndpoint, KVPoll, KVPool, Layout, PrefillEndpoint, Settings
from kvpoll.runtime.transports import NAMES
from kvpoll.spec.protocol import load
from kvpoll.spec.source import BadInput

ROUNDS, LIMIT_S = 4, 120.0
SLOW_KERNEL_CYCLES = 200_000_000


def layout_of(mib):
    """16 layers of 64 KiB pages; a request takes half of the pages, which is ``mib`` MiB."""
    return Layout(tuple(range(16)), pages=mib, page_tokens=32, heads=8, head_dim=128, dtype="float16", rows=4)


def contents(room, planes, count, device):
    """A small whole number for each plane and page of the prompt, different in each room."""
    return (
        ((torch.arange(planes * count, device=device) * 7 + room) % 2000 + 1).to(torch.float16).view(planes, count, 1)
    )


def side(is_prefill, transport, device, arguments, pipe):
    """One process. It sends its bootstrap address and then its result, or the error that ends it."""
    try:
        pipe.send(run_side(is_prefill, transport, torch.device(device), arguments, pipe))
    except Exception as error:
        pipe.send((isinstance(error, BadInput), f"{error}" if isinstance(error, BadInput) else repr(error)))
    pipe.poll(LIMIT_S)
    os._exit(0)  # engines leave threads that never end


def run_side(is_prefill, transport, device, arguments, pipe):
    layout, on_gpu = layout_of(arguments.mib), device.type == "cuda"
    if on_gpu:
        torch.cuda.set_device(device)
    planes = torch.zeros((len(layout.planes), layout.pages, layout.page_bytes // 2), dtype=torch.float16, device=device)
    pool = KVPool.adopt(layout, dict(zip(layout.planes, planes, strict=True)))
    options = {"allow_all_interfaces": arguments.allow_all_interfaces} if transport == "mooncake" else {}
    common = {"pool": pool, "transport": transport, "options": options}
    if is_prefill:
        address = BootstrapServer(load(), load().profile("reference"), port=0).start().address
        endpoint = PrefillEndpoint(Settings(pool.layout, address, **common))
        pipe.send(address)
    else:
        endpoint, address = DecodeEndpoint(Settings(pool.layout, **common)), pipe.recv()
    pages = np.random.default_rng(is_prefill).permutation(layout.pages)[: layout.pages // 2]
    index, took_s = torch.from_numpy(pages).to(device), []
    for room in range(1, ROUNDS + 1):
        wanted = contents(room, len(planes), len(pages), device)
        transfer = endpoint.admit(room) if is_prefill else endpoint.admit(room, address)
        assert transfer.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) is KVPoll.WaitingForInput, transfer.failure
        if is_prefill:
            computed = compute(planes, index, wanted, is_slow=room == 1)
            began_s = time.perf_counter()
            transfer.send(pages, last=True, first_token=room, after=computed)
        else:
            began_s = time.perf_counter()
            transfer.publish(pages)
        assert transfer.wait(timeout_s=LIMIT_S) is KVPoll.Success, transfer.failure
        took_s.append(time.perf_counter() - began_s)
        with torch.cuda.stream(torch.cuda.Stream()) if on_gpu else nullcontext():
            assert bool((planes[:, index] == wanted).all()), f"wrong bytes in request {room}"
            assert int(planes.any(dim=2).sum()) == wanted.numel(), "pages outside the request have changed"
        assert is_prefill or transfer.aux().first_token == room, "wrong aux row"
        transfer.release()
    return arguments.mib * 2**20 / 1e9 / min(took_s[1:])


def compute(planes, index, wanted, is_slow):
    """Fill the pages, and return the event to wait for. Only the slow round leaves the work in flight."""
    if is_slow and planes.is_cuda:
        torch.cuda._sleep(SLOW_KERNEL_CYCLES)
    planes[:, index] = wanted
    event = torch.cuda.current_stream().record_event() if planes.is_cuda else None
    if event is not None and not is_slow:
        event.synchronize()
    return event


def measure(transport, arguments):
    """Prefill's GB/s; or whether the transport is merely unavailable, and the error."""
    context, pipes, processes = multiprocessing.get_context("spawn"), [], []
    for is_prefill, device in zip((True, False), arguments.devices, strict=True):
        ours, theirs = context.Pipe()
        processes.append(context.Process(target=side, args=(is_prefill, transport, device, arguments, theirs)))
        processes[-1].start()
        theirs.close()
        pipes.append(ours)
    try:
        if isinstance(address := pipes[0].recv(), tuple):
            return address
        pipes[1].send(address)
        if isinstance(of_decode := pipes[1].recv(), tuple):
            return of_decode
        return pipes[0].recv()
    except (EOFError, OSError):
        return False, "a process crashed"
    finally:
        for process in processes:
            process.kill()
            process.join()


def copy_speed(mib, source, target):
    """GB/s of one contiguous copy, which is cudaMemcpy where a GPU takes part."""
    on_gpu = [device for device in (source, target) if device != "cpu"]
    ours, theirs = (
        torch.ones(mib << 20, dtype=torch.uint8, device=each, pin_memory=each == "cpu" and bool(on_gpu))
        for each in (source, target)
    )
    took_s = []
    for _ in range(ROUNDS):
        began_s = time.perf_counter()
        theirs.copy_(ours)
        for device in on_gpu:
            torch.cuda.synchronize(device)
        took_s.append(time.perf_counter() - began_s)
    return ours.nbytes / 1e9 / min(took_s)


def main(words=None):
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("transports", nargs="*", default=NAMES, help=f"default: {' '.join(NAMES)}")
    parser.add_argument("--devices", nargs=2, default=["cuda:0", "cuda:0"], metavar=("PREFILL", "DECODE"))
    parser.add_argument("--mib", type=int, default=512, help="size of a request (default: 512)")
    parser.add_argument("--allow-all-interfaces", action="store_true", help="let Mooncake listen on every interface")
    arguments = parser.parse_args(words)
    if arguments.devices != ["cpu", "cpu"] and not torch.cuda.is_available():
        parser.error(
            f"torch {torch.__version__} finds no GPU; run it with your engine's Python: make test-gpu PYTHON=..."
        )
    direct, through_host = (
        copy_speed(arguments.mib, arguments.devices[0], each) for each in (arguments.devices[1], "cpu")
    )
    print(f"cudaMemcpy: {direct:.1f} GB/s between the devices, {through_host:.1f} GB/s to pinned host memory")
    has_failed = False
    for transport in arguments.transports:
        found = measure(transport, arguments)
        if isinstance(found, tuple):
            has_failed |= not found[0]
            print(f"{transport}: {'not available' if found[0] else 'FAILED'}: {found[1]}", flush=True)
        else:
            print(f"{transport}: every byte right, {found:.2f} GB/s, {found / direct:.3f} of cudaMemcpy", flush=True)
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
