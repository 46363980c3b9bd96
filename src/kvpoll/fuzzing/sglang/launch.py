"""Starts a scheduler or a bootstrap server in the calling process, as SGLang's launcher does."""

from __future__ import annotations

import argparse
import copy
import dataclasses
import functools
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Final, NoReturn

from kvpoll.fuzzing import limits
from kvpoll.fuzzing.backend.declaration import Backend, BackendClasses
from kvpoll.fuzzing.case import Case, Node
from kvpoll.fuzzing.given import parse_flags
from kvpoll.fuzzing.sglang import events, hicache, host, options
from kvpoll.fuzzing.system.rebinding import around
from kvpoll.fuzzing.virtual import private
from kvpoll.spec.source import BadInput

# isort: split
from sglang.srt import server_args
from sglang.srt.environ import envs
from sglang.srt.managers import disagg_service, scheduler

if TYPE_CHECKING:
    from sglang.srt.disaggregation.base.conn import BaseKVManager, KVArgs
    from sglang.srt.disaggregation.utils import DisaggregationMode, KVClassType, TransferBackend

PARSER: Final = argparse.ArgumentParser(allow_abbrev=False)

IS_MLA_POSITION: Final = 4
"""Where a manager's ``__init__`` has the parameter ``is_mla_backend``, if ``self`` is at 0."""


class Started(BaseException):
    """Leaves SGLang's launcher with the scheduler, before its event loop begins."""

    def __init__(self, started: scheduler.Scheduler, event_loop: Callable[[], None]) -> None:
        super().__init__()
        self.scheduler = started
        self.event_loop = event_loop


def install(suite: Backend, classes: BackendClasses) -> None:
    """Prepare SGLang's launcher to run in a virtual process, with the classes of a suite."""
    server_args.ServerArgs.add_cli_args(PARSER)
    events.install()
    hicache.install()
    _substitute_classes(suite, classes)
    around(scheduler.Scheduler, "run_event_loop", _leave_launcher)
    # A scheduler that fails signals its parent, which here is the fuzzer.
    scheduler.psutil.Process.parent = lambda _: SimpleNamespace(send_signal=_raise_again)


def _substitute_classes(suite: Backend, classes: BackendClasses) -> None:
    """Make SGLang use the suite's classes, whatever backend its flags name."""
    this_process = SimpleNamespace(is_mla=False)
    private.variable(this_process, "is_mla")

    def make_manager(
        kv_args: KVArgs, mode: DisaggregationMode, arguments: server_args.ServerArgs, is_mla: bool
    ) -> BaseKVManager:
        this_process.is_mla = is_mla
        return suite.make_manager(kv_args, mode, arguments)

    def init_manager(original: Callable[..., None], *args: object, **kwargs: object) -> None:
        """Restore ``is_mla_backend``. A suite does not know the model, and passes False."""
        corrected = list(args)
        if len(corrected) > IS_MLA_POSITION:
            corrected[IS_MLA_POSITION] = this_process.is_mla
        original(*corrected, **kwargs)

    substitutes = classes._replace(manager=make_manager)

    def get_kv_class(original: host.Hook, backend: TransferBackend, part: KVClassType) -> object:
        built_in = original(backend, part)
        if backend.value == "fake":
            return built_in
        return getattr(substitutes, part.value, built_in)

    around(classes.manager, "__init__", init_manager)
    users = ("disaggregation.prefill", "disaggregation.decode", "managers.disagg_service")
    for module in host.modules(*users):
        around(module, "get_kv_class", get_kv_class)


def has(feature: options.Feature) -> bool:
    """Return whether this release has the module, the flags and the variable of an option."""
    if feature.module and not any(host.modules(feature.module)):
        return False
    if not all(_has_flag(flag) for flag in (feature.prefill, feature.decode) if flag):
        return False
    return not feature.variable or hasattr(envs, feature.variable)


@functools.cache
def check(words: tuple[str, ...]) -> None:
    """Raise BadInput for flags of the user that SGLang or the fuzzer would not accept."""
    why_refused = functools.partial(limits.why_unsupported, limits.SGLANG)
    parse_flags(PARSER, words, why_refused, ["--model-path=tags"])
    if options.HICACHE in words and not has(options.FEATURES["hicache"]):
        raise BadInput(
            f"the fuzzer cannot run this release's HiCache; leave out {options.HICACHE}, "
            "or use SGLang 0.5.23"
        )


def address(node: Node, channel: str) -> str:
    """Return the ZeroMQ address for a field of SGLang's ``PortArgs``."""
    return f"ipc://{node.side}{node.engine}-{node.dp}-{channel}"


def start_server(case: Case, node: Node, backend: str) -> object:
    """Start and return the backend's bootstrap server, which has its own thread."""
    arguments = _server_args(case, node, backend)
    if publish := host.find("runtime_context:publish"):
        publish(arguments, role="tokenizer")
    return host.call_with(disagg_service.start_disagg_service, server_args=arguments)


def start_scheduler(
    case: Case, node: Node, backend: str
) -> tuple[scheduler.Scheduler, Callable[[], None]]:
    """Return a new scheduler and its event loop. Raises what SGLang raises."""
    engine = case.topology.engine(node.side)
    try:
        host.call_with(
            scheduler.run_scheduler_process,
            server_args=_server_args(case, node, backend),
            port_args=_port_args(node),
            pp_rank=node.pp,
            tp_rank=node.dp * engine.tp + node.tp,
            dp_rank=node.dp if engine.dp > 1 else None,
            pipe_writer=SimpleNamespace(send=lambda _: None),
            gpu_id=0,
            attn_cp_rank=0,
            moe_dp_rank=0,
            moe_ep_rank=0,
        )
    except Started as started:
        return started.scheduler, started.event_loop
    raise RuntimeError("SGLang's launcher has not started an event loop")


def command(case: Case, node: Node, backend: str) -> list[str]:
    """Return the command line of a real server like a node's engine."""
    variables = [
        f"{name}={value}"
        for name, value in options.environment(case).items()
        if name.startswith("SGLANG")
    ]
    return [
        *variables,
        *("python", "-m", "sglang.launch_server", "--model-path=MODEL"),
        f"--disaggregation-transfer-backend={backend}",
        *_generated_flags(case, node),
        *case.given.words(node.side),
    ]


def _generated_flags(case: Case, node: Node) -> list[str]:
    """Return those flags of a case that this release has."""
    flags = options.flags(case, node, has_attention_dp=_has_flag("--attn-dp-size"))
    return [flag for flag in flags if _has_flag(flag)]


def _port_args(node: Node) -> server_args.PortArgs:
    names = [field.name for field in dataclasses.fields(server_args.PortArgs)]
    channels = {name: address(node, name) for name in names if name.endswith("ipc_name")}
    return host.call_with(server_args.PortArgs, **channels, nccl_port=options.api_port(node) + 1)


def _server_args(case: Case, node: Node, backend: str) -> server_args.ServerArgs:
    flags = _generated_flags(case, node)
    flags.append(f"--model-path={_model_folder(options.model(case))}")
    flags.append(f"--disaggregation-transfer-backend={backend}")
    parsed = copy.copy(_parse(*flags, *case.given.words(node.side)))
    # The model's folder already has the user's overrides, adjusted to the pipeline's stages.
    parsed.json_model_override_args = "{}"
    return server_args.ServerArgs.from_cli_args(parsed)


@functools.cache
def _parse(*flags: str) -> argparse.Namespace:
    return PARSER.parse_args(flags)


def _has_flag(flag: str) -> bool:
    return flag.partition("=")[0] in PARSER._option_string_actions


@functools.cache
def _model_folder(config: str) -> Path:
    folder = Path(tempfile.mkdtemp(prefix="model-"))
    (folder / "config.json").write_text(config, encoding="utf-8")
    return folder


def _leave_launcher(event_loop: Callable[..., None], started: scheduler.Scheduler) -> NoReturn:
    raise Started(started, functools.partial(event_loop, started))


def _raise_again(signal_number: int) -> NoReturn:
    """Raise the exception that SGLang has caught, and is signalling to its parent."""
    raise sys.exc_info()[1] or RuntimeError("the scheduler has asked its server to quit")
