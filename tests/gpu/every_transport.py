"""Every transport between two processes on GPUs: checks each byte, and prints the bandwidth beside cudaMemcpy.

    make test-gpu ARGS="nixl mooncake --devices cuda:0 cuda:1 --allow-all-interfaces"

Prefill fills its pages behind a slow kernel and sends them with an event. Decode reads them on another stream as soon
as it sees Success. So a copy that starts too early or ends too late shows as wrong bytes. Each transport runs with equal
and unequal TP, with all ranks of a side in one process. A side fails if it has opened a context on a GPU that is not its
own, or if NIXL or Mooncake has gathered slices on the host. This has run only on emulated GPUs, and with
``--devices cpu cpu``.
"""

import argparse
import itertools
import multiprocessing
import os
import sys
import time
from contextlib import nullcontext

import numpy as np
import torch

from kvpoll.runtime import BootstrapServer, DecodeEndpoint, KVPoll, KVPool, Layout, PrefillEndpoint, Settings, Sizes
from kvpoll.runtime.transports import NAMES
from kvpoll.spec.protocol import load
from kvpoll.spec.source import BadInput

ROUNDS, LIMIT_S = 4, 120.0
SLOW_KERNEL_CYCLES = 200_000_000


def layout_of(mib, tp_rank, tp_size):
    """16 layers of 64 KiB pages; a request takes half of the pages, which is ``mib`` MiB over all ranks."""
    shape = {"pages": mib, "page_tokens": 32, "heads": 8, "head_dim": 128, "dtype": "float16", "rows": 4}
    return Layout(tuple(range(16)), tp_rank=tp_rank, tp_size=tp_size, **shape)


def contents(room, layout, count, device):
    """A small whole number for each plane, page of the prompt and head, different in each room."""
    pages = (torch.arange(len(layout.planes) * count, device=device) * 7 + room) % 250 + 1
    heads = torch.arange(layout.page_bytes // 2, device=device) // layout.head_dim % layout.local_heads
    return pages.half().view(-1, count, 1) + (250 * (heads + layout.tp_rank * layout.local_heads)).half()


def side(is_prefill, transport, size, device, arguments, pipe):
    """One process. It sends its bootstrap address and then its result, or the error that ends it."""
    try:
        pipe.send(run_side(is_prefill, transport, size, torch.device(device), arguments, pipe))
    except Exception as error:
        pipe.send((isinstance(error, BadInput), f"{error}" if isinstance(error, BadInput) else repr(error)))
    pipe.poll(LIMIT_S)
    os._exit(0)  # engines leave threads that never end


def start_rank(is_prefill, transport, layout, device, address, arguments):
    """An endpoint, and the tensor of its pages."""
    planes = torch.zeros((len(layout.planes), layout.pages, layout.page_bytes // 2), dtype=torch.float16, device=device)
    pool = KVPool.adopt(layout, dict(zip(layout.planes, planes, strict=True)))
    options = {"allow_all_interfaces": arguments.allow_all_interfaces} if transport == "mooncake" else {}
    given = {"pool": pool, "transport": transport, "options": options, "epoch": 1}
    given |= {"sizes": Sizes(tp=layout.tp_size), "tp": layout.tp_rank}
    if is_prefill:
        return PrefillEndpoint(Settings(pool.layout, address, **given)), planes
    return DecodeEndpoint(Settings(pool.layout, name="decode", **given)), planes


def run_side(is_prefill, transport, size, device, arguments, pipe):
    on_gpu = device.type == "cuda"
    if on_gpu:
        torch.cuda.set_device(device)
    address = BootstrapServer(load(), load().profile("reference"), port=0).start().address if is_prefill else None
    layouts = [layout_of(arguments.mib, tp, size) for tp in range(size)]
    ranks = [start_rank(is_prefill, transport, layout, device, address, arguments) for layout in layouts]
    if is_prefill:
        pipe.send(address)
    address = address or pipe.recv()
    pages = np.random.default_rng(is_prefill).permutation(arguments.mib)[: arguments.mib // 2]
    index, took_s = torch.from_numpy(pages).to(device), []
    for room in range(1, ROUNDS + 1):
        wanted = [contents(room, layout, len(pages), device) for layout in layouts]
        if on_gpu:  # other streams use the zeroed pages and the expected values
            torch.cuda.current_stream().synchronize()
        transfers = [endpoint.admit(room) if is_prefill else endpoint.admit(room, address) for endpoint, _ in ranks]
        began_s = 0.0
        for transfer, (_, planes), own in zip(transfers, ranks, wanted, strict=True):
            assert transfer.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) is KVPoll.WaitingForInput, transfer.failure
            computed = compute(planes, index, own, is_slow=room == 1) if is_prefill else None
            began_s = began_s or time.perf_counter()
            transfer.send(pages, last=True, first_token=room, after=computed) if is_prefill else transfer.publish(pages)
        for transfer in transfers:
            assert transfer.wait(timeout_s=LIMIT_S) is KVPoll.Success, transfer.failure
        took_s.append(time.perf_counter() - began_s)
        for transfer, (_, planes), own in zip(transfers, ranks, wanted, strict=True):
            with torch.cuda.stream(torch.cuda.Stream()) if on_gpu else nullcontext():
                assert bool((planes[:, index] == own).all()), f"wrong bytes in request {room}"
                assert int(planes.any(dim=2).sum()) == len(planes) * len(pages), (
                    "pages outside the request have changed"
                )
            assert is_prefill or transfer.aux().first_token == room, "wrong aux row"
            transfer.release()
    if on_gpu and transport != "cuda_ipc":  # which maps prefill's GPU
        check_way(device, [endpoint.transport for endpoint, _ in ranks])
    return arguments.mib * 2**20 / 1e9 / min(took_s[1:])


def check_way(device, transports):
    """No other GPU has been used, and the libraries' buffers are not on the host."""
    used = [number for number in range(torch.cuda.device_count()) if torch._C._cuda_hasPrimaryContext(number)]
    assert used == [device.index], f"contexts on the GPUs {used}"
    buffers = [
        each for transport in transports if getattr(transport, "bounces", None) for each in transport.bounces._free
    ]
    assert all(each.region.kind == "cuda" for each in buffers), "slices went through the host"


def compute(planes, index, wanted, is_slow):
    """Fill the pages, and return the event to wait for. Only the slow round leaves the work in flight."""
    if is_slow and planes.is_cuda:
        torch.cuda._sleep(SLOW_KERNEL_CYCLES)
    planes[:, index] = wanted
    event = torch.cuda.current_stream().record_event() if planes.is_cuda else None
    if event is not None and not is_slow:
        event.synchronize()
    return event


def measure(transport, sizes, arguments):
    """Prefill's GB/s; or whether the transport is merely unavailable, and the error."""
    context, pipes, processes = multiprocessing.get_context(arguments.start_method), [], []
    for is_prefill, size, device in zip((True, False), sizes, arguments.devices, strict=True):
        ours, theirs = context.Pipe()
        processes.append(context.Process(target=side, args=(is_prefill, transport, size, device, arguments, theirs)))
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
    last = f"cuda:{torch.cuda.device_count() - 1}"  # a thread on the wrong device would go unnoticed on cuda:0
    parser.add_argument("--devices", nargs=2, default=[last, last], metavar=("PREFILL", "DECODE"))
    parser.add_argument("--tp", nargs="+", default=["1:1", "1:2", "2:1"], help="sizes of prefill and decode")
    parser.add_argument("--mib", type=int, default=512, help="size of a request (default: 512)")
    parser.add_argument("--allow-all-interfaces", action="store_true", help="let Mooncake listen on every interface")
    parser.add_argument("--start-method", choices=["spawn", "forkserver"], default="spawn", help="of the processes")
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
    for transport, tp in itertools.product(arguments.transports, arguments.tp):
        found, name = measure(transport, map(int, tp.split(":")), arguments), f"{transport}, TP {tp}"
        if isinstance(found, tuple):
            has_failed |= not found[0]
            print(f"{name}: {'not available' if found[0] else 'FAILED'}: {found[1]}", flush=True)
        else:
            print(f"{name}: every byte right, {found:.2f} GB/s, {found / direct:.3f} of cudaMemcpy", flush=True)
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
