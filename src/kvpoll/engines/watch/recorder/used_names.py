"""Lists the internals that the watcher wraps, and those whose renaming it would not notice.

If one is missing or has another signature, the watcher stays off: it would otherwise record too
little, and a recording could pass that should not. Any other name raises in a note, which leaves a
gap in the recording.
"""

from __future__ import annotations

from typing import Final

from kvpoll.engines.internals import Internals
from kvpoll.engines.sglang import releases as sglang_releases
from kvpoll.engines.uses import Mention, Use, forget_sources
from kvpoll.engines.vllm import releases as vllm_releases
from kvpoll.engines.watch.recorder.recorder import EngineChanged

EVERY_BACKEND: Final = "every backend"

_PD: Final = "srt.disaggregation"
_NIXL: Final = "distributed.kv_transfer.kv_connector.v1.nixl.pull_scheduler"
_METRICS: Final = "distributed.kv_transfer.kv_connector.v1.metrics"

SGLANG: Final = Internals(
    engine="SGLang",
    package="sglang",
    tested=sglang_releases.TESTED,
    uses={
        EVERY_BACKEND: [
            Use(f"{_PD}.common.conn:CommonKVBootstrapServer", "_run_server"),
            Use(
                f"{_PD}.common.conn:CommonKVManager",
                "__init__ request_status try_ensure_parallel_info",
            ),
            Use(f"{_PD}.common.conn:CommonKVReceiver", "send_metadata", since="0.5.23"),
            Use(f"{_PD}.common.utils:FastQueue", "get"),
            Use(f"{_PD}.decode:DecodePreallocQueue", "_create_receiver_and_enqueue"),
            Use(f"{_PD}.fake.conn", "FakeKVReceiver FakeKVSender"),
            Use(f"{_PD}.prefill:PrefillBootstrapQueue", "create_sender"),
            Mention(f"{_PD}.prefill", "disagg_kv_sender"),
            Use("srt.managers.scheduler_pp_mixin:SchedulerPPMixin", "mbs"),
            Use("srt.mem_cache.common", "release_kv_cache"),
        ],
        "mooncake": [
            Use(f"{_PD}.mooncake.conn:MooncakeKVManager", "_await_transfer_futures"),
            Use(f"{_PD}.mooncake.conn:MooncakeKVManager", "_transfer_data", until="0.5.23"),
            Use(f"{_PD}.mooncake.conn:MooncakeKVManager", "_transfer_copies", since="1.0.1"),
            Use(f"{_PD}.mooncake.conn:MooncakeKVManager", "_send_raw_blocks", since="1.0.2"),
            Use(f"{_PD}.mooncake.conn:MooncakeKVReceiver", "send_metadata", until="0.5.21"),
        ],
        "nixl": [
            Use(f"{_PD}.nixl.conn:NixlKVManager", "_await_handles", until="1.0.1"),
            Use(f"{_PD}.nixl.conn:NixlKVReceiver", "send_metadata", until="0.5.21"),
            Use(f"{_PD}.nixl.transport:NixlTransport", "_transfer_sync", since="1.0.2"),
        ],
    },
    signatures={
        f"{_PD}.common.conn.CommonKVBootstrapServer": ["_run_server(self, *rest)"],
        f"{_PD}.common.conn.CommonKVManager": [
            "__init__(self, *rest)",
            "try_ensure_parallel_info(self, bootstrap_addr, *rest) -> bool",
        ],
        f"{_PD}.common.conn.CommonKVReceiver": [
            "send_metadata(self, kv_indices, aux_index, *rest)"
        ],
        f"{_PD}.common.utils.FastQueue": ["get(self, *rest) -> TransferKVChunk | None"],
        f"{_PD}.decode.DecodePreallocQueue": [
            "_create_receiver_and_enqueue(self, *rest) -> DecodeRequest"
        ],
        f"{_PD}.mooncake.conn.MooncakeKVManager": [
            "_await_transfer_futures(self, futures, /) -> int",
            "_send_raw_blocks(self, session_id, transfer_blocks, /) -> int",
            "_transfer_copies(self, mooncake_session_id, copies, /) -> int",
            "_transfer_copies(self, peer, copies, /) -> int",
            "_transfer_data(self, mooncake_session_id, transfer_blocks, /) -> int",
        ],
        f"{_PD}.mooncake.conn.MooncakeKVReceiver": [
            "send_metadata(self, kv_indices, aux_index, *rest)"
        ],
        f"{_PD}.nixl.conn.NixlKVManager": [
            "_await_handles(self, handles, *, failure_seen) -> tuple[bool, bool]"
        ],
        f"{_PD}.nixl.conn.NixlKVReceiver": ["send_metadata(self, kv_indices, aux_index, *rest)"],
        f"{_PD}.nixl.transport.NixlTransport": ["_transfer_sync(self, xfer, /) -> None"],
        f"{_PD}.prefill.PrefillBootstrapQueue": ["create_sender(self, req, *rest)"],
        "srt.mem_cache.common": ["release_kv_cache(req, *rest)"],
    },
)

VLLM: Final = Internals(
    engine="vLLM",
    package="vllm",
    tested=vllm_releases.INTERNALS.tested,
    uses={
        EVERY_BACKEND: [
            Use(f"{_METRICS}:KVConnectorProm", "__init__"),
            Use("v1.core.sched.scheduler:Scheduler", "__init__"),
            Use("v1.engine.utils:CoreEngineProcManager", "processes shutdown"),
        ],
        "nixl": [
            Use(
                f"{_NIXL}:NixlPullConnectorScheduler",
                "on_new_request update_state_after_alloc update_connector_output request_finished",
            ),
            Use(
                f"{_NIXL}:NixlPullConnectorScheduler",
                "checkpoint_prepare checkpoint_restore",
                since="0.36",
            ),
            Mention(
                _NIXL,
                "do_remote_decode do_remote_prefill remote_block_ids remote_blocks_expiry_time "
                "remote_engine_id remote_num_tokens remote_request_id",
            ),
        ],
    },
    signatures={
        f"{_METRICS}.KVConnectorProm": [
            "__init__(self, vllm_config, labelnames, per_engine_labelvalues, /)"
        ],
        f"{_NIXL}.NixlPullConnectorScheduler": [
            "checkpoint_prepare(self, *rest)",
            "checkpoint_restore(self, *rest)",
            "on_new_request(self, request, *rest)",
            "request_finished(self, request, *rest) -> tuple[bool, object]",
            "update_connector_output(self, connector_output, /)",
            "update_state_after_alloc(self, request, blocks, num_external_tokens, *rest)",
        ],
        "v1.core.sched.scheduler.Scheduler": ["__init__(self, *rest)"],
        "v1.engine.utils.CoreEngineProcManager": ["shutdown(self, *rest)"],
    },
)


def require(table: Internals, version: str, *backends: str) -> set[str]:
    """Return the full names that watching these backends relies on in the installed release.

    Raises EngineChanged, naming those that it lacks.
    """
    missing = table.missing_uses(version)
    rows = [row for backend, row in table.expected_uses(version) if backend in backends]
    names = {name for row in rows for name in row.look_up(table.package)}
    forget_sources()
    if problems := [problem for backend in backends for problem in missing.get(backend, ())]:
        raise EngineChanged("; ".join(problems))
    return names
