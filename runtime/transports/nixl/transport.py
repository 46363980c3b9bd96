"""NIXL: one-sided writes and reads of the memory of another process, by default through its UCX
backend.

What was measured, and what follows from it:

- ``release_xfer_handle`` succeeds while bytes keep landing, so a handle is released only after
  "DONE".
- A transfer to a paused owner stays "PROC" without a timeout. It fails when it is aborted, and is
  still polled, because a late "DONE" proves that it has drained.
- ``transfer`` may raise, or copy everything before it returns, so the peer's own thread calls it.
- By default UCX connects over TCP with a blocking call, under the lock of the whole agent. If the
  peer drops packets, that takes two minutes. So it is told not to block.
- Without its progress thread, a target that is busy in Python receives nothing, so an owner always
  has one.
- That thread has no CUDA context and can crash a process that writes from a GPU
  (ai-dynamo/nixl#2102). Such a process starts none: its peers' threads, which have selected the
  GPU, make progress when they poll. Decode reads through a second agent without that thread.
- Without RDMA or a mapping, UCX emulates a read with messages, and the process that serves it can
  crash if the reader vanishes. The reading agent has that protocol switched off, so such a read
  fails before it is sent.
- UCX's cache keeps a peer's GPU memory mapped until this process ends; see ``ipc_cache.py``.
- Deregistering memory does not stop a write in flight. Destroying the agent does, unless the writer
  reaches the memory by itself (``BYPASSES``).

UCX chooses its own devices and transports. GPU memory is registered as VRAM; that has not run on a
GPU.
"""

from __future__ import annotations

import contextlib
import logging
import os
import secrets
import threading
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

from kvpoll.runtime.system.addresses import is_loopback
from kvpoll.runtime.transports.agents.agent_peer import Agent
from kvpoll.runtime.transports.agents.engine import load_engine
from kvpoll.runtime.transports.agents.libraries import release_of
from kvpoll.runtime.transports.agents.mappings import MappingWriter
from kvpoll.runtime.transports.agents.nics import chosen
from kvpoll.runtime.transports.agents.setup_checks import advice
from kvpoll.runtime.transports.gpu.cuda_device import index_of
from kvpoll.runtime.transports.interface import Caps, Death, Region, TransportError, Wake
from kvpoll.runtime.transports.nixl import ipc_cache
from kvpoll.runtime.transports.nixl.agent import STUCK_S, Descriptor, NixlAgent
from kvpoll.runtime.transports.nixl.properties import PROPERTIES
from kvpoll.runtime.transports.reading.paths import KEPT, Mapper, TwoPathTransport, machine
from kvpoll.runtime.transports.retired import accepts_retired_options
from kvpoll.runtime.transports.writing.posting import Body, one_line

BYPASSES: Final = {
    "cma": ("sm", "shm"),
    "knem": ("sm", "shm"),
    "xpmem": ("sm", "shm", "mm"),
    "cuda_ipc": ("cuda",),
    "rocm_ipc": ("rocm",),
}
"""UCX transports by which a writer reaches memory without the owner's agent, and the aliases that
include each.
"""

IMEX: Final = Path("/dev/nvidia-caps-imex-channels")
"""Without these devices, no GPU memory can be shared with another machine over NVLink."""

NON_BLOCKING: Final = "TCP_CONN_NB=y"
"""``UCX_TCP_CONN_NB``, as UCX takes it from a program. A later setting of the user replaces it."""

IPC_READS: Final = "CUDA_IPC_ENABLE_GET_ZCOPY=on"
"""Without it, UCX reads through CUDA IPC only if the GPUs have NVLink."""

NO_EMULATION: Final = {"PROTOS": "^get/am*", "PROTO_EMULATION_ENABLE": "n"}
"""Either one keeps UCX from emulating reads. The second needs UCX 1.21, and gives the clearer
message.
"""

ONLY_TRANSPORTS: Final = "TL[S]"
"""UCX takes a setting's name as a pattern. Under the plain name, NIXL would drop the value if
``UCX_TLS`` is set.
"""

OFF: Final = ("n", "no", "off", "0")
NIC_READ_BYTES_MIN: Final = 65
"""UCX has no native read of fewer bytes from a GPU over mlx5 (``cap.get.min_zcopy`` in its
``rc_iface.c``).
"""


class NixlTransport(TwoPathTransport):
    """One process's side of NIXL.

    module: the NIXL package; by default the one that is installed. device: number of the GPU; by
    default that of the memory. backend, parameters: as ``create_backend`` takes them. host: on a
    loopback address, UCX listens only there.
    advertise, fence, reads, keep_mappings, tcp_fallback: see ``TwoPathTransport``. nics: see
    ``nics.of_gpu``.
    progress_thread: whether a prefill rank starts NIXL's progress thread; by default only for host
    memory.
    """

    name = "nixl"
    properties = PROPERTIES
    caps = Caps(one_sided=True, proves_death=False, memory=frozenset({"host", "cuda"}))
    form = Descriptor
    part_ranges = 8192
    growth_max = 16
    depth = 2
    read_advice = "; UCX needs RDMA, CUDA IPC, or fabric memory within one NVLink domain"

    @accepts_retired_options
    def __init__(
        self,
        node: str,
        epoch: int,
        wake: Wake,
        on_death: Death,
        *,
        module: str | None = None,
        device: int | None = None,
        backend: str = "UCX",
        parameters: dict[str, str] | None = None,
        host: str = "127.0.0.1",
        fence: bool | None = None,
        progress_thread: bool | None = None,
        advertise: str | None = None,
        reads: bool | None = None,
        nics: str | Mapping[Any, str] = "",
        keep_mappings: bool | None = None,
        tcp_fallback: bool = True,
    ) -> None:
        super().__init__(
            node=node,
            epoch=epoch,
            wake=wake,
            on_death=on_death,
            listens=(host, advertise),
            fence=fence,
            reads=reads,
            keep_mappings=keep_mappings,
            tcp_fallback=tcp_fallback,
        )
        os.environ.setdefault("NIXL_LOG_LEVEL", "ERROR")
        module = module or ipc_cache.installed_module()
        self._api = load_engine(f"{module}._api", "nixl")
        self.library = release_of("nixl", self._api)
        logging.getLogger(self._api.__name__).setLevel(logging.WARNING)
        self._device, self._backend, self._parameters = device, backend, dict(parameters or {})
        self._is_local = is_loopback(host)
        self._progress_thread, self._wanted_nics = progress_thread, nics
        self._reading: dict[tuple[int, bool], Agent] = {}  # by generation, and whether it may map
        self._ipc = ""  # the transport by which UCX may map GPU memory
        if backend != "UCX":
            self.read_advice = ""
        self._starting = threading.Lock()

    def _export(self, regions: Sequence[Region], generation: int = 0) -> Body:
        if not generation:
            is_host_memory = all(region.kind == "host" for region in regions)
            self._choose_nics(index_of(regions) or self._device or 0)
            self._choose_transports(is_host_memory)
            if self._progress_thread is None:
                self._progress_thread = is_host_memory
            self.needs_progress = not (self._progress_thread or self.is_written_to)
            if self._backend == "UCX":
                found = bypasses(self._setting("TLS") or "all", regions)
                self._ipc = next((name for name in ("rocm_ipc", "cuda_ipc") if name in found), "")
            if self._ipc:
                self._choose_cache()
            self.start_agent()
            if self._nics and not is_host_memory and self._backend == "UCX":
                self.read_bytes_min, self.has_detour = NIC_READ_BYTES_MIN, bool(self._ipc)
        return super()._export(regions, generation)

    def _choose_cache(self) -> None:
        has_views = hasattr(getattr(self._api, "nixl_agent", None), "prep_mem_view")
        ipc_cache.choose(
            self._parameters, has_views and ipc_cache.allows_views(self._parameters), self._may_leak
        )
        self.keeps_mappings = self._setting("CUDA_IPC_CACHE").lower() not in OFF
        if self.keeps_mappings:
            upgrade = "" if has_views else f"NIXL {ipc_cache.VIEWS_FROM} or later and "
            self._note_leak(f"start decode with {upgrade}UCX_CUDA_IPC_CACHE=n")
        elif self.library.is_flawed:
            self.keeps_mappings = True
            if self.is_written_to:
                self._log(
                    "mappings_kept", level=logging.WARNING, remedy=str(self.library), text=KEPT
                )

    def reading_agent(self, generation: int, maps: bool = True) -> Agent:
        """Started at its first read, since it registers the memory again."""
        if self._backend != "UCX":
            return super().reading_agent(generation)
        # without waiting for another's start
        if (started := self._reading.get((generation, maps))) is not None:
            return started
        with self._starting:
            if (generation, maps) not in self._reading:
                self._check_reads()
                agent = self._new_agent(partial(self._make_agent, reads=True, maps=maps))
                with contextlib.ExitStack() as undo:
                    undo.callback(agent.close)
                    self._register_with(agent, self.regions, generation)
                    undo.pop_all()
                self._reading[generation, maps] = agent
            return self._reading[generation, maps]

    def _check_reads(self) -> None:
        if not self.links:
            raise TransportError(
                "UCX has neither RDMA nor CUDA IPC here, and would emulate the reads"
            )
        is_overridden = all(
            os.environ.get(f"UCX_{name}", value) != value for name, value in NO_EMULATION.items()
        )
        if is_overridden or self._setting("PROTO_ENABLE").lower() in OFF:
            raise TransportError(
                "UCX might emulate the reads; unset UCX_PROTO_ENABLE and UCX_PROTO_EMULATION_ENABLE"
            )

    def mapping_key(self, body: Descriptor, generation: int) -> str | None:
        is_mapped = (
            self._ipc and body.kind == "cuda" and self.mapped_by(body.process.split()) is not None
        )
        return body.cached_as if is_mapped else None

    def _reach(self, body: Any) -> Any:
        if (
            isinstance(body, Descriptor)
            and body.is_mapped
            and (key := self.mapping_key(body, 0)) is not None
        ):
            return MappingWriter(self, body, self.writes, key)
        return super()._reach(body)

    def _close_agents(self, generation: int) -> None:
        for key in ((generation, True), (generation, False)):
            if key in self._reading:
                self._reading[key].progress()  # UCX unmaps when it sees that a copy has ended
                self._reading[key].close()
                del self._reading[key]
        super()._close_agents(generation)

    def _shut(self) -> None:
        for agent in self._reading.values():
            agent.close()
        super()._shut()

    def _choose_nics(self, gpu: int) -> None:
        """NIXL splits its list at ", ", and appends port 1 to each name."""
        others = {
            f"the backend {self._backend}": self._backend != "UCX",
            "UCX_NET_DEVICES": self._setting("NET_DEVICES"),
            "the parameter device_list": self._parameters.get("device_list"),
        }
        if names := chosen(self._wanted_nics, gpu, next(filter(others.get, others), None)):
            self._parameters["device_list"] = ", ".join(names)

    def _choose_transports(self, is_host_memory: bool) -> None:
        """For host memory, leave out cma, which would defeat the fence. UCX's environment variables
        take precedence.
        """
        if self._backend != "UCX":
            return
        names_devices = "device_list" in self._parameters or self._setting("NET_DEVICES") not in (
            "",
            "lo",
        )
        is_local = (
            self._is_local and not names_devices and _allows(self._setting("TLS") or "all", "tcp")
        )
        own = ("TLS=tcp,NET_DEVICES=lo" if is_local else "TLS=^cma") if is_host_memory else ""
        settings = [
            NON_BLOCKING,
            "" if is_host_memory else IPC_READS,
            self._parameters.get("engine_config", own),
        ]
        self._parameters["engine_config"] = ",".join(filter(None, settings))

    def obstacle(self) -> str | None:
        """Report a stuck call in any agent that is in use, since all peers take turns at it."""
        agents = [self.agent, *self.agents.copy().values(), *self._reading.copy().values()]
        if self.renewal is not None:
            agents += self.renewal.former
        if any(isinstance(agent, NixlAgent) and agent.is_stuck for agent in agents):
            return f"a call into NIXL has not returned for {STUCK_S:g} s"
        return super().obstacle()

    def _make_agent(self, reads: bool = False, maps: bool = True) -> NixlAgent:
        # Names must differ between agents, or an old one's metadata would be taken for the new
        # one's.
        name = f"{self.node}#{self.epoch}#{secrets.token_hex(4)}"
        has_thread, parameters = not (self.needs_progress or reads), dict(self._parameters)
        if reads:
            parameters["engine_config"] += "".join(
                f",{name}={value}" for name, value in NO_EMULATION.items()
            )
        if not maps:
            parameters["engine_config"] += f",{ONLY_TRANSPORTS}=^{self._ipc}"
        is_mapped = (
            bool(self._ipc) and self.is_written_to and not (self._may_read or self._is_never_mapped)
        )
        try:
            return NixlAgent(
                self._api, name, self._backend, parameters, self._device, has_thread, is_mapped
            )
        except Exception as error:  # NIXL's exceptions share no class
            text = f"nixl does not start with its backend {self._backend}: {one_line(error)}"
            raise TransportError(f"{text}; {advice('start', str(error))}") from None

    def _setting(self, name: str) -> str:
        return ipc_cache.setting(name, self._parameters)

    def _find_mapper(self, regions: Sequence[Region]) -> Mapper | None:
        if self._backend != "UCX":
            return Mapper(f"NIXL's backend {self._backend}")
        found = bypasses(self._setting("TLS") or "all", regions)
        return (
            Mapper(f"UCX's {' or '.join(found)}", "cuda_ipc" in found and self._has_fabric())
            if found
            else None
        )

    def _has_fabric(self) -> bool:
        asked = self._setting("CUDA_IPC_ENABLE_MNNVL").lower()
        return asked in ("y", "yes", "on", "1") or (asked not in OFF and IMEX.exists())

    def _find_links(self, regions: Sequence[Region]) -> tuple[str, ...]:
        """All but those on which UCX emulates reads. Its IPC handles are valid within one PID
        namespace.
        """
        if self._backend != "UCX":
            return super()._find_links(regions)
        has_ipc = bool(self._ipc)
        namespace = f"{machine()} {Path('/proc/self/ns/pid').readlink()}"
        found = {
            "rdma": bool(self._nics),
            "fabric": has_ipc and self._has_fabric(),
            namespace: has_ipc,
        }
        return tuple(name for name, exists in found.items() if exists)

    def _port_range(self) -> tuple[str, str]:
        return self._setting("TCP_PORT_RANGE").partition("-")[::2]


def bypasses(selection: str, regions: Sequence[Region]) -> list[str]:
    """The transports of ``BYPASSES`` that this value of UCX_TLS allows and that could reach this
    memory.
    """
    possible = ["cma", *(name for name in ("knem", "xpmem") if Path("/dev", name).exists())]
    if any(region.kind == "cuda" for region in regions):
        possible += ["cuda_ipc", *(["rocm_ipc"] if Path("/dev/kfd").exists() else [])]
    return [name for name in possible if _allows(selection, name, *BYPASSES[name])]


def _allows(selection: str, *aliases: str) -> bool:
    """Whether this value of UCX_TLS allows the transport that has these names."""
    names = {each.strip().removeprefix("\\") for each in selection.removeprefix("^").split(",")}
    return names.isdisjoint({"all", *aliases}) == selection.startswith("^")
