"""Mooncake's transfer engine: one-sided writes and reads over TCP, RDMA or NVLink.

This module chooses the settings and checks the set-up. ``agent.py`` makes the calls.

Mooncake's limits, and how this transport handles them:

- A batch above its queue is refused in part, and may wedge the peer for good: the queue's limits
  are raised before the engine is made, and a batch fills at most half of it.
- It reports a batch as failed at its first failed range, or after 30 s, while other ranges are
  still being written: the write fails, and has not settled. The one proof that it gives is a batch
  that was submitted once and has completed. ``batch_transfer_sync_write`` submits a failed batch
  again and returns 0 for the copy, so it is not used.
- It has no cancel: an abort takes effect between batches, and the write settles when the running
  one returns 0.
- It takes a local address that is not registered: ranges are checked here.
- Its handshake and data ports are open on every interface, in any configuration, and the data port
  takes writes into registered memory from any client. So on a networked host it starts only with
  ``allow_all_interfaces``.
- Destroying the engine stops a write in flight, which is its fence. Its destructor frees the RDMA
  queues before it stops the thread that answers handshakes, and a writer that reconnects then
  crashes the process. So that port is taken away first. After a cut the destructor waits over 10 s
  for its queue pairs, so it is run without the GIL. It also joins workers that reconnect after a
  failure, and wait a minute for a paused peer. So those connections are ended.
- It reconnects by itself, and knows a peer only by its address, so a write that was paused can
  reach decode's successor. So decode reads. Over TCP prefill sends the KV instead, as kvpoll's tcp
  does, which takes less CPU.
- The first write to an owner fetches its segment under a lock that every write takes, for up to a
  minute if the owner drops packets. So the segment is fetched before, by a call without that lock.
- It never closes a connection to an owner, and never notices that a writer's host has vanished. So
  a writer replaces its engine after an owner has gone, and an owner's ports get TCP keep-alives.
- From its source: an engine uses NVLink for all peers or for none, and then reaches only GPU
  memory. Between machines, the memory that is read must come from its fabric allocator, and
  before 0.3.15 the reader never releases its handle. From then on it unmaps a peer after an idle
  minute, so that the next request would map the whole pool again, and fail if it cannot. That is
  turned off, since replacing the engine unmaps a peer that has gone.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import Any, Final

from kvpoll.runtime.system.addresses import advertised, resolve
from kvpoll.runtime.system.interfaces import open_interfaces
from kvpoll.runtime.transports.agents.engine import load_engine
from kvpoll.runtime.transports.agents.libraries import is_before, release_of, warn_if_newer
from kvpoll.runtime.transports.agents.nics import chosen, of_gpu
from kvpoll.runtime.transports.gpu.cuda_device import index_of
from kvpoll.runtime.transports.interface import Caps, Death, Region, TransportError, Wake
from kvpoll.runtime.transports.mooncake.agent import Descriptor, MooncakeAgent
from kvpoll.runtime.transports.mooncake.batches import ADMISSIONS, BATCH_RANGES, QUEUE
from kvpoll.runtime.transports.mooncake.properties import PROPERTIES
from kvpoll.runtime.transports.reading.paths import Mapper, TwoPathTransport
from kvpoll.runtime.transports.writing.descriptors import Body
from kvpoll.spec.causes import known_causes

ISOLATE: Final = (
    "start the process in a namespace of its own: unshare -rn sh -c 'ip link set lo up; "
    'exec "$@"\' - COMMAND'
)

SETTINGS: Final = {
    QUEUE: "65535",
    ADMISSIONS: "65535",
    "MC_TCP_ADMISSION_TIMEOUT_MS": "30000",
    "MC_NVLINK_REMAP_IDLE_SEC": "0",
    "MC_LOG_LEVEL": "ERROR",
    "MC_TE_METRIC": "0",
}
"""Read by the engine when it is made; a value that the environment already has is left alone."""

RELEASES_HANDLES_FROM: Final = "0.3.15"
"""An earlier release keeps the fabric memory of another machine allocated after unmapping it."""

NVLINK: Final = {"MC_INTRANODE_NVLINK": "SUPPORT_INTRA_NVLINK", "MC_FORCE_MNNVL": "SUPPORT_MNNVL"}
"""The settings that select NVLink, with any value, and the attribute of a build that has each."""

MAPPING: Final = (*NVLINK, "MC_CXL_DEV_PATH", "MC_USE_TENT", "MC_USE_TEV1")
"""Settings with which a writer may map the owner's memory, so that no fence holds."""


class MooncakeTransport(TwoPathTransport):
    """One process's side of Mooncake.

    * host, advertise: peers are given ``advertise``, or else ``host``.
    * protocol, device: as ``TransferEngine.initialize`` takes them, but "tcp" counts as "rdma".
      ``device`` may be a table from a GPU's number to its NICs.
    * nics: like ``device``, but checked; see ``agents.nics.of_gpu``.
    * allow_all_interfaces: start although the engine's ports are open to other machines.
    * fence, reads, keep_mappings, tcp_fallback, copy_kernel: see ``TwoPathTransport``.
    """

    name = "mooncake"
    properties = PROPERTIES
    caps = Caps(one_sided=True, proves_death=False, memory=frozenset({"host", "cuda"}))
    form = Descriptor
    part_ranges = BATCH_RANGES
    growth_max = 30
    mixes_memory = True
    depth = 2
    keeps_connections = True

    def __init__(
        self,
        node: str,
        epoch: int,
        wake: Wake,
        on_death: Death,
        *,
        host: str = "127.0.0.1",
        protocol: str = "tcp",
        device: str | Mapping[Any, str] = "",
        allow_all_interfaces: bool = False,
        advertise: str | None = None,
        fence: bool | None = None,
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
        if not allow_all_interfaces:
            refuse_open_interfaces()
        self._host = resolve(advertised(host, advertise))
        # With "rdma", every release finds the best link by itself. "tcp" meant the same until
        # 0.3.15, which would then use TCP where this transport expects RDMA or NVLink.
        self._protocol = "rdma" if protocol == "tcp" else protocol
        self._device_option = device
        self._wanted_nics = nics
        self._device = ""  # This rank's NICs, which depend on the GPU of its memory.
        ipv6 = {"MC_USE_IPV6": "1"} if ":" in self._host else {}
        for setting, value in (SETTINGS | ipv6).items():
            os.environ.setdefault(setting, value)
        if NVLINK.keys() & os.environ.keys():
            self.read_advice = f"; {known_causes()['no-nvlink'].remedy}"
        self._module = load_engine("mooncake.engine", "mooncake")
        self.library = release_of("mooncake", self._module)
        warn_if_newer(self.library)

    def _export(self, regions: Sequence[Region], generation: int = 0) -> Body:
        if generation == 0:
            self._start_first_agent(regions)
        return super()._export(regions, generation)

    def _start_first_agent(self, regions: Sequence[Region]) -> None:
        self._device = self._choose_nics(gpu=index_of(regions) or 0)
        self.start_agent()

        # Mooncake's choice of link depends on the NICs that it has found, so it is known only now.
        has_gpu_memory = any(region.kind == "cuda" for region in regions)
        is_on_nvlink = has_gpu_memory and self._uses_nvlink()
        self.reaches_host = not is_on_nvlink
        if problem := self._setup_problem(regions):
            raise TransportError(f"{problem}, or use the transport tcp")
        is_between_machines = is_on_nvlink and not self._is_selected("MC_INTRANODE_NVLINK")
        if is_between_machines and is_before(self.library.version, RELEASES_HANDLES_FROM):
            self._note_leak(f"install Mooncake {RELEASES_HANDLES_FROM}, or use the transport nixl")

    def _choose_nics(self, gpu: int) -> str:
        """Return a GPU's NICs as Mooncake takes them. With "", it uses all."""
        overridden_by = None
        if "MC_FORCE_TCP" in os.environ:
            overridden_by = "MC_FORCE_TCP"
        elif self._device_option:
            overridden_by = "the option device"
        names = chosen(self._wanted_nics, gpu, overridden_by)
        return ",".join(names) if names else nics_of(self._device_option, gpu)

    def _setup_problem(self, regions: Sequence[Region]) -> str | None:
        """Return why the running engine would give wrong bytes or none, with the remedy."""
        if self._uses_tcp() and self.library.is_flawed:
            return str(self.library)
        # Decode checks a path before it reads through it, and otherwise falls back to tcp. Writes
        # have no such check.
        could_be_mapped = not self._is_never_mapped and self._find_mapper(regions) is not None
        if self._may_read and (self.always_reads or could_be_mapped):
            return None
        if self._uses_tcp() and os.environ.get("MC_TCP_PROTO") == "1":
            return (
                "Mooncake's old TCP protocol reports a write as complete before it has arrived; "
                "unset MC_TCP_PROTO"
            )
        if "MC_USE_IPV6" in os.environ and ":" not in self._host:
            return (
                f"Mooncake would connect only over IPv6, but this rank's address is {self._host}; "
                "unset MC_USE_IPV6"
            )
        if "MC_FORCE_SHM" in os.environ and self._has_only_shm():
            return (
                "Mooncake's SHM transport reaches only memory that it has allocated itself; "
                "unset MC_FORCE_SHM"
            )
        return None

    def _has_only_shm(self) -> bool:
        """Ask the engine, since the effect of MC_FORCE_SHM varies with release and build."""
        agent = self.agent
        assert isinstance(agent, MooncakeAgent)
        has_network = agent.has_transport(b"tcp") or agent.has_transport(b"rdma")
        can_combine = getattr(self._module, "SUPPORT_MULTI_PROTOCOL", False)
        return agent.has_transport(b"shm") and not (has_network and can_combine)

    def _make_agent(self) -> MooncakeAgent:
        return MooncakeAgent(self._host, self._protocol, self._device)

    def _is_selected(self, setting: str) -> bool:
        """Return whether this variable of ``NVLINK`` is set, and the build can follow it."""
        return setting in os.environ and getattr(self._module, NVLINK[setting], True)

    def _link(self) -> str:
        if self._uses_tcp():
            return "TCP"
        if not self.reaches_host:
            return "NVLink"
        return "RDMA" if self._protocol == "rdma" else self._protocol

    def _uses_tcp(self) -> bool:
        # Mooncake falls back to TCP when it finds no NIC, also with the protocol "rdma".
        has_no_other = self.reaches_host and not self._nics and self._protocol == "rdma"
        return has_no_other or "MC_FORCE_TCP" in os.environ

    def _write_hazard(self) -> str | None:
        if self._uses_tcp():
            return "Mooncake has only TCP, over which a write could reach a restarted decode"
        return "Mooncake's retry of a write could reach a restarted decode"

    def _reason_to_send(self) -> str | None:
        return self._write_hazard() if self._is_free_to_send and self._uses_tcp() else None

    @property
    def keeps_read_state(self) -> bool:
        # Over RDMA it maps nothing, and its own table of queue pairs is bounded.
        return self._uses_tcp() or self._mapper is not None

    def _uses_nvlink(self) -> bool:
        is_asked = any(map(self._is_selected, NVLINK))
        # A build with NVLink between machines also takes it when it finds no NIC.
        is_default = getattr(self._module, "SUPPORT_MNNVL", False) and not self._nics
        return "MC_FORCE_TCP" not in os.environ and (is_asked or is_default)

    def _find_mapper(self, regions: Sequence[Region]) -> Mapper | None:
        if not self.reaches_host:
            return Mapper("Mooncake's NVLink")
        if named := [name for name in MAPPING if name in os.environ]:
            return Mapper(f"Mooncake's {named[0]}")
        if self._protocol != "rdma":
            return Mapper(f"Mooncake's protocol {self._protocol}")
        if all(each.kind == "host" for each in regions) or "MC_FORCE_TCP" in os.environ:
            return None
        # Without a NIC, a build that does not declare its features might have chosen NVLink.
        is_known = bool(self._nics) or hasattr(self._module, "SUPPORT_MNNVL")
        has_other_ipc = any(
            getattr(self._module, built, False) for built in ("SUPPORT_HIP", "SUPPORT_MUSA")
        )
        return None if is_known and not has_other_ipc else Mapper("this build of Mooncake")

    def mapping_key(self, body: Descriptor, generation: int) -> str | None:
        if self.reaches_host:
            return None
        # Each engine has a cache of its own, so the key also names ours.
        return f"the address {body.session} in generation {generation} of {self.node}"

    def _port_range(self) -> tuple[str, str]:
        return os.environ.get("MC_MIN_RPC_PORT", ""), os.environ.get("MC_MAX_RPC_PORT", "")


def nics_of(device: str | Mapping[Any, str], gpu: int) -> str:
    """The NICs of one GPU. Raises TransportError if a table has none for it."""
    return ",".join(of_gpu(device, gpu))


def refuse_open_interfaces() -> None:
    """Raise TransportError if another machine could reach the engine's ports."""
    try:
        names = open_interfaces()
    except OSError as error:
        raise TransportError(
            f"mooncake listens on every interface, and they cannot be listed: {error}; "
            f"{ISOLATE}, or set allow_all_interfaces=True"
        ) from None
    if names:
        raise TransportError(
            f"mooncake listens on every interface, {', '.join(names)} included, and accepts "
            "writes from anyone who connects; "
            f"on a trusted network set the option allow_all_interfaces=True, or {ISOLATE}"
        )
