"""vLLM servers whose forward passes take a set time and no CPU, as on a GPU.

The API server, scheduler, worker process, connector and KV memory are real. Once ``slow_down`` has
set a step time, the V2 model runner only calls the connector's hooks, in its usual order. Its
output is ready when an imaginary GPU has run all passes so far. Prompts must fit into one step.
"""

import inspect
import os
import time
from pathlib import Path

from kvpoll.harness.servers import vllm as harness
from kvpoll.harness.servers.server import DELAY, Launch, ShowStatus

SAMPLED_TOKEN = 100
"""Every request gets this token in every step."""


class EmulatedPair(harness.VLLMPair):
    """A pair of such servers. Its steps take no time, until ``slow_down`` sets one."""

    def start(self, name: str, *more: str) -> harness.VLLM:
        flags = [*self.arguments[name], *more]
        transfer = self.transfer_config(name)
        server = harness.VLLM(name, self.model, self.folder, transfer, flags, Launch(main=serve))
        return self.adopt(server)

    def wait_ready(self, show_status: ShowStatus = lambda text: None) -> None:
        """Begin the emulation only after the start, whose own passes need the real model."""
        super().wait_ready(show_status)
        for server in self.servers:
            server.slow_down(0)


def serve(arguments: list[str]) -> None:
    """The main process of a server. Its worker is forked later, and inherits the patches."""
    _patch_model_runner()
    harness.serve(arguments)


def _patch_model_runner() -> None:
    # vLLM is imported only in the server, after the harness has set its environment.
    from vllm.v1.worker.cpu.model_runner import CPUModelRunner

    output_class = _define_output_class()
    step_time_file = Path(os.environ[DELAY])  # ``slow_down`` writes it.
    real_execute_model = CPUModelRunner.execute_model
    real_sample_tokens = CPUModelRunner.sample_tokens
    unsampled_steps = []
    gpu_busy_until_s = 0.0

    def execute_model(runner, step, *args, **kwargs):
        nonlocal gpu_busy_until_s
        if not step_time_file.exists():
            return real_execute_model(runner, step, *args, **kwargs)
        hooks = runner.kv_connector
        hooks.handle_preemptions(step)
        if not step.total_num_scheduled_tokens:
            return hooks.no_forward(step)
        hooks.pre_forward(step)
        pass_begins_s = max(gpu_busy_until_s, time.monotonic())
        step_s = float(step_time_file.read_text() or 0)  # It is empty while it is being written.
        gpu_busy_until_s = pass_begins_s + step_s
        hooks.finish_forward()
        unsampled_steps.append(step)
        return None  # The engine then calls ``sample_tokens``.

    def sample_tokens(runner, grammar):
        if not unsampled_steps:
            return real_sample_tokens(runner, grammar)
        return output_class(unsampled_steps.pop(), runner.kv_connector, gpu_busy_until_s)

    CPUModelRunner.execute_model = execute_model
    CPUModelRunner.sample_tokens = sample_tokens


def _define_output_class() -> type:
    from vllm.v1.outputs import AsyncModelRunnerOutput, ModelRunnerOutput

    # Newer releases derive the index from the list of requests.
    needs_index = "req_id_to_index" in inspect.signature(ModelRunnerOutput).parameters

    class EmulatedOutput(AsyncModelRunnerOutput):
        """The output of a step. The connector reports at once, and the tokens at ``ready_s``."""

        def __init__(self, step, hooks, ready_s: float) -> None:
            self._ready_s = ready_s
            self._take_transfer_results = None
            if hasattr(hooks, "transfer_results_taker"):  # vLLM has this from 0.36 on.
                self._take_transfer_results = hooks.transfer_results_taker()
            rids = list(step.num_scheduled_tokens)
            fields = {
                "sampled_token_ids": [[SAMPLED_TOKEN] for _ in rids],
                "kv_connector_output": hooks.post_forward(step.finished_req_ids),
            }
            if needs_index:
                fields["req_id_to_index"] = {rid: index for index, rid in enumerate(rids)}
            self._output = ModelRunnerOutput(rids, **fields)

        def get_kv_connector_output(self):
            return self._output.kv_connector_output

        def get_output(self) -> ModelRunnerOutput:
            time.sleep(max(0, self._ready_s - time.monotonic()))
            if self._take_transfer_results is not None:
                self._take_transfer_results(self._output)
            return self._output

    return EmulatedOutput
