"""Frees prefill's blocks when decode's API ends a request that its scheduler has not served.

vLLM tells the connector of some of these, by a request with the same ``kv_transfer_params`` that it
aborts at once. It misses a body that fails validation, and an error in a stream. So every call
without a result sends such a request; the connector ignores all but the first for a room. With DP,
``balancing`` sends it to the rank that has the room.
"""

from __future__ import annotations

import sys
import uuid
from collections.abc import Callable
from http import HTTPStatus
from typing import Final

from kvpoll.engines import http_calls
from kvpoll.engines.vllm.patches import PATCHES

APP: Final = "vllm.entrypoints.launchers.app"
ADD_MIDDLEWARE: Final = "init_entrypoints_middleware"

RESULTS: Final = (b'"choices"', b'"delta"')
"""An event of a stream that has one of these keys shows that the engine runs the request."""


def patch_api() -> None:
    """Watch the calls of vLLM's API, should this process serve it."""
    if hasattr(sys.modules.get(APP), ADD_MIDDLEWARE):
        PATCHES.around(sys.modules[APP], f"app.{ADD_MIDDLEWARE}", _add_middleware)


def _add_middleware(
    add: Callable[..., object], args: object, app: http_calls.App, *rest: object, **kwargs: object
) -> object:
    http_calls.watch(app, Call)
    return add(args, app, *rest, **kwargs)


class Call(http_calls.Call):
    """Watches a call of vLLM's API, and notifies the engine if it ends without a result."""

    _has_result = False

    def answered(self, chunk: bytes) -> None:
        if not self._has_result and chunk and self.status == HTTPStatus.OK:
            is_stream = chunk.startswith((b"data:", b"event:"))
            self._has_result = not is_stream or any(key in chunk for key in RESULTS)

    async def ended(self) -> None:
        if self._has_result:
            return
        params = self.fields("kv_transfer_params").get("kv_transfer_params")
        if not isinstance(params, dict) or not params.get("do_remote_prefill"):
            return
        client = self.scope["app"].state.engine_client
        # The rank that the router has named may have this room from another API process.
        header = dict(self.scope["headers"]).get(b"x-data-parallel-rank", b"")
        dp_size = len(getattr(client.engine_core, "core_engines", ()))
        valid_ranks = {b"%d" % rank: rank for rank in range(dp_size)}
        rank = valid_ranks.get(header)
        rid = f"kvpoll-refused-{uuid.uuid4().hex}"
        await client.notify_kv_transfer_request_rejected(rid, params, data_parallel_rank=rank)
