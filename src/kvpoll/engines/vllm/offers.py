"""Prefill's scheduler side: which requests get a room, and when the workers get their blocks.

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

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from vllm.v1.request import RequestStatus

from kvpoll.engines.vllm import checksums, kinds, params, prompts, releases
from kvpoll.engines.vllm.scheduler import Scheduler
from kvpoll.engines.vllm.workers import Orders
from kvpoll.spec.bounded import put_newest
from kvpoll.statemachine.scheduling.room_choice import KNOWN_MAX, RoomChoice

if TYPE_CHECKING:
    from vllm.config import VllmConfig
    from vllm.v1.kv_cache_interface import KVCacheConfig
    from vllm.v1.request import Request


DONE: Final = (RequestStatus.FINISHED_LENGTH_CAPPED, RequestStatus.FINISHED_STOPPED)
"""The statuses with which a request ends on prefill when its KV is complete."""


@dataclass
class Family:
    """The samples of an API call's first prompt.

    * digest: the digest of everything that the prompt's KV depends on.
    * adapter: what stands for the LoRA adapter in that digest.
    * rooms: the rooms of the samples that have ended, for decode to fetch.
    * early_token: the token that prefill generated, if it had shortened the prompt.
    * room_checksums: vLLM's checksums of each room's KV, if it computes any.
    """

    digest: bytes
    adapter: str = ""
    rooms: list[int] = field(default_factory=list)
    early_token: int | None = None
    room_checksums: dict[int, str] = field(default_factory=dict)

    def exchange_checksums(
        self, response: dict[str, Any], own_room: int, named_rooms: list[int]
    ) -> None:
        """Store a sample's checksums under its room, and put in those of the named rooms."""
        if own_room:
            self.room_checksums[own_room] = response.get(checksums.KEY, "")
        checksums.describe_rooms(response, named_rooms, self.room_checksums)


@dataclass
class Offer:
    """A sample that prefill computes for decode.

    * tokens: how many tokens the KV covers.
    * room: its room, or 0 if decode gets this sample's KV from its prefix cache.
    * is_secret: no client knows the room yet, so no decode can ask for it.
    * blocks: the blocks that the workers have been given ahead of the request's end.
    * may_have_expired: the room may have timed out during a pause.
    """

    request: Request
    family: Family
    tokens: int
    room: int = 0
    is_secret: bool = False
    blocks: kinds.Blocks | None = None
    may_have_expired: bool = False


class Offers:
    """Tracks the requests that prefill computes for a decode.

    * offers: all of them, by request id.
    * unoffered: the running ones whose blocks the workers do not have yet.
    * families: their API calls, by client and arrival time.
    """

    def __init__(
        self,
        configs: tuple[VllmConfig, KVCacheConfig],
        orders: Orders,
        scheduler: Scheduler,
        choice: RoomChoice,
    ) -> None:
        self._config, self._kv_cache_config = configs
        self._orders = orders
        self._scheduler = scheduler
        self._choice = choice
        groups = releases.groups(self._kv_cache_config, self._config)
        self._held_back = kinds.held_back(self._config, groups)
        self._of_prompt = kinds.PromptBlocks(groups)
        self.null_block = 0
        self.offers: dict[str, Offer] = {}
        self.unoffered: dict[str, Offer] = {}
        self.families: dict[tuple[int, float], Family] = {}

    def arrive(self, request: Request, named: int) -> None:
        """Choose a new request's room. If it gets none, decode computes the prompt itself.

        * named: the room that the client has asked for, or 0.
        """
        tokens = request.num_prompt_tokens - self._held_back
        media = prompts.items(request)
        if self._held_back:
            # The shortened prompt must keep all its media, and at least one token.
            tokens_min = max((item.end for item in media), default=1)
            if tokens < tokens_min or releases.skips_loads(request):
                return
        adapter = prompts.adapter(request)
        api_call = (request.client_index, request.arrival_time)
        digest = prompts.digest(request, tokens, media, adapter)
        family = self.families.get(api_call)
        is_first_sample = family is None
        if family is None:
            family = Family(digest=digest, adapter=adapter)
        elif family.digest != digest:
            return  # The response can name rooms only for the first prompt of a list.
        if self._held_back:
            releases.truncate(request, tokens, self._config, self._kv_cache_config)
            request.max_tokens = 1
        offer = Offer(request=request, family=family, tokens=tokens)
        self.offers[request.request_id] = offer
        put_newest(self.families, api_call, family, KNOWN_MAX)

        # Further samples can use decode's prefix cache. But that has neither the state after a
        # prompt, nor media that end in its last block.
        needs_room = (
            is_first_sample
            or self._held_back
            or media
            or not self._config.cache_config.enable_prefix_caching
        )
        if needs_room:
            offer.room = self._choice.offer(named, params.draw_room)
            offer.is_secret = offer.room != named

    def allocated(self, rid: str) -> None:
        """Have the workers admit a request that starts to run, or resumes after a preemption."""
        offer = self.offers.get(rid)
        if offer is not None and offer.room:
            self._orders.admit[rid] = offer.room
            self._orders.name_adapter(offer.request)
            if offer.is_secret:
                self.unoffered[rid] = offer

    @property
    def follows_steps(self) -> bool:
        """Whether ``scheduled`` must be called for this step."""
        return bool(self.unoffered)

    def scheduled(self, counts: dict[str, int]) -> None:
        """Offer the blocks of the prompts that a step completes, given its tokens by request."""
        for rid in self.unoffered.keys() & counts.keys():
            offer = self.unoffered[rid]
            if offer.request.num_computed_tokens + counts[rid] >= offer.tokens:
                del self.unoffered[rid]
                offer.blocks = self._blocks(offer, self._scheduler.blocks(rid))
                self._orders.offer[rid] = offer.blocks, offer.family.digest

    def finish(
        self, request: Request, lists: Sequence[list[int]], bootstrap: str
    ) -> tuple[bool, dict[str, Any] | None]:
        """End a request. Returns whether vLLM keeps its blocks, and its response's parameters."""
        offer = self.offers.get(request.request_id)
        rid = request.request_id
        if offer is None or request.status not in DONE:
            self.abandon(rid)  # The worker learns of it from ``get_finished``.
            return False, without_room(request)
        family = offer.family
        rooms = family.rooms
        if offer.room:
            blocks = self._blocks(offer, lists)
            has_moved = offer.blocks is not None and not _ends_with(offer.blocks, blocks)
            if offer.may_have_expired or has_moved:
                # No client knows the old room yet, so a new one can take its place.
                offer.room = self._choice.offer(0, params.draw_room)
                self._orders.admit[rid] = offer.room
                self._orders.name_adapter(request)
            self._orders.send[rid] = blocks, family.digest
            rooms = [*rooms, offer.room]
        if self._held_back and family.early_token is None:
            family.early_token = next(iter(request.output_token_ids), None)
        response = without_room(request)
        if rooms:
            response = params.for_decode(rooms[0], bootstrap)
            response |= params.of_prompt(offer.tokens, prompts.items(request), family.adapter)
            response |= params.of_samples(rooms[1:], family.early_token)
            amend = partial(family.exchange_checksums, own_room=offer.room, named_rooms=rooms)
            self._scheduler.amend_response(rid, amend)
        family.rooms = rooms
        room = self.abandon(rid)
        return bool(room), response

    def resumed(self) -> None:
        """After a long pause, mark the interrupted requests to get new rooms when they end."""
        for offer in self.offers.values():
            offer.may_have_expired = offer.is_secret

    def abandon(self, rid: str) -> int:
        """Forget a request. Returns its room, or 0."""
        self.unoffered.pop(rid, None)
        offer = self.offers.pop(rid, None)
        return 0 if offer is None else offer.room

    def _blocks(self, offer: Offer, lists: Sequence[list[int]]) -> kinds.Blocks:
        """Select the prompt's blocks, without the null blocks that stand in for dropped ones."""
        null = self.null_block
        found = self._of_prompt(lists, offer.tokens)
        if found == offer.blocks:
            return found
        return [
            [number for number in group if number != null] if null in group else group
            for group in found
        ]


def _ends_with(offered: kinds.Blocks, kept: kinds.Blocks) -> bool:
    """Return whether vLLM has kept the offered blocks, except those that have left a window."""
    return offered == kept or all(
        before[len(before) - len(after) :] == after
        for before, after in zip(offered, kept, strict=True)
    )


def without_room(request: Request) -> dict[str, Any] | None:
    """Return the parameters of a response without a transfer: the media that decode needs."""
    given = request.kv_transfer_params
    is_for_decode = isinstance(given, dict) and given.get("do_remote_decode")
    media = prompts.items(request) if is_for_decode else []
    return params.of_prompt(request.num_prompt_tokens, media) if media else None
