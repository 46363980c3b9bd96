"""Starts one of SGLang's schedulers, or its bootstrap server, in this process and on a CPU, as SGLang's launcher does.

Importing this module imports SGLang. Releases are told apart by their features, not by their version numbers.
"""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import functools
import inspect
import os
import select
import socket
import sys
from collections.abc import Callable
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final, NamedTuple, NoReturn

from kvpoll.staging.servers.sglang import CPU  # sets the environment in which SGLang is imported

# isort: split
import torch
from sglang.srt import server_args
from sglang.srt.managers import disagg_service, scheduler
from sglang.srt.models.registry import ModelRegistry

from kvpoll.staging.servers import cpu_kernels
from kvpoll.testing.fuzzing.backend_driver import PORT
from kvpoll.testing.fuzzing.case import Node, Topology
from kvpoll.testing.fuzzing.scheduler_model import EmptyModel
from kvpoll.testing.sglang_backends import use_launch_time

HAS_CONTEXT: Final = hasattr(scheduler, "publish")
MEETING_PORTS: Final = {"prefill": 20000, "decode": 21000, "bootstrap": 22000}
FLAGS: Final = [
    *CPU, "--page-size", "1", "--max-total-tokens", "1024", "--max-running-requests", "40", "--load-format", "dummy",
    "--skip-tokenizer-init", "--disable-overlap-schedule", "--disable-radix-cache", "--num-reserved-decode-tokens", "4",
    "--watchdog-timeout", "1e9", "--log-level", "warning", "--disaggregation-bootstrap-port", str(PORT),
]  # fmt: skip
PARSER: Final = argparse.ArgumentParser()
BALANCES: Final = {"follow_bootstrap_room": "follow_bootstrap_room", "round_robin": "total_requests"}
"""Some releases read round_robin as follow_bootstrap_room. With total_requests, any DP rank can get a request."""

PRELOADED: Final = (
    "sglang.srt.managers.tp_worker", "sglang.srt.layers.attention.torch_native_backend",
    "sglang.srt.model_executor.model_runner", "sglang.srt.managers.tokenizer_manager",
    "transformers.models.llama.configuration_llama",
)  # fmt: skip
"""Modules that a starting scheduler imports. They are imported once, before the ranks are forked."""


class Launch(NamedTuple):
    """One process to start. folder: has the model's configuration."""

    node: Node
    topology: Topology
    backend: str
    folder: Path

    @property
    def meeting_port(self) -> int:
        """Where the ranks of its engine set up their process groups."""
        return MEETING_PORTS[self.node.side]

    def address(self, channel: str) -> str:
        """The ZeroMQ address of a field of SGLang's ``PortArgs``. It exists only in this network namespace."""
        return f"ipc://@{self.node.side}-{self.node.dp}-{channel}"


@functools.cache
def prepare() -> None:
    """Adapt SGLang to a CPU and to the empty model. No scheduler, queue or backend code is replaced."""
    for name in PRELOADED:
        with contextlib.suppress(ModuleNotFoundError):
            import_module(name)
    if find_spec("sglang.srt.plugins"):
        import_module("sglang.srt.plugins").load_plugins()
    server_args.ServerArgs.add_cli_args(PARSER)
    ModelRegistry.models["LlamaForCausalLM"] = EmptyModel
    cpu_kernels.install_scheduling()
    cpu_kernels.ignore_pinning()
    vars(torch.cuda)["current_stream"] = torch.cpu.current_stream  # older pipeline loops ask CUDA on any device
    # Mooncake would copy page numbers through pinned memory, which only a machine with a GPU has.
    import_module("sglang.srt.disaggregation.mooncake.conn").MooncakeKVSender.supports_host_tensor_indices = False


def call_with(function: Callable[..., Any], **arguments: Any) -> Any:
    """Call a function with those of the arguments that this release knows, and with None for other required ones."""
    parameters = inspect.signature(function).parameters
    required = {name: None for name, each in parameters.items() if each.default is each.empty}
    return function(**required | {name: value for name, value in arguments.items() if name in parameters})


def start_server(launch: Launch) -> Any:
    """Start the backend's bootstrap server, which has its own thread."""
    arguments = _arguments(launch)
    if HAS_CONTEXT:
        scheduler.publish(arguments, role="tokenizer")
    return call_with(disagg_service.start_disagg_service, server_args=arguments)


def start_scheduler(launch: Launch) -> Callable[[], None]:
    """Construct the scheduler. Returns its event loop, which has not started yet. Raises what SGLang raises."""
    node, engine = launch.node, launch.topology.engine(launch.node.side)
    arguments = _arguments(launch)
    loops: list[Callable[[], None]] = []
    os.environ["SGLANG_CPU_OMP_THREADS_BIND"] = "|".join(
        "0" * engine.tp * engine.dp * (engine.pp if HAS_CONTEXT else 1)
    )
    _keep_out_of_shared_memory(launch.folder)
    channels = {field.name: launch.address(field.name) for field in dataclasses.fields(server_args.PortArgs)}
    channels = {name: address for name, address in channels.items() if name.endswith("ipc_name")}
    ports = call_with(server_args.PortArgs, **channels, nccl_port=launch.meeting_port)
    run = scheduler.Scheduler.run_event_loop
    scheduler.Scheduler.run_event_loop = lambda self: loops.append(run.__get__(self))
    scheduler.psutil.Process.parent = lambda _: SimpleNamespace(send_signal=_raise_again)  # the parent is the fuzzer
    if launch.backend == "kvpoll":
        use_launch_time()
    _share_gloo_thread()
    if node.tp or node.pp or node.dp:
        _wait_until_listening(launch.meeting_port)
    call_with(
        scheduler.run_scheduler_process,
        server_args=arguments,
        port_args=ports,
        gpu_id=0,
        pp_rank=node.pp,
        tp_rank=node.dp * engine.tp + node.tp,
        dp_rank=node.dp if engine.dp > 1 else None,
        attn_cp_rank=0,
        moe_dp_rank=0,
        moe_ep_rank=0,
        pipe_writer=SimpleNamespace(send=lambda _: None),
    )
    return loops[0]


def _arguments(launch: Launch) -> Any:
    side = "decode" if launch.node.side == "decode" else "prefill"
    engine = launch.topology.engine(side)
    flags = [
        *FLAGS,
        "--model-path",
        str(launch.folder),
        "--disaggregation-mode",
        side,
        "--pp-size",
        str(engine.pp),
        "--tp-size",
        str(engine.tp * engine.dp),
        "--disaggregation-transfer-backend",
        launch.backend,
    ]
    if "attn_dp_size" in getattr(server_args.ServerArgs, "__struct_fields__", ()):
        flags += ["--attn-dp-size", str(engine.dp)]
    elif engine.dp > 1:
        flags += ["--dp-size", str(engine.dp), "--enable-dp-attention"]
    if side == "prefill":
        flags += ["--load-balance-method", BALANCES[launch.topology.balance]]
    else:
        flags += ["--disaggregation-decode-retraction-backup", "cpu_tensor"]
    flags.remove("--sleep-on-idle")
    known, _ = PARSER.parse_known_args(flags)  # older releases lack some
    return server_args.ServerArgs.from_cli_args(known)


def _keep_out_of_shared_memory(folder: Path) -> None:
    """The ranks are killed, so they would leave their files in /dev/shm behind."""
    os.environ["SGLANG_USE_MESSAGE_QUEUE_BROADCASTER"] = "false"
    if snapshots := sys.modules.get("sglang.srt.managers.load_snapshot"):
        vars(snapshots)["shm_path_for"] = lambda _: str(folder / f"load-{os.getpid()}")


def _share_gloo_thread() -> None:
    """SGLang makes a dozen process groups, and each would get a network thread that wakes every 10 ms."""
    c10d: Any = import_module("torch.distributed.distributed_c10d")
    gloo = c10d.ProcessGroupGloo
    device = gloo.create_device(interface="lo")

    def construct(self: Any, store: Any, rank: int, size: int, timeout: Any) -> None:
        options = gloo._Options()
        options._devices, options._threads, options._timeout = [device], 1, timeout
        gloo.__init__(self, store, rank, size, options)

    c10d.ProcessGroupGloo = type("SharedGloo", (gloo,), {"__init__": construct})


def _raise_again(_: int) -> NoReturn:
    """SGLang signals its parent when it has caught an exception."""
    raise sys.exc_info()[1] or RuntimeError("the scheduler has asked its server to quit")


def _wait_until_listening(port: int) -> None:
    """torch would wait for up to a second between two attempts to connect."""
    while True:
        with socket.socket() as probe:
            if not probe.connect_ex(("127.0.0.1", port)):
                return
        select.select([], [], [], 0.02)  # on the real clock
