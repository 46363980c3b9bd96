"""vLLM servers whose forward passes take a set time and no CPU, as on a GPU.

The API server, scheduler, worker process, connector and KV memory are real. Once ``slow_down`` has
set a step time, the V2 model runner only calls the connector's hooks, in its usual order. Its
output is ready when an imaginary GPU has run all passes so far. Prompts must fit into one step.
"""

import inspect
import os
import time
from pathlib import Path

from kvpoll.harness.servers import vllm as staged
from kvpoll.harness.servers.server import DELAY, Launch

TOKEN = 100


def serve(arguments):
    from vllm.v1.outputs import AsyncModelRunnerOutput, ModelRunnerOutput
    from vllm.v1.worker.cpu.model_runner import CPUModelRunner

    setting = Path(os.environ[DELAY])
    execute = CPUModelRunner.execute_model
    sample = CPUModelRunner.sample_tokens
    takes_indices = "req_id_to_index" in inspect.signature(ModelRunnerOutput).parameters
    queued = []
    busy_until_s = 0.0

    class Output(AsyncModelRunnerOutput):
        def __init__(self, step, hooks):
            rids = list(step.num_scheduled_tokens)
            indices = [{rid: index for index, rid in enumerate(rids)}] if takes_indices else []
            self.ready_s = busy_until_s
            self.take_transfers = getattr(hooks, "transfer_results_taker", lambda: None)()
            self.output = ModelRunnerOutput(
                rids,
                *indices,
                sampled_token_ids=[[TOKEN] for _ in rids],
                kv_connector_output=hooks.post_forward(step.finished_req_ids),
            )

        def get_kv_connector_output(self):
            return self.output.kv_connector_output

        def get_output(self):
            time.sleep(max(0, self.ready_s - time.monotonic()))
            if self.take_transfers is not None:
                self.take_transfers(self.output)
            return self.output

    def execute_model(runner, step, *args, **kwargs):
        nonlocal busy_until_s
        if not setting.exists():
            return execute(runner, step, *args, **kwargs)
        hooks = runner.kv_connector
        hooks.handle_preemptions(step)
        if not step.total_num_scheduled_tokens:
            return hooks.no_forward(step)
        hooks.pre_forward(step)
        busy_until_s = max(busy_until_s, time.monotonic()) + float(setting.read_text() or 0)
        hooks.finish_forward()
        queued.append(step)
        return None

    def sample_tokens(runner, grammar):
        return Output(queued.pop(), runner.kv_connector) if queued else sample(runner, grammar)

    CPUModelRunner.execute_model = execute_model
    CPUModelRunner.sample_tokens = sample_tokens
    staged.serve(arguments)


class EmulatedPair(staged.VLLMPair):
    """Its steps take no time, until ``slow_down`` sets one."""

    def start(self, name, *more):
        flags = [*self.arguments[name], *more]
        transfer = self.transfer_config(name)
        return self.adopt(
            staged.VLLM(name, self.model, self.folder, transfer, flags, Launch(main=serve))
        )

    def wait_ready(self, *tell):
        super().wait_ready(*tell)
        for server in self.servers:
            server.slow_down(0)
