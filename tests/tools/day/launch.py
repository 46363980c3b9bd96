"""The main functions of the servers. They also run with the kvpoll of the last release, and log
which one they have.
"""

import time
from functools import partial

SUPERVISED = "--data-parallel-multi-port-external-lb"

POLL_S = 0.0005


def log_version():
    import kvpoll

    print(f"kvpoll {kvpoll.__version__}", flush=True)


def sglang(arguments, mistake):
    log_version()
    from kvpoll.harness.servers.sglang import serve

    serve(arguments, mistake)


def vllm(arguments):
    log_version()
    from kvpoll.harness.servers import vllm as harness

    # isort: split
    from vllm import ModelRegistry
    from vllm.entrypoints.launchers.api_server import entry
    from vllm.model_executor.models.qwen3_moe import Qwen3MoeForCausalLM

    # else a new process inspects it
    ModelRegistry.register_model("Qwen3MoeForCausalLM", Qwen3MoeForCausalLM)
    fit_experts_to_cpu()
    if SUPERVISED in arguments:
        entry.main = lambda: vllm_serve(arguments)
    harness.serve(arguments)


def vllm_without_spinning(arguments):
    """Have the engine core and its worker sleep between their polls of each other.

    vLLM spins for a second after each message. That slows no model on a GPU. On two cores, the four
    processes of a pair take all the time, and the kernel's choices decide how long a step takes.
    """
    from vllm.distributed.device_communicators import shm_broadcast

    shm_broadcast.sched_yield = partial(time.sleep, POLL_S)
    vllm(arguments)


def fit_experts_to_cpu():
    """With LoRA, vLLM takes kernels that need a GPU, although no adapter here changes an expert.
    And it packs the experts for the CPU's kernel only at the first load, which gives wrong tokens
    after an update.
    """
    from vllm.model_executor.layers.fused_moe import unquantized_fused_moe_method as experts

    select, set_up = (
        experts.select_unquantized_moe_backend,
        experts.UnquantizedFusedMoEMethod._setup_kernel,
    )

    def select_without_lora(moe_config):
        moe_config.is_lora_enabled = False
        return select(moe_config)

    def set_up_again(method, *arguments, **more):
        method.moe_kernel = None
        set_up(method, *arguments, **more)

    experts.select_unquantized_moe_backend = select_without_lora
    experts.UnquantizedFusedMoEMethod._setup_kernel = set_up_again


def vllm_serve(arguments):
    """``vllm serve``. The command itself fails in the CPU package."""
    from vllm.entrypoints.cli.serve import ServeSubcommand
    from vllm.utils.argparse_utils import FlexibleArgumentParser

    parser, command = FlexibleArgumentParser(), ServeSubcommand()
    command.subparser_init(parser.add_subparsers())
    command.cmd(parser.parse_args(["serve", *arguments[1:]]))
