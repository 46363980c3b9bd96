"""Registers ``--disaggregation-transfer-backend kvpoll`` through SGLang's plugin system.

SGLang calls ``register`` early in each of its processes, whatever backend is asked for, so nothing
of kvpoll's runtime is imported here, and a server with another backend gets only the registration.
``releases`` checks SGLang's internals in two parts: those of the plugin in ``register``, and those
of the backend before it is imported.
"""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from enum import Enum
from functools import cache
from typing import TYPE_CHECKING, Final

from kvpoll.engines.containment import logged
from kvpoll.engines.internals import Feature
from kvpoll.engines.sglang import hooks, releases, samples
from kvpoll.engines.watch import VARIABLE as WATCH_VARIABLE
from kvpoll.spec.source import BadInput

if TYPE_CHECKING:
    import torch
    from sglang.srt.configs.model_config import ModelConfig
    from sglang.srt.disaggregation.base.conn import KVArgs
    from sglang.srt.managers.io_struct import GenerateReqInput
    from sglang.srt.server_args import ServerArgs

    from kvpoll.engines.sglang.hooks import Hook


logger = logging.getLogger(__name__)

BACKEND: Final = "kvpoll"
BACKENDS_MODULE: Final = "sglang.srt.disaggregation.utils"
STAGING_VARIABLE: Final = "SGLANG_DISAGG_STAGING_BUFFER"


def register() -> None:
    """Register the backend. This is the entry point in the group ``sglang.srt.plugins``.

    In a release that it cannot run in, it only starts the watcher, if that is asked for.
    """
    try:
        releases.check_plugin()
    except BadInput as error:
        logger.error("--disaggregation-transfer-backend kvpoll is not available: %s", error)
        if os.environ.get(WATCH_VARIABLE) and releases.plugin_has(releases.SETTINGS):
            hooks.register(hooks.PUBLISH, only_watch)
        elif os.environ.get(WATCH_VARIABLE):
            logger.warning("kvpoll watch is off for the same reason, and the server goes on")
        return
    from sglang.srt.arg_groups.choices import add_disagg_transfer_backend_choices
    from sglang.srt.disaggregation.utils import TransferBackend

    add_disagg_transfer_backend_choices([BACKEND])
    names = {member.name: member.value for member in TransferBackend} | {BACKEND.upper(): BACKEND}
    # An Enum cannot get another member, so the whole class is replaced.
    backends = Enum("TransferBackend", names, module=BACKENDS_MODULE)  # type: ignore[misc]
    hooks.register(hooks.BACKENDS, backends)
    hooks.register(hooks.KV_CLASS, kv_class)
    hooks.register(hooks.PUBLISH, configure)
    if STAGING_VARIABLE in os.environ and releases.plugin_has(releases.STAGING):
        hooks.register(hooks.CHECK_ARGUMENTS, without_staging)


def without_staging(
    original: Callable[..., object], server_args: ServerArgs, *args: object, **kwargs: object
) -> object:
    """Turn off the staging buffer of the built-in backends, with which SGLang refuses kvpoll."""
    if server_args.disaggregation_transfer_backend == BACKEND:
        # The variable stays set, so the backend names it in its warning about unused settings.
        os.environ[STAGING_VARIABLE] = "0"
    return original(server_args, *args, **kwargs)


def configure(original: Callable[..., object], *args: object, **kwargs: object) -> object:
    """Activate the backend or the watcher, once this process has its settings."""
    result = original(*args, **kwargs)
    if _is_selected():
        _activate()
    if os.environ.get(WATCH_VARIABLE):
        _start_watcher()
    return result


def only_watch(original: Callable[..., object], *args: object, **kwargs: object) -> object:
    """Take the place of ``configure`` in a release that the backend cannot run in."""
    result = original(*args, **kwargs)
    _start_watcher()
    return result


def _start_watcher() -> None:
    with logged("starting the watcher"):
        from kvpoll.engines.watch.recorder import sglang as watcher

        watcher.install()


@cache
def _activate() -> None:
    """Install the hooks that are needed before the backend exists.

    Each hook checks the settings again: a later engine in this process may use another backend.
    """
    optional: dict[str, tuple[Feature, Hook]] = {
        hooks.CREATE_MODEL: (releases.WATCHING, watch_model),
        hooks.NORMALIZE: (releases.SAMPLES, separate_samples),
        hooks.LAUNCH_SCHEDULERS: (releases.HEALTH, open_board),
    }
    present = {
        name: hook for name, (feature, hook) in optional.items() if releases.plugin_has(feature)
    }
    hooks.install_on_top({hooks.SETUP_STATE: note_pool, **present})
    # Bad options are ignored here, because the backend reports them when it starts.
    with logged("preparing the transfer library"), suppress(BadInput):
        from kvpoll.engines import library_settings, recipes

        given = recipes.json_object(os.environ.get(recipes.VARIABLE, "{}"), recipes.VARIABLE)
        library_settings.before_model_loads(recipes.of_sglang(given, None).options)


def kv_class(
    original: Callable[..., object],
    transfer_backend: Enum,
    class_type: Enum,
    *args: object,
    **kwargs: object,
) -> object:
    """Add kvpoll to ``get_kv_class``. Raises BadInput if it cannot run in this release."""
    # A server with another backend must start whatever type this argument has.
    if getattr(transfer_backend, "value", None) != BACKEND or class_type.value == "kvargs":
        return original(transfer_backend, class_type, *args, **kwargs)
    return _classes()[class_type.value]


@cache
def _classes() -> dict[str, Callable[..., object]]:
    releases.check()
    from kvpoll.engines.sglang.backend import CLASSES

    return CLASSES


def note_pool(original: Callable[..., object], *args: object, **kwargs: object) -> object:
    """Attach the KV pools to ``KVArgs``, whose addresses do not show how a page is laid out."""
    if _is_selected():
        # Each argument may come by position or by keyword.
        values = [*args, *kwargs.values()]
        kv_args: KVArgs = values[0]
        pool = values[1]
        kv_args.kvpoll_draft_pool = (
            args[2] if len(args) > 2 else kwargs.get("draft_token_to_kv_pool")
        )
        kv_args.kvpoll_state_pool = releases.state_pool(pool, kwargs.get("req_to_token_pool"))
        kv_args.kvpoll_pool = releases.kv_pool(pool)
    return original(*args, **kwargs)


def watch_model(
    original: Callable[..., torch.nn.Module],
    model_config: ModelConfig,
    *args: object,
    **kwargs: object,
) -> object:
    """Let the backend see the weights while they are loaded. It is created only afterwards."""
    model = original(model_config, *args, **kwargs)
    if _is_selected():
        with logged("watching the weights"):
            from kvpoll.engines.sglang import updates

            updates.watch(model, model_config)
    return model


def separate_samples(
    original: Callable[..., object], request: GenerateReqInput, *args: object, **kwargs: object
) -> object:
    """Give each sample of a request with ``n`` > 1 its own room."""
    result = original(request, *args, **kwargs)
    if _is_selected() and samples.needs_rooms(request):
        from sglang.srt.runtime_context import get_serving

        preferred = get_serving().preferred_sampling_params or {}
        samples.make_batch(request, preferred.get("sampling_seed"), preferred.get("custom_params"))
    return result


def open_board(
    original: Callable[..., object],
    engine: object,
    server_args: ServerArgs,
    *args: object,
    **kwargs: object,
) -> object:
    """Open the readiness board before the schedulers start and report to it. Raises BadInput."""
    if _is_selected():
        _classes()  # This checks the release before any other module of the adapter is imported.
        _refuse_extensions(server_args)
        if not server_args.node_rank:
            _join_first_node(server_args)
    return original(engine, server_args, *args, **kwargs)


def _refuse_extensions(server_args: ServerArgs) -> None:
    """Raise BadInput now, since a load can take many minutes. Each scheduler checks again."""
    from kvpoll.engines.sglang import backend, updates
    from kvpoll.engines.weights import extensions

    extensions.check(backend.read_options(), updates.extensions_of(server_args))


def _join_first_node(server_args: ServerArgs) -> None:
    """Open the board, and make the API's processes serve probes and report rejections."""
    from kvpoll.engines.sglang import backend, health, http_workers, refusals

    given = backend.read_options()
    board = health.start(given, server_args)
    probes = health.probes(given, server_args)
    if getattr(server_args, "tokenizer_worker_num", 1) > 1 and health.HTTP_SERVER in sys.modules:
        http_workers.redirect(probes)
    else:
        refusals.join_api()
        health.join_routes(probes, board)


def _is_selected() -> bool:
    from sglang.srt.runtime_context import get_disagg

    with logged("reading --disaggregation-transfer-backend"):
        disagg = get_disagg()
        return bool(
            disagg.disaggregation_transfer_backend == BACKEND
            and disagg.disaggregation_mode != "null"
        )
    return False
