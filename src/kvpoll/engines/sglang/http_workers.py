"""Loads kvpoll in the processes that serve SGLang's API with ``--tokenizer-worker-num``.

They are spawned, and before SGLang 1.0 they load no plugin, so they would not even know the
backend's name. SGLang takes their ASGI application from a variable. The main process points that at
this module's ``app``, which is the application that the variable named before, with kvpoll's hooks
and middleware.
"""

from __future__ import annotations

import json
import os
from functools import cache
from importlib import import_module
from pkgutil import resolve_name
from typing import Final

from kvpoll.engines.sglang import releases

APP: Final = f"{__name__}:app"
SETTINGS: Final = "KVPOLL_HTTP_WORKERS"
"""The environment variable in which the main process passes the former application and the probes
to its workers.
"""


def redirect(probes: dict[str, str]) -> None:
    """Make the workers load this module's ``app``. Raises BadInput.

    The main process calls this before it starts them. ``probes`` comes from ``health.probes``.
    """
    variable = releases.http_workers_app()
    former = variable.get()
    if former == APP:  # The variable was inherited from another server.
        former = json.loads(os.environ[SETTINGS])[0]
    os.environ[SETTINGS] = json.dumps([former, probes])
    variable.set(APP)


@cache
def _application() -> object:
    former, probes = json.loads(os.environ[SETTINGS])
    application = resolve_name(former)
    import_module("sglang.srt.plugins").load_plugins()
    from kvpoll.engines import readiness
    from kvpoll.engines.sglang import health, refusals

    refusals.join_api()
    if probes:
        health.join_routes(probes, readiness.RemoteBoard(os.environ[health.BOARD]))
    return application


def __getattr__(name: str) -> object:
    if name != "app":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return _application()
