"""Starts vLLM 0.36 on a CPU in a GPU's order, in which the connector follows the warm-up."""

from unittest import mock

from kvpoll.harness.servers import vllm


def serve(arguments):
    """Create the connector as late as ``extend_kv_cache`` does."""
    from vllm.distributed import kv_transfer
    from vllm.v1.worker.cpu_worker import CPUWorker
    from vllm.v1.worker.gpu.kv_connector import get_kv_connector

    warm_up = CPUWorker.compile_or_warm_up_model
    skipped = mock.patch("vllm.v1.worker.gpu_worker.ensure_kv_transfer_initialized").start()

    def warm_up_and_connect(self):
        times = warm_up(self)
        assert not kv_transfer.has_kv_transfer_group()
        kv_transfer.ensure_kv_transfer_initialized(*skipped.call_args.args)
        runner = self.model_runner
        runner.kv_connector = get_kv_connector(
            self.vllm_config,
            runner.kv_cache_config,
            runner.kv_caches_by_layer,
            runner.output_copy_stream,
        )
        return times

    CPUWorker.compile_or_warm_up_model = warm_up_and_connect
    vllm.serve(arguments)
