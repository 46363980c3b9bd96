"""Makes ``--disaggregation-transfer-backend kvpoll`` known to SGLang, through SGLang's own way for
plugins.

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
from typing import Any, Final

from kvpoll.engines.containment import logged
from kvpoll.engines.internals import Feature
from kvpoll.engines.sglang import hooks, releases
from kvpoll.spec.source import BadInput

logger = logging.getLogger(__name__)

BACKEND: Final = "kvpoll"
PLACE: Final = "sglang.srt.disaggregation.utils"
FAKE_HOST: Final = "2.2.2.2"
"""The bootstrap host with which a request asks for SGLang's fake backend."""


def register() -> None:
    """The entry point of the group ``sglang.srt.plugins``. It changes nothing in a release that it
    cannot run in.
    """
    try:
        releases.check_plugin()
    except BadInput as error:
        logger.error("--disaggregation-transfer-backend kvpoll is not available: %s", error)
        return
    from sglang.srt.arg_groups.choices import add_disagg_transfer_backend_choices
    from sglang.srt.disaggregation.utils import TransferBackend
    from sglang.srt.plugins.hook_registry import HookRegistry, HookType

    add_disagg_transfer_backend_choices([BACKEND])
    names = {each.name: each.value for each in TransferBackend} | {BACKEND.upper(): BACKEND}
    backends = Enum("TransferBackend", names, module=PLACE)  # type: ignore[misc]  # an Enum cannot get another member
    HookRegistry.register(f"{hooks.PACKAGE}.{hooks.BACKENDS}", backends, HookType.REPLACE)
    HookRegistry.register(f"{hooks.PACKAGE}.{hooks.KV_CLASS}", kv_class, HookType.AROUND)
    HookRegistry.register(f"{hooks.PACKAGE}.{hooks.PUBLISH}", configure, HookType.AROUND)


def configure(original: Callable[..., Any], *arguments: Any, **more: Any) -> Any:
    """SGLang gives this process its settings. Only now is it known whether the server
    uses kvpoll.
    """
    result = original(*arguments, **more)
    if _is_selected():
        _activate()
    return result


@cache
def _activate() -> None:
    """Install the hooks that are needed before the backend exists. A later engine of this process
    may not use it.
    """
    optional: dict[str, tuple[Feature, Callable[..., Any]]] = {
        hooks.CREATE_MODEL: (releases.WATCHING, watch_model),
        hooks.NORMALIZE: (releases.SAMPLES, refuse_samples),
        hooks.LAUNCH_SCHEDULERS: (releases.HEALTH, open_board),
    }
    present = {
        name: hook for name, (feature, hook) in optional.items() if releases.plugin_has(feature)
    }
    hooks.install_on_top({hooks.SETUP_STATE: note_pool, **present})
    # the backend reports bad options
    with logged("preparing the transfer library"), suppress(BadInput):
        from kvpoll.engines import library_settings, recipes

        given = recipes.json_object(os.environ.get(recipes.VARIABLE, "{}"), recipes.VARIABLE)
        library_settings.before_model_loads(recipes.of_sglang(given, None).options)


def kv_class(
    original: Callable[..., Any], transfer_backend: Any, class_type: Any, *rest: Any, **more: Any
) -> Any:
    """The class of a backend that does this part of a transfer. Raises BadInput if kvpoll cannot
    run in this SGLang.
    """
    if transfer_backend.value != BACKEND or class_type.value == "kvargs":
        return original(transfer_backend, class_type, *rest, **more)
    return _classes()[class_type.value]


@cache
def _classes() -> dict[str, Any]:
    releases.check()
    from kvpoll.engines.sglang.backend import CLASSES

    return CLASSES


def note_pool(original: Callable[..., Any], *arguments: Any, **more: Any) -> Any:
    """Let the backend see the KV pools, since the addresses that it gets do not show how a page is
    laid out.
    """
    if _is_selected():
        kv_args, pool, *_ = *arguments, *more.values()
        kv_args.kvpoll_draft_pool = (
            arguments[2] if len(arguments) > 2 else more.get("draft_token_to_kv_pool")
        )
        kv_args.kvpoll_state_pool = releases.state_pool(pool, more.get("req_to_token_pool"))
        kv_args.kvpoll_pool = releases.kv_pool(pool)
    return original(*arguments, **more)


def watch_model(original: Callable[..., Any], model_config: Any, *rest: Any, **more: Any) -> Any:
    """Let the backend see the weights while they are loaded. It is created only afterwards."""
    model = original(model_config, *rest, **more)
    if _is_selected():
        with logged("watching the weights"):
            from kvpoll.engines.sglang import updates

            updates.watch(model, model_config)
    return model


def refuse_samples(original: Callable[..., Any], request: Any, *rest: Any, **more: Any) -> Any:
    """Answer ``n`` > 1 with HTTP 400 if it needs a transfer: SGLang gives all samples the same
    room.
    """
    result = original(request, *rest, **more)
    if getattr(request, "parallel_sample_num", 1) > 1 and _is_selected():
        places = zip(_listed(request.bootstrap_host), _listed(request.bootstrap_room), strict=False)
        if any(host not in (None, FAKE_HOST) and room is not None for host, room in places):
            raise ValueError(
                "n > 1 is not supported with prefill/decode disaggregation; send n requests instead"
            )
    return result


def _listed(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]


def open_board(
    original: Callable[..., Any], engine: Any, server_args: Any, *rest: Any, **more: Any
) -> Any:
    """Before a server starts its schedulers, open the board to which they report their health.
    Raises BadInput.
    """
    if _is_selected():
        _classes()
        if not server_args.node_rank:
            _join_first_node(server_args)
    return original(engine, server_args, *rest, **more)


def _join_first_node(server_args: Any) -> None:
    """Open the board, and connect it and the reports of rejections to the processes that serve the
    API.
    """
    from kvpoll.engines.sglang import backend, health, http_workers, refusals

    given = backend.read_options()
    board, probes = health.start(given, server_args), health.probes(given, server_args)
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
