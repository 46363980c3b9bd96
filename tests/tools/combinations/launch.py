"""The main functions of the servers: the engine's own command, with what it needs on a CPU."""

import functools
import os
import time
from types import SimpleNamespace

from tools.combinations import host_caches
from tools.day import launch

POLL_S = 0.01


def prepare():
    """Do what the servers of both engines need. This also runs with the kvpoll of the
    last release.
    """
    launch.log_version()
    # the fork server has imported the library without it
    if "PROMETHEUS_MULTIPROC_DIR" in os.environ:
        from prometheus_client import values

        values.ValueClass = values.MultiProcessValue()
    if "RECORDS_PAGES" in os.environ:
        from engines.support import page_probe

        page_probe.install()


def sglang(arguments, mistake):
    prepare()
    from kvpoll.harness.servers.sglang import serve

    if "--hicache-io-backend" in arguments:
        host_caches.install_sglang()
    slow_down_polling()
    serve(arguments, mistake)


def slow_down_polling():
    """With PP or a host cache, SGLang's schedulers spin in spite of --sleep-on-idle, and starve the
    one that has work.
    """
    from sglang.srt.managers.scheduler_components.request_receiver import SchedulerRequestReceiver

    receive = SchedulerRequestReceiver.recv_requests
    SchedulerRequestReceiver.recv_requests = functools.wraps(receive)(
        lambda *arguments, **more: time.sleep(POLL_S) or receive(*arguments, **more)
    )


def vllm(arguments):
    prepare()
    from kvpoll.harness.servers.vllm import serve

    # isort: split
    from vllm.entrypoints.launchers.api_server import entry

    if "OffloadingConnector" in str(arguments):
        host_caches.install_vllm()
    if os.environ.get("TRITON_INTERPRET") == "1":
        allow_integer_masks()
    if "--enforce-eager" not in arguments:
        allow_eager_pipeline()
        arguments.append("--enforce-eager")
    entry.main = lambda: launch.vllm_serve(arguments)
    serve(arguments)


def allow_integer_masks():
    """Let Triton's interpreter run the kernel of structured output, whose mask it gets as ints."""
    from triton.runtime.interpreter import InterpreterBuilder

    store = InterpreterBuilder.create_masked_store

    def store_with_bools(builder, pointers, values, mask, *rest):
        as_bools = SimpleNamespace(data=mask.data.astype(bool))
        return store(builder, pointers, values, as_bools, *rest)

    InterpreterBuilder.create_masked_store = store_with_bools


def allow_eager_pipeline():
    """On a CPU, a later stage gets its input buffers only while the model is compiled, which takes
    a minute.
    """
    from vllm.v1.worker.cpu_worker import CPUWorker

    warm_up = CPUWorker.compile_or_warm_up_model

    def allocate_and_warm_up(worker):
        runner = worker.model_runner
        if runner.intermediate_tensors is None:  # vLLM 0.36 allocates them with the model.
            runner.intermediate_tensors = runner.model.make_empty_intermediate_tensors(
                runner.max_num_tokens, runner.dtype, runner.device
            )
        return warm_up(worker)

    CPUWorker.compile_or_warm_up_model = allocate_and_warm_up
