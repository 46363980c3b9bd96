"""Prefill, beside vLLM's scheduler: which requests get a room, and when the workers learn their
blocks.

With asynchronous scheduling, vLLM has queued the next step before it learns that a request has
ended. An order that is given then waits for that step's forward pass. So the blocks are offered
with the step that completes the prompt. Until the request has ended vLLM can still take them away,
but no decode can ask for them: only the response names the room. That does not hold for a room that
the client has chosen, so its blocks go to the workers when the request has ended.

A response has one set of ``kv_transfer_params``: those of the first prompt of a list, and of the
sample that ends last. vLLM gives all prompts and samples of one call the same arrival time, which
makes them a *family*.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from vllm.v1.request import RequestStatus

from kvpoll.engines.vllm import checksums, kinds, params, prompts, releases
from kvpoll.engines.vllm.scheduler import Scheduler
from kvpoll.engines.vllm.workers import Orders
from kvpoll.spec.bounded import put_newest
from kvpoll.statemachine.scheduling.room_choice import KNOWN_MAX, RoomChoice

DONE: Final = (RequestStatus.FINISHED_LENGTH_CAPPED, RequestStatus.FINISHED_STOPPED)
"""The statuses with which a request ends on prefill when its KV is complete."""


@dataclass
class Family:
    """The samples of a call's first prompt. digest: of its KV. adapter: as that digest has it.
    rooms: of those that have ended, for decode to fetch. room_checksums: vLLM's checksums of their
    KV, if it computes any.
    """

    digest: bytes
    adapter: str = ""
    rooms: list[int] = field(default_factory=list)
    early_token: int | None = None
    room_checksums: dict[int, str] = field(default_factory=dict)

    def exchange_checksums(
        self, response: dict[str, Any], own_room: int, named_rooms: list[int]
    ) -> None:
        """Keep the checksums in a sample's parameters for its own room, and give them those of the
        named rooms.
        """
        if own_room:
            self.room_checksums[own_room] = response.get(checksums.KEY, "")
        checksums.describe_rooms(response, named_rooms, self.room_checksums)


@dataclass
class Offer:
    """A sample on prefill.

    tokens: how many the KV covers. room: 0 if decode gets this sample's KV from its prefix cache.
    is_secret: no client knows the room yet. blocks: those that the workers have been offered.
    may_have_expired: its room, during a pause.
    """

    request: Any
    family: Family
    tokens: int
    room: int = 0
    is_secret: bool = False
    blocks: kinds.Blocks | None = None
    may_have_expired: bool = False


class Offers:
    """The requests that prefill computes for a decode. offers: by request id. unoffered: the
    running ones among them whose blocks are still to be offered. families: by client and arrival
    time.
    """

    def __init__(
        self, configs: tuple[Any, Any], orders: Orders, scheduler: Scheduler, choice: RoomChoice
    ) -> None:
        self._configs, self._orders, self._scheduler, self._choice = (
            configs,
            orders,
            scheduler,
            choice,
        )
        groups = releases.groups(configs[1], configs[0])
        self._held_back, self._of_prompt = (
            kinds.held_back(configs[0], groups),
            kinds.PromptBlocks(groups),
        )
        self.null_block = 0
        self.offers: dict[str, Offer] = {}
        self.unoffered: dict[str, Offer] = {}
        self.families: dict[tuple[int, float], Family] = {}

    def arrive(self, request: Any, named: int) -> None:
        """Choose the room of a request. named: the one that it asks for, or 0. Without one, decode
        computes alone.
        """
        tokens, media = request.num_prompt_tokens - self._held_back, prompts.items(request)
        if self._held_back and (
            tokens < max((each.end for each in media), default=1) or releases.skips_loads(request)
        ):
            return
        adapter, key = prompts.adapter(request), (request.client_index, request.arrival_time)
        digest = prompts.digest(request, tokens, media, adapter)
        first = self.families.get(key)
        if first is not None and first.digest != digest:
            return
        if self._held_back:
            releases.truncate(request, tokens, *self._configs)
            request.max_tokens = 1
        offer = self.offers[request.request_id] = Offer(
            request, first or Family(digest, adapter), tokens
        )
        put_newest(self.families, key, offer.family, KNOWN_MAX)
        # Decode's prefix cache has neither the state after a prompt, nor media that end in its last
        # block.
        if (
            first is None
            or self._held_back
            or media
            or not self._configs[0].cache_config.enable_prefix_caching
        ):
            offer.room = self._choice.offer(named, params.draw_room)
            offer.is_secret = offer.room != named

    def allocated(self, rid: str) -> None:
        """A request starts to run, for the first time or in other blocks after a preemption."""
        if (offer := self.offers.get(rid)) is not None and offer.room:
            self._orders.admit[rid] = offer.room
            self._orders.name_adapter(offer.request)
            if offer.is_secret:
                self.unoffered[rid] = offer

    @property
    def follows_steps(self) -> bool:
        """Has ``scheduled`` anything to look for?"""
        return bool(self.unoffered)

    def scheduled(self, counts: dict[str, int]) -> None:
        """Offer the blocks of the prompts that this step completes. counts: its tokens,
        by request.
        """
        for rid in self.unoffered.keys() & counts.keys():
            offer = self.unoffered[rid]
            if offer.request.num_computed_tokens + counts[rid] >= offer.tokens:
                del self.unoffered[rid]
                offer.blocks = self._blocks(offer, self._scheduler.blocks(rid))
                self._orders.offer[rid] = offer.blocks, offer.family.digest

    def finish(
        self, request: Any, lists: Any, bootstrap: str
    ) -> tuple[bool, dict[str, Any] | None]:
        """Whether vLLM must keep the blocks of a request that has ended, and the parameters of its
        response.
        """
        offer, rid = self.offers.get(request.request_id), request.request_id
        if offer is None or request.status not in DONE:
            self.abandon(rid)  # the worker learns of it from ``get_finished``
            return False, without_room(request)
        family = offer.family
        rooms = family.rooms
        if offer.room:
            blocks = self._blocks(offer, lists)
            if offer.may_have_expired or (
                offer.blocks is not None and not _ends_with(offer.blocks, blocks)
            ):
                offer.room = self._orders.admit[rid] = self._choice.offer(0, params.draw_room)
                self._orders.name_adapter(request)
            self._orders.send[rid] = blocks, family.digest
            rooms = [*rooms, offer.room]
        if self._held_back and family.early_token is None:
            family.early_token = next(iter(request.output_token_ids), None)
        told = without_room(request)
        if rooms:
            told = params.for_decode(rooms[0], bootstrap)
            told |= params.of_prompt(offer.tokens, prompts.items(request), family.adapter)
            told |= params.of_samples(rooms[1:], family.early_token)
            amend = partial(family.exchange_checksums, own_room=offer.room, named_rooms=rooms)
            self._scheduler.amend_response(rid, amend)
        family.rooms = rooms
        return bool(self.abandon(rid)), told

    def resumed(self) -> None:
        """A long pause has ended. The requests that it has interrupted get new rooms when
        they end.
        """
        for offer in self.offers.values():
            offer.may_have_expired = offer.is_secret

    def abandon(self, rid: str) -> int:
        """Forget a request. Returns its room, or 0."""
        self.unoffered.pop(rid, None)
        offer = self.offers.pop(rid, None)
        return 0 if offer is None else offer.room

    def _blocks(self, offer: Offer, lists: Any) -> kinds.Blocks:
        null, found = self.null_block, self._of_prompt(lists, offer.tokens)
        if found == offer.blocks:
            return found
        return [
            [number for number in group if number != null] if null in group else group
            for group in found
        ]


def _ends_with(offered: kinds.Blocks, kept: kinds.Blocks) -> bool:
    """Has vLLM kept the offered blocks, except for those that have left a window?"""
    return offered == kept or all(
        before[len(before) - len(after) :] == after
        for before, after in zip(offered, kept, strict=True)
    )


def without_room(request: Any) -> dict[str, Any] | None:
    """The parameters of a response without a transfer. Decode must still learn which inputs it
    needs.
    """
    asks = isinstance(request.kv_transfer_params, dict) and request.kv_transfer_params.get(
        "do_remote_decode"
    )
    media = prompts.items(request) if asks else []
    return params.of_prompt(request.num_prompt_tokens, media) if media else None
