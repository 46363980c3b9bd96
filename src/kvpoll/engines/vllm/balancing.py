"""Keeps the requests that share a transfer on one DP rank, where vLLM's API process balances the
load.

vLLM balances each sample, each prompt of a list and each notice of a rejection separately, although
they all carry the same ``kv_transfer_params``. The rule is
``statemachine.scheduling.room_choice.RoomOwners``.
"""

from __future__ import annotations

import copy
import functools
from importlib import import_module
from typing import Any, Final

from kvpoll.engines.containment import contained
from kvpoll.engines.vllm import params, releases
from kvpoll.engines.vllm.patches import PATCHES
from kvpoll.spec.source import BadInput
from kvpoll.statemachine.scheduling.room_choice import Arrival, RoomOwners

KEY: Final = "kv_transfer_params"


def join_balancer() -> None:
    """Constrain vLLM's choice of a DP rank, should this process make it."""
    if releases.has(releases.BALANCING):
        client = import_module("vllm.v1.engine.core_client").DPLBAsyncMPClient
        choose = with_owners(client.get_core_engine_for_request)
        PATCHES.replace(client, "DPLBAsyncMPClient.get_core_engine_for_request", choose)


def with_owners(choose: Any) -> Any:
    """Wrap ``get_core_engine_for_request``. A request that shares nothing is balanced as before."""
    owners = RoomOwners()

    @functools.wraps(choose)
    def choose_owner(self: Any, request: Any) -> Any:
        if (arrival := _arrival(request)) is None:
            return choose(self, request)
        request.data_parallel_rank, transfers = owners.place(
            arrival, request.data_parallel_rank, len(self.core_engines)
        )
        if not transfers:
            _drop_transfer(request)
        engine = choose(self, request)
        owners.placed(arrival, self.core_engines.index(engine))
        return engine

    return choose_owner


@contained()
def _arrival(request: Any) -> Arrival | None:
    """Describe a request that asks for a transfer. The scheduler reports invalid parameters."""
    try:
        asked = params.read(
            (getattr(request.sampling_params, "extra_args", None) or {}).get(KEY), "kv_both"
        )
    except BadInput:
        return None
    if not (asked.sends or asked.loads):
        return None
    return Arrival(
        asked.room if asked.loads else 0,
        request.arrival_time,
        hash(tuple(request.prompt_token_ids or ())),
    )


def _drop_transfer(request: Any) -> None:
    """Have a request computed without a transfer. Other requests of its call may share its
    parameters' objects.
    """
    sampling = request.sampling_params = copy.copy(request.sampling_params)
    own = {**sampling.extra_args[KEY], "do_remote_prefill": False, "do_remote_decode": False}
    sampling.extra_args = {**sampling.extra_args, KEY: own}
