"""NIXL: one-sided writes and reads of another process's memory, by default through UCX.

This module chooses the settings and keeps the agents. ``agent.py`` makes the calls. The backend
LIBFABRIC has further limits, which ``libfabric.py`` lists.

NIXL's limits, and how this transport handles them:

- ``release_xfer_handle`` succeeds while bytes keep landing, so a handle is released only after
  "DONE".
- A transfer to a paused owner stays "PROC" without a timeout. It fails when it is aborted, and is
  still polled, because a late "DONE" proves that it has settled.
- ``transfer`` may raise, or copy everything before it returns, so the peer's own thread calls it.
- By default UCX connects over TCP with a blocking call, under the lock of the whole agent. If the
  peer drops packets, that takes two minutes. So it is told not to block.
- UCX can crash after it has closed a TCP connection whose peer takes no bytes; see ``stalled.py``.
- Without its progress thread, a target that is busy in Python receives nothing, so an owner always
  has one.
- That thread has no CUDA context and can crash a process that writes from a GPU
  (ai-dynamo/nixl#2102). Such a process starts none: its peers' threads, which have selected the
  GPU, make progress when they poll. Decode reads through a second agent without that thread.
- Without RDMA or a mapping, UCX emulates a read with the peer's help. The peer can then crash if
  the reader vanishes, or write to it after the fence. The reading agent has no such protocol
  (``protocols.py``), so that read fails before it is sent.
- Over TCP, UCX also emulates a write to GPU memory, and aborts the owner if the writer vanishes. So
  decode asks for offers unless both sides have a NIC that reaches their memory (``gpudirect.py``).
  What it cannot read arrives over kvpoll's tcp.
- Where a NIC cannot reach the GPU, the owner's UCX may take a write in host memory and queue the
  copy to the GPU (``put/rndv``). Its fence then crashes, so a writer does not use that protocol. An
  older writer may, so a fence after writes also waits for the GPU.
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
from typing import Any, Final, TypeVar

from kvpoll.runtime.system.addresses import is_loopback
from kvpoll.runtime.transports.agents.agent import Agent
from kvpoll.runtime.transports.agents.engine import load_engine
from kvpoll.runtime.transports.agents.libraries import release_of, warn_if_newer
from kvpoll.runtime.transports.agents.mappings import MappingWriter
from kvpoll.runtime.transports.agents.nics import chosen
from kvpoll.runtime.transports.agents.setup_checks import advice
from kvpoll.runtime.transports.gpu.cuda_device import index_of
from kvpoll.runtime.transports.interface import Caps, Death, Region, TransportError, Wake, one_line
from kvpoll.runtime.transports.nixl import gpudirect, ipc_cache, libfabric, net_devices, protocols
from kvpoll.runtime.transports.nixl.agent import STUCK_S, Descriptor, NixlAgent
from kvpoll.runtime.transports.nixl.agent_pool import AgentPool
from kvpoll.runtime.transports.nixl.properties import PROPERTIES
from kvpoll.runtime.transports.reading.paths import KEPT, Mapper, TwoPathTransport, machine
from kvpoll.runtime.transports.writing.descriptors import Body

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

TLS_PATTERN: Final = "TL[S]"
"""A pattern that UCX matches to ``TLS``. NIXL would drop the plain name if ``UCX_TLS`` is set."""

ON: Final = ("y", "yes", "on", "1")
OFF: Final = ("n", "no", "off", "0")

NIC_READ_BYTES_MIN: Final = 65
"""UCX's shortest native read from a GPU over mlx5 (``cap.get.min_zcopy`` in its rc_iface.c)."""

NO_DEVICE: Final = "UCX has no RDMA device"

LACKS_RDMA: Final = "lacks_rdma"
"""A feature in the registration of a prefill rank whose memory no NIC reaches."""

A = TypeVar("A", bound=NixlAgent)


class NixlTransport(TwoPathTransport):
    """One process's side of NIXL.

    * module: the NIXL package; by default the one that is installed.
    * device: the number of the GPU; by default that of the memory.
    * backend, parameters: as ``create_backend`` takes them.
    * host: with a loopback address and host memory, UCX listens only there.
    * nics: see ``agents.nics.of_gpu``.
    * progress_thread: whether prefill starts NIXL's progress thread; by default only for host
      memory, and not with LIBFABRIC.
    * advertise, fence, reads, keep_mappings, tcp_fallback, copy_kernel: see ``TwoPathTransport``.
    """

    name = "nixl"
    properties = PROPERTIES
    caps = Caps(one_sided=True, proves_death=False, memory=frozenset({"host", "cuda"}))
    form = Descriptor
    part_ranges = 8192
    growth_max = 16
    depth = 2
    read_advice = "; UCX needs RDMA, CUDA IPC, or fabric memory within one NVLink domain"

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
        copy_kernel: bool | int = False,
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
            copy_kernel=copy_kernel,
        )
        os.environ.setdefault("NIXL_LOG_LEVEL", "ERROR")
        module = module or ipc_cache.installed_module()
        self._api = load_engine(f"{module}._api", "nixl")
        self.library = release_of("nixl", self._api)
        warn_if_newer(self.library)
        logging.getLogger(self._api.__name__).setLevel(logging.WARNING)
        self._device = device
        self._backend = backend
        self._parameters = dict(parameters or {})
        self._is_local = is_loopback(host)
        self._progress_thread = progress_thread
        self._wanted_nics = nics
        self._ipc = ""  # The transport by which UCX may map GPU memory, if any.
        self._no_rdma: str | None = None  # Why no NIC reaches the memory, if none does.
        self.stages_writes = backend == "UCX"
        self.reconnects = backend != "UCX"
        if backend != "UCX":
            self.read_advice = ""
        # Decode's reading agents, by generation and by whether they may map memory.
        self._reading: dict[tuple[int, bool], Agent] = {}
        self._starting = threading.Lock()

    # -- startup

    def _export(self, regions: Sequence[Region], generation: int = 0) -> Body:
        if generation == 0:
            self._start_first_agent(regions)
        return super()._export(regions, generation)

    def _start_first_agent(self, regions: Sequence[Region]) -> None:
        """Choose the settings, which depend on the memory, and start an agent with them."""
        is_host_memory = all(region.kind == "host" for region in regions)
        wants_thread = self._progress_thread
        if wants_thread is None:
            wants_thread = is_host_memory and self._backend != libfabric.BACKEND
        self.needs_progress = not (wants_thread or self.is_written_to)

        # Each choice reads the parameters that the one before has set.
        gpu = index_of(regions) or self._device or 0
        self._choose_nics(gpu)
        if self._backend == "UCX":
            self._choose_transports(is_host_memory)
            self._ipc = self._find_ipc(regions)
        if self._ipc:
            self._choose_cache()

        self.start_agent()

        # Only a running agent shows whether UCX has opened a NIC.
        if self._backend != "UCX":
            return
        if not self._nics:
            self._no_rdma = NO_DEVICE
        elif is_host_memory:
            return
        elif obstacle := gpudirect.obstacle(gpu, lambda name: self._setting(name).lower() in OFF):
            self._no_rdma = f"UCX has no GPUDirect RDMA ({obstacle})"
        else:
            self.read_bytes_min = NIC_READ_BYTES_MIN
            self.has_detour = bool(self._ipc)

    def _choose_nics(self, gpu: int) -> None:
        """Set the parameter ``device_list`` from the option ``nics``."""
        overridden_by = None
        if self._backend != "UCX":
            overridden_by = f"the backend {self._backend}"
        elif self._setting("NET_DEVICES"):
            overridden_by = "UCX_NET_DEVICES"
        elif self._parameters.get("device_list"):
            overridden_by = "the parameter device_list"
        if names := chosen(self._wanted_nics, gpu, overridden_by):
            # NIXL splits the list only at a comma with a space, and appends port 1 to each name.
            self._parameters["device_list"] = ", ".join(names)

    def _choose_transports(self, is_host_memory: bool) -> None:
        """Set the parameter ``engine_config``. UCX's environment variables take precedence."""
        settings = [NON_BLOCKING]
        if not is_host_memory:
            settings.append(IPC_READS)
        if "engine_config" in self._parameters:
            settings.append(self._parameters["engine_config"])
        elif is_host_memory:
            # Neither value allows cma, by which a writer would bypass the fence.
            settings.append("TLS=tcp,NET_DEVICES=lo" if self._stays_on_loopback() else "TLS=^cma")
        self._parameters["engine_config"] = ",".join(filter(None, settings))

    def _stays_on_loopback(self) -> bool:
        """Return whether the rank listens on loopback, and no setting asks for another link."""
        if not self._is_local or "device_list" in self._parameters:
            return False
        return self._setting("NET_DEVICES") in ("", "lo") and _allows(self._selection(), "tcp")

    def _find_ipc(self, regions: Sequence[Region]) -> str:
        allowed = bypasses(self._selection(), regions)
        return next((name for name in ("rocm_ipc", "cuda_ipc") if name in allowed), "")

    def _choose_cache(self) -> None:
        """Switch UCX's cache of mappings off if possible, and warn if mappings will be kept."""
        has_views = hasattr(getattr(self._api, "nixl_agent", None), "prep_mem_view")
        can_use_views = has_views and ipc_cache.allows_views(self._parameters)
        ipc_cache.choose(self._parameters, has_views=can_use_views, may_leak=self._may_leak)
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

    def _link(self) -> str:
        return self._backend

    def _setting(self, name: str) -> str:
        return ipc_cache.setting(name, self._parameters)

    def _selection(self) -> str:
        """Return the value of UCX_TLS that is in effect."""
        return self._setting("TLS") or "all"

    # -- agents

    def _make_agent(self, reads: bool = False, maps: bool = True) -> Agent:
        """Start an agent for writes or for reads. Without ``maps``, it does not use CUDA IPC."""
        parameters = dict(self._parameters)
        if reads:
            protocols.switch_lists_off()
            parameters["engine_config"] += f",{protocols.for_reads()}"
        elif self._backend == "UCX":
            parameters["engine_config"] = f"{protocols.FOR_WRITES},{parameters['engine_config']}"
        if not maps:
            parameters["engine_config"] += f",{TLS_PATTERN}=^{self._ipc}"
        has_thread = not (self.needs_progress or reads)
        if self._backend == libfabric.BACKEND:
            return AgentPool(partial(self._create, libfabric.FabricAgent, parameters), has_thread)
        return self._create(NixlAgent, parameters, has_thread)

    def _create(self, kind: type[A], parameters: dict[str, str], has_thread: bool) -> A:
        could_be_mapped = bool(self._ipc) and self.is_written_to and not self._is_never_mapped
        try:
            return kind(
                api=self._api,
                # With the name of a former agent, peers would use that one's metadata for it.
                name=f"{self.node}#{self.epoch}#{secrets.token_hex(4)}",
                backend=self._backend,
                parameters=parameters,
                device=self._device,
                has_thread=has_thread,
                is_mapped=could_be_mapped and not self._may_read,
            )
        except Exception as error:  # NIXL's exceptions share no class.
            text = f"nixl does not start with its backend {self._backend}: {one_line(error)}"
            raise TransportError(f"{text}; {advice('start', str(error))}") from None

    def _prepare_transfers(self, agent: Agent) -> None:
        super()._prepare_transfers(agent)
        if isinstance(agent, AgentPool):
            # Prefill writes only to a decode whose options rule out reads.
            agent.fill(is_sure=self.is_written_to)

    def _prepare_reads(self, regions: Sequence[Region], generation: int) -> None:
        """Start the reading agents. That of the detour is left out until a path has needed it."""
        if self._backend != "UCX":
            super()._prepare_reads(regions, generation)
            return
        has_taken_detour = any(not maps for _, maps in self._reading.copy())
        needs_detour = self.has_detour and (has_taken_detour or bool(self.leak))
        # After an error, the first read tries again, and reports it as the reason of its fallback.
        with contextlib.suppress(TransportError):
            self._ensure_reading_agent(regions, generation, maps=True)
            if needs_detour:
                self._ensure_reading_agent(regions, generation, maps=False)

    def reading_agent(self, generation: int, maps: bool = True) -> Agent:
        if self._backend != "UCX":
            return super().reading_agent(generation)
        # Taking the lock here would hold up this agent's reads while another agent starts.
        if (started := self._reading.get((generation, maps))) is not None:
            return started
        return self._ensure_reading_agent(self.regions, generation, maps)

    def _ensure_reading_agent(
        self, regions: Sequence[Region], generation: int, maps: bool
    ) -> Agent:
        with self._starting:
            if (generation, maps) in self._reading:
                return self._reading[generation, maps]
            self._refuse_emulated_reads()
            agent = self._new_agent(partial(self._make_agent, reads=True, maps=maps))
            try:
                self._register_with(agent, regions, generation)
                self._prepare_transfers(agent)
            except BaseException:
                agent.close()
                raise
            self._reading[generation, maps] = agent
            return agent

    def _refuse_emulated_reads(self) -> None:
        """Raise TransportError if UCX might emulate a read."""
        if not self.links:
            raise TransportError(
                f"{self._no_rdma} and no CUDA IPC here, and would emulate the reads"
            )
        if self._setting("PROTO_ENABLE").lower() in OFF:
            raise TransportError("UCX might emulate the reads; unset UCX_PROTO_ENABLE")

    def obstacle(self) -> str | None:
        """Report a stuck call in any agent that is in use, since all peers take turns at it."""
        if any(isinstance(agent, NixlAgent) and agent.is_stuck for agent in self._all_agents()):
            return f"a call into NIXL has not returned for {STUCK_S:g} s"
        return super().obstacle()

    def _all_agents(self) -> list[Agent]:
        # Other threads add and remove agents, which would break an iteration over the tables.
        agents = [*self.agents.copy().values(), *self._reading.copy().values()]
        if self.renewal is not None:
            agents += [self.renewal.current, *self.renewal.former]
        return agents

    def _close_agents(self, generation: int) -> None:
        for key in ((generation, True), (generation, False)):
            if key in self._reading:
                # UCX unmaps a peer's memory only after it has seen the last copy end.
                self._reading[key].progress()
                self._reading[key].close()
                del self._reading[key]
        super()._close_agents(generation)

    def _close(self) -> None:
        super()._close()
        # These are left if a part has not settled.
        for agent in self._all_agents():
            if isinstance(agent, AgentPool):
                agent.end_watch()

    # -- the path to a peer

    @property
    def features(self) -> tuple[str, ...]:
        return (*super().features, LACKS_RDMA) if self._no_rdma else super().features

    def _write_hazard(self) -> str | None:
        """Report that UCX would emulate writes. A failed acknowledgement of one is fatal to it."""
        if self._no_rdma and self._avoids_emulation:
            return f"{self._no_rdma}, and would emulate writes to the GPU"
        return None

    def _reason_to_send(self) -> str | None:
        # Without a NIC, the fallback of GPU memory has an alert. That of host memory needs none.
        has_only_tcp = self._backend == "UCX" and not self._nics and not self.space.has_device
        if has_only_tcp and self.has_short_pages and self._is_free_to_send:
            return "UCX has only TCP, over which each of the short pages would be a message"
        return None

    def writer_hazard(self, features: Sequence[str]) -> str | None:
        if LACKS_RDMA in features and self._avoids_emulation:
            return "no NIC reaches prefill's memory, so UCX would emulate its writes to the GPU"
        return None

    @property
    def _avoids_emulation(self) -> bool:
        has_network = bool(self._nics) or _allows(self._selection(), "tcp")
        # Without the fallback, only emulated writes can serve a request.
        return self.has_gpu_memory and has_network and self.may_send

    def _make_peer(self, body: Any) -> Any:
        if isinstance(body, Descriptor) and body.is_mapped:
            key = self.mapping_key(body, generation=0)
            if key is not None:
                return MappingWriter(self, body, self.writes, key)
        return super()._make_peer(body)

    def mapping_key(self, body: Descriptor, generation: int) -> str | None:
        if not self._ipc or body.kind != "cuda":
            return None
        # ``body.process`` begins with its machine, the only feature that ``mapped_by`` reads.
        features = body.process.split()
        return None if self.mapped_by(features) is None else body.cached_as

    def _find_mapper(self, regions: Sequence[Region]) -> Mapper | None:
        if self._backend != "UCX":
            return Mapper(f"NIXL's backend {self._backend}")
        allowed = bypasses(self._selection(), regions)
        if not allowed:
            return None
        return Mapper(
            name=f"UCX's {' or '.join(allowed)}",
            crosses_machines="cuda_ipc" in allowed and self._has_fabric(),
        )

    def _has_fabric(self) -> bool:
        """Return whether UCX may use NVLink between machines."""
        value = self._setting("CUDA_IPC_ENABLE_MNNVL").lower()
        return value in ON or (value not in OFF and IMEX.exists())

    def _find_links(self, regions: Sequence[Region]) -> tuple[str, ...]:
        """Return the links on which UCX reads without emulation."""
        if self._backend != "UCX":
            return super()._find_links(regions)
        links = []
        if not self._no_rdma:
            links.append("rdma")
        if self._ipc:
            if self._has_fabric():
                links.append("fabric")
            # UCX's IPC handles are valid only within one PID namespace.
            links.append(f"{machine()} {Path('/proc/self/ns/pid').readlink()}")
        return tuple(links)

    def _data_address(self, advertised: str) -> str:
        if self._backend != "UCX" or not self.may_send:
            return advertised
        devices = self._setting("NET_DEVICES")
        try:
            return net_devices.data_address(devices, advertised)
        except net_devices.NoAddress as error:
            self._log(
                "fallback_network",
                # With RDMA the KV does take those devices, and a fallback has its own warning.
                level=logging.WARNING if self._no_rdma else logging.INFO,
                text=f"KV that falls back to tcp goes to {advertised}, "
                f"although UCX_NET_DEVICES is {devices}: {error}",
            )
            return advertised

    def _port_range(self) -> tuple[str, str]:
        first, _, last = self._setting("TCP_PORT_RANGE").partition("-")
        return first, last


def bypasses(selection: str, regions: Sequence[Region]) -> list[str]:
    """Return the ``BYPASSES`` that this value of UCX_TLS allows, and that can reach the memory."""
    possible = ["cma", *(name for name in ("knem", "xpmem") if Path("/dev", name).exists())]
    if any(region.kind == "cuda" for region in regions):
        possible.append("cuda_ipc")
        if Path("/dev/kfd").exists():
            possible.append("rocm_ipc")
    return [name for name in possible if _allows(selection, name, *BYPASSES[name])]


def _allows(selection: str, *aliases: str) -> bool:
    """Whether this value of UCX_TLS allows the transport that has these names."""
    names = {each.strip().removeprefix("\\") for each in selection.removeprefix("^").split(",")}
    is_named = not names.isdisjoint({"all", *aliases})
    is_exclusion = selection.startswith("^")
    return not is_named if is_exclusion else is_named
