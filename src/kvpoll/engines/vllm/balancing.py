"""Keeps requests that share a transfer on one DP rank, under vLLM's internal load balancer.

vLLM balances each sample, each prompt of a list and each notice of a rejection separately, although
they all carry the same ``kv_transfer_params``. The rule is
``statemachine.scheduling.room_choice.RoomOwners``.
"""

from __future__ import annotations

import copy
import functools
from collections.abc import Callable
from importlib import import_module
from typing import TYPE_CHECKING, Final

from kvpoll.engines.containment import contained
from kvpoll.engines.vllm import params, releases
from kvpoll.engines.vllm.patches import PATCHES
from kvpoll.spec.source import BadInput
from kvpoll.statemachine.scheduling.room_choice import Arrival, RoomOwners

if TYPE_CHECKING:
    from vllm.v1.engine import EngineCoreRequest
    from vllm.v1.engine.core_client import DPLBAsyncMPClient


KEY: Final = "kv_transfer_params"


def patch_balancer() -> None:
    """Constrain vLLM's choice of a DP rank, should this process make it."""
    if releases.has(releases.BALANCING):
        client = import_module("vllm.v1.engine.core_client").DPLBAsyncMPClient
        choose = with_owners(client.get_core_engine_for_request)
        PATCHES.replace(client, "DPLBAsyncMPClient.get_core_engine_for_request", choose)


def with_owners(choose: Callable[..., bytes]) -> Callable[..., bytes]:
    """Wrap ``get_core_engine_for_request``. A request that shares nothing is balanced as before."""
    owners = RoomOwners()

    @functools.wraps(choose)
    def choose_owner(self: DPLBAsyncMPClient, request: EngineCoreRequest) -> bytes:
        arrival = _arrival(request)
        if arrival is None:
            return choose(self, request)
        dp_rank, may_transfer = owners.place(
            arrival, request.data_parallel_rank, len(self.core_engines)
        )
        request.data_parallel_rank = dp_rank
        if not may_transfer:
            _drop_transfer(request)
        engine = choose(self, request)
        owners.placed(arrival, self.core_engines.index(engine))
        return engine

    return choose_owner


@contained()
def _arrival(request: EngineCoreRequest) -> Arrival | None:
    """Describe a request that asks for a transfer. The scheduler reports invalid parameters."""
    extra_args = getattr(request.sampling_params, "extra_args", None) or {}
    try:
        asked = params.read(extra_args.get(KEY), "kv_both")
    except BadInput:
        return None
    if not (asked.sends or asked.loads):
        return None
    return Arrival(
        room=asked.room if asked.loads else 0,
        call=request.arrival_time,
        prompt=hash(tuple(request.prompt_token_ids or ())),
    )


def _drop_transfer(request: EngineCoreRequest) -> None:
    """Turn off a request's transfer, so that the engine computes its prompt."""
    # Other requests of the same API call may share these objects, so each level is copied.
    sampling = copy.copy(request.sampling_params)
    request.sampling_params = sampling
    own = {**sampling.extra_args[KEY], "do_remote_prefill": False, "do_remote_decode": False}
    sampling.extra_args = {**sampling.extra_args, KEY: own}
