"""Everything that the adapter patches in vLLM. It imports nothing of vLLM.

With its extensible KV cache, the default on CUDA, vLLM 0.36 creates the connector after the
warm-up; on a CPU it does so before. No patch depends on that, because each is applied before its
first use in either order:

* the loader's, by the plugin, when the worker has its device;
* those of the worker, model runner, sampler and LoRA manager, when the caches are registered;
* those of the scheduler and the engine core, when the scheduler is created;
* the API server's, when it imports the connector, which is before it builds its app.

``make check-release ARGS=vllm-first-token`` runs both orders on a CPU.
"""

from __future__ import annotations

import sys
import traceback
from typing import TYPE_CHECKING, Final, NamedTuple

from kvpoll.engines.patching import HEALTH_GAP, LOAD_WEIGHTS, Covered, Gap, Patch, Patches, Process

if TYPE_CHECKING:
    from vllm.v1.core.sched.scheduler import Scheduler as VllmScheduler
    from vllm.v1.engine.core import EngineCore
    from vllm.v1.worker.gpu_worker import Worker


FOLLOWED: Final = (
    "reload_weights", "init_weight_transfer_engine", "start_weight_update",
    "start_draft_weight_update", "update_weights", "finish_weight_update", "sleep", "wake_up",
)  # fmt: skip
"""Methods of the worker, each of which runs through the method of ``weights.Updates`` with its
name.
"""

AFTER_WRITES: Final = ("reset_prefix_cache", "resume_scheduler")
"""Methods of the engine core that an operator calls after writing the weights."""

PATCHES: Final = Patches(
    Patch(
        ("WorkerWrapperBase.init_device",),
        when="every server",
        why=(
            "Registration: a plugin gets no configuration, "
            "so this learns whether the worker uses kvpoll."
        ),
        upstream="A class method of the connector that each worker calls before it loads its model",
        process=Process.WORKER,
    ),
    Patch(
        ("base_loader.initialize_model", "base_loader.process_weights_after_loading"),
        when="kvpoll",
        why=(
            "The connector is created only after the weights are loaded and packed for their "
            "kernels."
        ),
        upstream="A hook before and after a model is loaded",
        process=Process.WORKER,
    ),
    LOAD_WEIGHTS,
    Patch(
        (*(f"Worker.{name}" for name in FOLLOWED), "Worker.kvpoll_updates"),
        when="kvpoll",
        why="KV of other weights would be accepted after an update.",
        upstream="A call of the connector before and after the weights change",
        process=Process.WORKER,
    ),
    Patch(
        ("EngineCore.collective_rpc", "EngineCore.set_weight_version"),
        when="kvpoll",
        why="Any RPC can change the weights, and the workers do not get their version.",
        upstream="The same call, with the version",
        process=Process.SCHEDULER,
    ),
    Patch(
        tuple(f"EngineCore.{name}" for name in AFTER_WRITES),
        when="kvpoll",
        why="A thread or another process may have written the weights before these calls.",
        upstream="A call of the connector in each worker",
        process=Process.SCHEDULER,
    ),
    Patch(
        ("WorkerLoRAManager.add_adapter",),
        when="LoRA",
        why="One name may stand for different adapters on the two servers.",
        upstream="A digest of the loaded adapter",
        process=Process.WORKER,
    ),
    Patch(
        ("the call stack",),
        when="kvpoll",
        why=(
            "Read once for each connector, to find the worker, "
            "or the scheduler and the engine core."
        ),
        upstream="These objects as arguments of the connector, or the other hooks of this table",
        process=Process.EVERY,
    ),
    Patch(
        ("EngineCore.preprocess_add_request", "Request.kvpoll_digest"),
        when="kvpoll",
        why=(
            "A long prompt's digest would delay a step. This computes it in the input thread, "
            "beside the block hashes."
        ),
        upstream="A call of the connector for each new request, in the input thread",
        process=Process.SCHEDULER,
    ),
    Patch(
        ("Scheduler.update_from_output",),
        when="kvpoll",
        why="A request whose inputs decode lacks must fail, whatever the failure policy. "
        "With n > 1, a response would have the KV checksums of another sample than its room. "
        "Decode emits prefill's first token here.",
        upstream=(
            "A way for a connector to give a request a token or end it with an error, "
            "and the checksums in request_finished"
        ),
        process=Process.SCHEDULER,
    ),
    Patch(
        ("GPUModelRunner.sample_tokens", "AsyncModelRunnerOutput.get_output"),
        when="first_token, on prefill",
        why="The KV would wait a step for the first token.",
        upstream="The sampled tokens in a hook of the connector's worker side",
        process=Process.WORKER,
    ),
    Patch(
        ("SamplingStates.add_request", "Sampler.sample", "Sampler.forward"),
        when="first_token, on prefill",
        why=(
            "Both servers would sample a response with the same noise. With top-p or top-k, "
            "a proxy's min_tokens=1 would leave no token that decode can use."
        ),
        upstream="A default seed that differs between servers; proxies that leave min_tokens alone",
        process=Process.WORKER,
    ),
    Patch(
        ("Request.sampling_params", "InputBatch.add_request"),
        when="first_token",
        why=(
            "A proxy's min_tokens=1 would keep EOS from being the first token. "
            "The V1 model runner would drop the token that decode has emitted."
        ),
        upstream="Proxies that leave min_tokens alone. vLLM 0.34 has removed the V1 runner.",
        process=Process.EVERY,
    ),
    Patch(
        ("Scheduler._handle_failed_recving",),
        when="kvpoll",
        why="A request whose room another rank has is computed, whatever the failure policy.",
        upstream="A failure policy for each load",
        process=Process.SCHEDULER,
    ),
    Patch(
        (
            "Request.skip_reading_prefix_cache",
            "Request.prefix_cache_hit_limit",
            "Request.has_failed_kv_load",
        ),
        when="kvpoll, for one step",
        why="vLLM would schedule a request that the connector has asked it to pass over.",
        upstream="get_num_new_matched_tokens returning None is heeded for every request",
        process=Process.SCHEDULER,
    ),
    Patch(
        ("Scheduler.set_pause_state",),
        when="kvpoll",
        why="A paused decode would keep prefill from completing its own pause.",
        upstream="A call of the connector when a pause begins and ends",
        process=Process.SCHEDULER,
    ),
    Patch(
        ("EngineCore.kvpoll_board", "Worker.kvpoll_board"),
        when="kvpoll",
        why="The scheduler and the API server must find the board that has the transfers' health.",
        upstream="A health check of the connector",
        process=Process.EVERY,
    ),
    Patch(
        ("health.engine_client", "health.router"),
        when="kvpoll",
        why="Adds the transfers' health to /health, and the route /ready.",
        upstream="A health check of the connector",
        process=Process.FRONTEND,
        behind_rust=HEALTH_GAP,
    ),
    Patch(
        ("app.init_entrypoints_middleware",),
        when="kvpoll",
        why="Prefill would keep its blocks for a request that decode's API has rejected.",
        upstream="notify_kv_transfer_request_rejected for every rejection",
        process=Process.FRONTEND,
        behind_rust=Gap(
            effect="Prefill keeps its blocks until bootstrap_timeout_s for a request that this "
            "frontend rejects",
            remedy="validate requests in the router, or lower that timeout on both servers",
            applies=lambda deployment: deployment.is_decode,
        ),
    ),
    Patch(
        ("DPLBAsyncMPClient.get_core_engine_for_request",),
        when="kvpoll",
        why="The samples and prompts that share a transfer must reach one DP rank.",
        upstream="An affinity key from the connector",
        process=Process.FRONTEND,
        behind_rust=Gap(
            effect="With DP and n > 1, a sample on another rank than the first may compute its "
            "prompt again",
            remedy="have the router set the header X-data-parallel-rank",
            applies=lambda deployment: deployment.is_decode,
        ),
    ),
    Patch(
        ("kv_connector_protocols.KV_CONNECTOR_PROTOCOLS",),
        when="Dynamo",
        why="Dynamo rejects a connector that is not in its table.",
        upstream="A default protocol in Dynamo",
        process=Process.LAUNCHER,
    ),
    Patch(
        (
            "Scheduler.__init__",
            "NixlPullConnectorScheduler.on_new_request",
            "NixlPullConnectorScheduler.update_state_after_alloc",
            "NixlPullConnectorScheduler.update_connector_output",
            "NixlPullConnectorScheduler.request_finished",
        ),
        when="KVPOLL_WATCH",
        why="Records NixlConnector's leases and reads, and checks the blocks of each first step.",
        upstream="An observer of the scheduler's calls of its connector",
        process=Process.SCHEDULER,
    ),
    Patch(
        (
            "NixlPullConnectorScheduler.checkpoint_prepare",
            "NixlPullConnectorScheduler.checkpoint_restore",
        ),
        when="KVPOLL_WATCH",
        why="Ends the recording before a checkpoint, and starts one for the restored engine's id.",
        upstream="An observer of the scheduler's calls of its connector",
        process=Process.SCHEDULER,
    ),
    Patch(
        ("CoreEngineProcManager.shutdown",),
        when="KVPOLL_WATCH",
        why="Records that an engine was shut down, so that its silence is not taken for a hang.",
        upstream="Time for an engine to exit before it is killed",
        process=Process.LAUNCHER,
    ),
    Patch(
        ("KVConnectorProm.__init__",),
        when="KVPOLL_WATCH",
        why="Adds the watcher's counts to /metrics.",
        upstream="Statistics to which a plugin can add a key",
        process=Process.FRONTEND,
        behind_rust=Covered("the .prom files that the watcher writes for Prometheus"),
    ),
    other_gaps=(
        Gap(
            effect="/metrics has none of kvpoll's metrics",
            remedy="set the option metrics_port, and scrape that",
            applies=lambda deployment: "metrics_port" not in deployment.options,
        ),
    ),
)


class Owners(NamedTuple):
    """Holds the objects of vLLM that are creating a connector. One that is not is None."""

    worker: Worker | None
    scheduler: VllmScheduler | None
    core: EngineCore | None

    @classmethod
    def find(cls) -> Owners:
        """Find them on the call stack.

        No hook passes them, and vLLM may import the connector in their constructors.
        """
        callers = [
            frame.f_locals.get("self") for frame, _ in traceback.walk_stack(sys._getframe(1))
        ]

        def having(*methods: str) -> object:
            for caller in callers:
                if all(hasattr(type(caller), name) for name in methods):
                    return caller
            return None

        scheduler = having("finish_requests", "update_from_output")
        core = None if scheduler is None else having("collective_rpc", "step")
        worker = having("get_model", "initialize_from_config")
        return cls(worker=worker, scheduler=scheduler, core=core)
