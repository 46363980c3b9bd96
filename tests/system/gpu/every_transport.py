"""Every installed transport between two GPUs. It ends with a summary to paste into a report.

    make test-gpu ARGS="nixl mooncake --devices cuda:0 cuda:1 --allow-all-interfaces"

First come the checks of this file, at equal and unequal TP, with all ranks of a side in one
process. Prefill fills its pages behind a slow kernel and sends them with an event. Decode reads
them on another stream as soon as it sees Success. So a copy that starts too early or ends too late
shows as wrong bytes. A side fails if it has opened a context on a GPU that is not its own, or if
NIXL or Mooncake has taken a fallback or gathered slices on the host.

Then come those of ``kvpoll doctor --hosts``: the link, the speed beside the bare library, faults
and restarts.
This has run only on emulated GPUs, and with ``--devices cpu cpu``.
"""

import argparse
import multiprocessing
import os
import subprocess
import sys
import tempfile
import time
from contextlib import nullcontext
from importlib.util import find_spec
from pathlib import Path

import numpy as np
import torch

from kvpoll.harness.qualification import allocators
from kvpoll.harness.qualification.rank import Setup
from kvpoll.harness.qualification.server import Server
from kvpoll.harness.qualification.session import Session
from kvpoll.harness.qualification.side import Side
from kvpoll.runtime import (
    BootstrapServer,
    DecodeEndpoint,
    KVPoll,
    KVPool,
    Layout,
    PrefillEndpoint,
    Settings,
    Sizes,
)
from kvpoll.runtime.system.own_host import own_secret
from kvpoll.runtime.transports import NAMES, properties_of
from kvpoll.runtime.transports.agents import nics
from kvpoll.runtime.transports.capabilities import FALLBACKS
from kvpoll.runtime.transports.mooncake.transport import NVLINK, open_interfaces
from kvpoll.runtime.transports.nixl.ipc_cache import MODULES
from kvpoll.spec.protocol import load

ROUNDS, LIMIT_S = 4, 120.0
SLOW_KERNEL_CYCLES = 200_000_000
PACKAGES = {"nixl": MODULES, "mooncake": ("mooncake",)}
ALLOCATORS = []


def layout_of(mib, tp_rank, tp_size):
    """16 layers of 64 KiB pages; a request takes half of the pages, which is ``mib`` MiB over all
    ranks.
    """
    shape = {
        "pages": mib,
        "page_tokens": 32,
        "heads": 8,
        "head_dim": 128,
        "dtype": "float16",
        "rows": 4,
    }
    return Layout(tuple(range(16)), tp_rank=tp_rank, tp_size=tp_size, **shape, weights="test")


def contents(room, layout, count, device):
    """A small whole number for each plane, page of the prompt and head, different in each room."""
    pages = (torch.arange(len(layout.planes) * count, device=device) * 7 + room) % 250 + 1
    heads = (
        torch.arange(layout.page_bytes // 2, device=device) // layout.head_dim % layout.local_heads
    )
    return (
        pages.half().view(-1, count, 1)
        + (250 * (heads + layout.tp_rank * layout.local_heads)).half()
    )


def side(is_prefill, transport, size, device, arguments, pipe):
    """One process. It sends its bootstrap address and then its result, or the error that
    ends it.
    """
    try:
        pipe.send(run_side(is_prefill, transport, size, torch.device(device), arguments, pipe))
    except Exception as error:
        pipe.send(RuntimeError(f"{type(error).__name__}: {error}"))
    pipe.poll(LIMIT_S)
    os._exit(0)  # engines leave threads that never end


def options_of(transport, arguments):
    return library_options(transport, arguments) | {"copy_kernel": arguments.copy_kernel}


def library_options(transport, arguments):
    if transport == "mooncake":
        # Over TCP, kvpoll would otherwise send the KV itself.
        writes = {"reads": False} if arguments.allow_tcp and "MC_FORCE_TCP" in os.environ else {}
        return {"allow_all_interfaces": arguments.allow_all_interfaces} | writes
    if transport == "nixl" and arguments.allow_tcp:
        # Otherwise the fallback would take the place of UCX's own TCP.
        return {"tcp_fallback": False}
    return {}


def start_rank(is_prefill, transport, layout, device, address, arguments):
    """An endpoint, and the tensors of its planes, each an allocation of its own."""
    shape = len(layout.planes), layout.pages, layout.page_bytes
    if device.type == "cuda":
        memory, owner = allocators.allocate(torch, arguments.memory, transport, str(device), shape)
        ALLOCATORS.append(owner)
    else:
        memory = torch.empty(shape, dtype=torch.uint8)
    planes = [each.zero_().view(torch.float16) for each in memory]
    pool = KVPool.adopt(layout, dict(zip(layout.planes, planes, strict=True)))
    given = {
        "pool": pool,
        "transport": transport,
        "options": options_of(transport, arguments),
        "epoch": 1,
    }
    given |= {"sizes": Sizes(tp=layout.tp_size), "tp": layout.tp_rank}
    if is_prefill:
        return PrefillEndpoint(
            Settings(pool.layout, address, skip_checks=["prompt"], **given)
        ), planes
    return DecodeEndpoint(
        Settings(pool.layout, name="decode", skip_checks=["prompt"], **given)
    ), planes


def run_side(is_prefill, transport, size, device, arguments, pipe):
    on_gpu = device.type == "cuda"
    if on_gpu:
        torch.cuda.set_device(device)
    address = (
        BootstrapServer(load(), load().profile("reference"), port=0).start().address
        if is_prefill
        else None
    )
    layouts = [layout_of(arguments.mib, tp, size) for tp in range(size)]
    ranks = [
        start_rank(is_prefill, transport, layout, device, address, arguments) for layout in layouts
    ]
    if arguments.copy_kernel and any(each.health()["gpu_copies"] != "kernel" for each, _ in ranks):
        raise RuntimeError("the copy kernel is not in use; a warning above has the reason")
    if is_prefill:
        pipe.send(address)
    address = address or pipe.recv()
    pages = np.random.default_rng(is_prefill).permutation(arguments.mib)[: arguments.mib // 2]
    index, took_s = torch.from_numpy(pages).to(device), []
    for room in range(1, ROUNDS + 1):
        wanted = [contents(room, layout, len(pages), device) for layout in layouts]
        if on_gpu:  # other streams use the zeroed pages and the expected values
            torch.cuda.current_stream().synchronize()
        transfers = [
            endpoint.admit(room) if is_prefill else endpoint.admit(room, address)
            for endpoint, _ in ranks
        ]
        began_s = 0.0
        for transfer, (_, planes), own in zip(transfers, ranks, wanted, strict=True):
            assert (
                transfer.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) is KVPoll.WaitingForInput
            ), transfer.failure
            computed = compute(planes, index, own, is_slow=room == 1) if is_prefill else None
            began_s = began_s or time.perf_counter()
            transfer.send(
                pages, last=True, first_token=room, after=computed
            ) if is_prefill else transfer.publish(pages)
        for transfer in transfers:
            assert transfer.wait(timeout_s=LIMIT_S) is KVPoll.Success, transfer.failure
        took_s.append(time.perf_counter() - began_s)
        for transfer, (_, planes), own in zip(transfers, ranks, wanted, strict=True):
            with torch.cuda.stream(torch.cuda.Stream()) if on_gpu else nullcontext():
                whole = torch.stack(planes)
                assert bool((whole[:, index] == own).all()), f"wrong bytes in request {room}"
                assert int(whole.any(dim=2).sum()) == len(planes) * len(pages), (
                    "pages outside the request have changed"
                )
            assert is_prefill or transfer.aux().first_token == room, "wrong aux row"
            transfer.release()
    for path in (
        each for endpoint, _ in ranks for each in endpoint.health().get("paths", {}).values()
    ):
        assert path["way"] not in FALLBACKS, (
            f"the KV took the fallback {path['way']}: {path['reason']}"
        )
    if on_gpu and transport != "cuda_ipc":  # which maps prefill's GPU
        check_way(device, [endpoint.transport for endpoint, _ in ranks])
    return arguments.mib * 2**20 / 1e9 / min(took_s[1:])


def check_way(device, transports):
    """No other GPU has been used, and the libraries' buffers are not on the host."""
    used = [
        number
        for number in range(torch.cuda.device_count())
        if torch._C._cuda_hasPrimaryContext(number)
    ]
    assert used == [device.index], f"contexts on the GPUs {used}"
    buffers = [
        each
        for transport in transports
        if getattr(transport, "bounces", None)
        for each in transport.bounces._free
    ]
    assert all(each.region.kind == "cuda" for each in buffers), "slices went through the host"


def compute(planes, index, wanted, is_slow):
    """Fill the pages, and return the event to wait for. Only the slow round leaves the work in
    flight.
    """
    if is_slow and index.is_cuda:
        torch.cuda._sleep(SLOW_KERNEL_CYCLES)
    for plane, own in zip(planes, wanted, strict=True):
        plane[index] = own
    event = torch.cuda.current_stream().record_event() if index.is_cuda else None
    if event is not None and not is_slow:
        event.synchronize()
    return event


def measure(transport, sizes, arguments):
    """Prefill's GB/s, or the error."""
    context, pipes, processes = multiprocessing.get_context(arguments.start_method), [], []
    for is_prefill, size, device in zip((True, False), sizes, arguments.devices, strict=True):
        ours, theirs = context.Pipe()
        processes.append(
            context.Process(
                target=side, args=(is_prefill, transport, size, device, arguments, theirs)
            )
        )
        processes[-1].start()
        theirs.close()
        pipes.append(ours)
    try:
        if isinstance(address := pipes[0].recv(), Exception):
            return address
        pipes[1].send(address)
        if isinstance(of_decode := pipes[1].recv(), Exception):
            return of_decode
        return pipes[0].recv()
    except (EOFError, OSError):
        return RuntimeError("a process crashed")
    finally:
        for process in processes:
            process.kill()
            process.join()


def copy_speed(mib, source, target):
    """GB/s of one contiguous copy, which is cudaMemcpy where a GPU takes part."""
    on_gpu = [device for device in (source, target) if device != "cpu"]
    ours, theirs = (
        torch.ones(
            mib << 20, dtype=torch.uint8, device=each, pin_memory=each == "cpu" and bool(on_gpu)
        )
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


def setup_of(role, transport, arguments):
    given = {
        "transport": transport,
        "host": "127.0.0.1",
        "options": options_of(transport, arguments),
    }
    server, device = Server("sglang", "", given, []), arguments.devices[role == "decode"]
    return Setup(
        role, "127.0.0.1", 0, own_secret(), server, (device,), LIMIT_S / 2, arguments.memory
    )


def qualify(transport, arguments):
    """The rows of ``kvpoll doctor --hosts``. Between two GPUs, a library must take its own link,
    and not TCP.
    """
    session = Session(
        setup_of("decode", transport, arguments),
        str,
        lambda step: print(f"  {step} ...", flush=True),
    )
    session.run("127.0.0.1", setup_of("prefill", transport, arguments), arguments.mib)
    if problem := session.report["problem"]:
        yield "start", "failed", problem
    may_use_tcp = arguments.allow_tcp or transport == "tcp" or "cpu" in arguments.devices
    for pair in session.report["pairs"]:
        for name, result, note in (step.values() for step in pair["steps"]):
            if name == "path" and result == "ok" and pair["figures"]["is_tcp"] and not may_use_tcp:
                yield (
                    name,
                    "failed",
                    f"the library uses tcp, not NVLink, CUDA IPC or RDMA (see --allow-tcp): {note}",
                )
            else:
                yield name, "failed" if (name, result) == ("path", "unproven") else result, note
        for role, lines in pair["logs"].items() if session.steps("failed") else ():
            print(f"The end of {role}'s log:", *lines[-20:], sep="\n  ")


def check(transport, direct, arguments):
    """The rows (step, result, note) of one transport. direct: the GB/s of cudaMemcpy."""
    is_missing = transport in PACKAGES and not any(map(find_spec, PACKAGES[transport]))
    if is_missing or (transport == "cuda_ipc" and "cpu" in arguments.devices):
        yield (
            "start",
            "failed" if arguments.transports else "skipped",
            "not installed" if is_missing else "needs GPUs",
        )
        return
    if transport == "mooncake" and open_interfaces() and not arguments.allow_all_interfaces:
        yield (
            "start",
            "failed",
            "it listens on every interface; on a trusted network, pass --allow-all-interfaces",
        )
        return
    for tp in arguments.tp:
        if isinstance(found := measure(transport, map(int, tp.split(":")), arguments), Exception):
            yield f"TP {tp}", "failed", str(found)
            if tp == arguments.tp[0]:
                return
        else:
            yield (
                f"TP {tp}",
                "ok",
                f"every byte right, {found:.2f} GB/s, {found / direct:.3f} of cudaMemcpy",
            )
    if properties_of(transport).between_hosts and not arguments.only_bytes:
        yield from qualify(transport, arguments)


def machine(arguments):
    """The lines of the summary that describe this machine."""
    with tempfile.TemporaryDirectory() as folder:
        own = Side(setup_of("decode", "tcp", arguments), Path(folder))
        facts = own.describe()
        own.kill()
    facts |= {"devices": " to ".join(arguments.devices), "memory": arguments.memory}
    names = (
        "kvpoll",
        "system",
        "packages",
        "gpus",
        "devices",
        "memory",
        "rdma",
        "environment",
        "leads",
    )
    return [f"{name}: {facts[name] or 'none'}" for name in names]


def parse(words):
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument(
        "transports", nargs="*", help=f"default: the installed ones of {' '.join(NAMES)}"
    )
    # The last two, since a thread on the wrong device would go unnoticed on cuda:0.
    last = [f"cuda:{max(0, torch.cuda.device_count() - back)}" for back in (2, 1)]
    parser.add_argument("--devices", nargs=2, default=last, metavar=("PREFILL", "DECODE"))
    pool = allocators.default_kind("sglang", "")
    parser.add_argument(
        "--memory", choices=allocators.KINDS, default=pool, help="as for kvpoll doctor --hosts"
    )
    parser.add_argument(
        "--allow-tcp", action="store_true", help="accept that NIXL or Mooncake uses its own TCP"
    )
    parser.add_argument("--copy-kernel", action="store_true", help="set the option copy_kernel")
    parser.add_argument(
        "--only-bytes", action="store_true", help="leave out the checks of kvpoll doctor --hosts"
    )
    parser.add_argument(
        "--pytest", action="store_true", help="also run the GPU tests of this folder"
    )
    parser.add_argument(
        "--tp", nargs="+", default=["1:1", "1:2", "2:1"], help="sizes of prefill and decode"
    )
    parser.add_argument("--mib", type=int, default=512, help="size of a request (default: 512)")
    parser.add_argument(
        "--allow-all-interfaces", action="store_true", help="let Mooncake listen on every interface"
    )
    parser.add_argument(
        "--start-method", choices=["spawn", "forkserver"], default="spawn", help="of the processes"
    )
    arguments = parser.parse_args(words)
    if arguments.devices != ["cpu", "cpu"] and not torch.cuda.is_available():
        parser.error(
            f"torch {torch.__version__} finds no GPU; run it with your engine's Python: make test-gpu PYTHON=..."
        )
    return arguments


def main(words=None):
    arguments = parse(words)
    transports = arguments.transports or NAMES
    has_no_link = not nics.active(nics.present()) and os.environ.keys().isdisjoint(
        [*NVLINK, "MC_FORCE_TCP"]
    )
    if "mooncake" in transports and "cpu" not in arguments.devices and has_no_link:
        os.environ["MC_INTRANODE_NVLINK"] = "1"  # without which Mooncake would use TCP
    direct, through_host = (
        copy_speed(arguments.mib, arguments.devices[0], each)
        for each in (arguments.devices[1], "cpu")
    )
    lines, results = machine(arguments), []
    lines.append(
        f"cudaMemcpy: {direct:.1f} GB/s between the devices, {through_host:.1f} GB/s to pinned host memory"
    )

    def note(name, step, result, text):
        results.append(result)
        lines.append(f"{name:<10}{step:<15}{result:<10}{text}")
        print(f"{name}, {step}: {result}", flush=True)

    for transport in transports:
        for row in check(transport, direct, arguments):
            note(transport, *row)
    if arguments.pytest:
        status = subprocess.call(
            [sys.executable, "-P", "-m", "pytest", *Path(__file__).parent.glob("test_cuda_*.py")]
        )
        note("cuda_ipc", "pytest", "failed" if status else "ok", f"exit status {status}")
    counts = ", ".join(f"{results.count(each)} {each}" for each in dict.fromkeys(results))
    verdict = f"{'FAILED' if 'failed' in results else 'PASSED'}: {counts}"
    print("\nPaste this into your report:\n```", *lines, verdict, "```", sep="\n")
    return int("failed" in results)


if __name__ == "__main__":
    sys.exit(main())
