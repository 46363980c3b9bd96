"""Starts one of SGLang's schedulers, or its bootstrap server, in the calling process, as SGLang's
launcher does.
"""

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
from typing import Any, Final, NoReturn

from kvpoll.fuzzing import limits
from kvpoll.fuzzing.case import Case, Node
from kvpoll.fuzzing.given import parse_flags
from kvpoll.fuzzing.sglang import events, hicache, host, options
from kvpoll.fuzzing.virtual import private
from kvpoll.spec.source import BadInput
from kvpoll.testing.backend import BackendClasses, BackendConformance

# isort: split
from sglang.srt import server_args
from sglang.srt.environ import envs
from sglang.srt.managers import disagg_service, scheduler

PARSER: Final = argparse.ArgumentParser(allow_abbrev=False)


class Started(BaseException):
    """Leaves SGLang's launcher with the scheduler, before its event loop begins."""


def install(suite: BackendConformance, classes: BackendClasses) -> None:
    """Make SGLang use the suite's classes, whatever backend its flags name."""
    server_args.ServerArgs.add_cli_args(PARSER)
    events.install()
    hicache.install()
    own = SimpleNamespace(is_mla=False)
    private.variable(own, "is_mla")

    def make_manager(kv_args: Any, mode: Any, arguments: Any, is_mla: bool) -> Any:
        own.is_mla = is_mla
        return suite.make_manager(kv_args, mode, arguments)

    def construct(original: Callable[..., None], *arguments: Any, **more: Any) -> None:
        """A suite does not know the model, and passes False."""
        original(*arguments[:4], *[own.is_mla] * len(arguments[4:5]), *arguments[5:], **more)

    def kv_class(original: Callable[..., Any], backend: Any, part: Any) -> Any:
        found = original(backend, part)
        return (
            found
            if backend.value == "fake"
            else getattr(classes._replace(manager=make_manager), part.value, found)
        )

    host.around(classes.manager, "__init__", construct)
    for module in host.modules(
        "disaggregation.prefill", "disaggregation.decode", "managers.disagg_service"
    ):
        host.around(module, "get_kv_class", kv_class)
    host.around(scheduler.Scheduler, "run_event_loop", _leave)
    # the parent is the fuzzer
    scheduler.psutil.Process.parent = lambda _: SimpleNamespace(send_signal=_raise_again)


def has(feature: options.Feature) -> bool:
    """Whether this release has the flags, the variable and the module of an option."""
    flags = filter(None, (feature.prefill, feature.decode))
    has_module = not feature.module or any(host.modules(feature.module))
    return (
        has_module
        and all(map(_has_flag, flags))
        and (not feature.variable or hasattr(envs, feature.variable))
    )


@functools.cache
def check(words: tuple[str, ...]) -> None:
    """Raises BadInput for flags of the user that SGLang or the fuzzer would not accept."""
    why_refused = functools.partial(limits.why_unsupported, limits.SGLANG)
    parse_flags(PARSER, words, why_refused, ["--model-path=tags"])
    if options.HICACHE in words and not has(options.FEATURES["hicache"]):
        raise BadInput(
            f"the fuzzer cannot run this release's HiCache; leave out {options.HICACHE}, "
            "or use SGLang 0.5.23"
        )


def address(node: Node, channel: str) -> str:
    """The ZeroMQ address of a field of SGLang's ``PortArgs``."""
    return f"ipc://{node.side}{node.engine}-{node.dp}-{channel}"


def start_server(case: Case, node: Node, backend: str) -> Any:
    """Start the backend's bootstrap server, which has its own thread."""
    arguments = _arguments(case, node, backend)
    if publish := host.find("runtime_context:publish"):
        publish(arguments, role="tokenizer")
    return host.call_with(disagg_service.start_disagg_service, server_args=arguments)


def start_scheduler(case: Case, node: Node, backend: str) -> tuple[Any, Callable[[], None]]:
    """Returns a new scheduler and its event loop. Raises what SGLang raises."""
    engine, names = (
        case.topology.engine(node.side),
        [each.name for each in dataclasses.fields(server_args.PortArgs)],
    )
    channels = {name: address(node, name) for name in names if name.endswith("ipc_name")}
    try:
        host.call_with(
            scheduler.run_scheduler_process,
            server_args=_arguments(case, node, backend),
            port_args=host.call_with(
                server_args.PortArgs, **channels, nccl_port=options.api_port(node) + 1
            ),
            pp_rank=node.pp,
            tp_rank=node.dp * engine.tp + node.tp,
            dp_rank=node.dp if engine.dp > 1 else None,
            pipe_writer=SimpleNamespace(send=lambda _: None),
            **dict.fromkeys(("gpu_id", "attn_cp_rank", "moe_dp_rank", "moe_ep_rank"), 0),
        )
    except Started as started:
        loop, made = started.args
        return made, functools.partial(loop, made)
    raise RuntimeError("SGLang's launcher has not started an event loop")


def command(case: Case, node: Node, backend: str) -> list[str]:
    """The command line of a real server like a node's engine."""
    variables = [
        f"{name}={value}"
        for name, value in options.environment(case).items()
        if name.startswith("SGLANG")
    ]
    flags = filter(_has_flag, options.flags(case, node, _has_flag("--attn-dp-size")))
    start = "python", "-m", "sglang.launch_server", "--model-path=MODEL"
    return [
        *variables,
        *start,
        f"--disaggregation-transfer-backend={backend}",
        *flags,
        *case.given.words(node.side),
    ]


def _arguments(case: Case, node: Node, backend: str) -> Any:
    flags = options.flags(case, node, _has_flag("--attn-dp-size"))
    flags += [
        f"--model-path={_model_folder(options.model(case))}",
        f"--disaggregation-transfer-backend={backend}",
    ]
    parsed = copy.copy(_parse(*filter(_has_flag, flags), *case.given.words(node.side)))
    parsed.json_model_override_args = "{}"  # the model's folder has them, for all pipeline stages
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


def _leave(loop: Callable[..., None], started: Any) -> NoReturn:
    raise Started(loop, started)


def _raise_again(_: int) -> NoReturn:
    """SGLang signals its parent when it has caught an exception."""
    raise sys.exc_info()[1] or RuntimeError("the scheduler has asked its server to quit")
