"""Prefill's scheduler side: which requests get a room, and when the workers get their blocks.

With asynchronous scheduling, vLLM has queued the next step before it learns that a request has
ended. A send that is planned then waits for that step's forward pass. So the workers get the blocks
with the step that completes the prompt. Until the request has ended vLLM can still take them away,
but no decode can ask for them: only the response names the room. That does not hold for a room that
the client has chosen, so its blocks go to the workers when the request has ended.

A response has one set of ``kv_transfer_params``: those of the first prompt of a list, and of the
sample that ends last. vLLM gives all prompts and samples of one call the same arrival time, by
which they are recognized. Behind the Rust frontend neither holds (``rust_frontend``).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Final

from vllm.v1.request import RequestStatus

from kvpoll.engines.containment import contained
from kvpoll.engines.vllm import (
    block_sizes,
    checksums,
    kinds,
    params,
    prompts,
    releases,
    rust_frontend,
)
from kvpoll.engines.vllm.scheduler import Scheduler
from kvpoll.engines.vllm.token_prefill import PrefillTokens
from kvpoll.engines.vllm.token_rules import Plan
from kvpoll.engines.vllm.workers import StepMetadata
from kvpoll.spec.bounded import put_newest
from kvpoll.statemachine.scheduling.room_choice import KNOWN_MAX, RoomChoice

if TYPE_CHECKING:
    from vllm.config import VllmConfig
    from vllm.v1.kv_cache_interface import KVCacheConfig
    from vllm.v1.request import Request


DONE: Final = (RequestStatus.FINISHED_LENGTH_CAPPED, RequestStatus.FINISHED_STOPPED)
"""The statuses with which a request ends on prefill when its KV is complete."""

CHAT_ID: Final = "chatcmpl-"
"""Part of a chat request's id. Other routes would pass ``prompt_token_ids`` on to each worker."""


@dataclass
class Samples:
    """Collects the rooms of the ``n`` samples of an API call's first prompt.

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
    room_checksums: dict[int, object] = field(default_factory=dict)

    def exchange_checksums(
        self, response: params.Json, own_room: int, named_rooms: list[int]
    ) -> None:
        """Store a sample's checksums under its room, and put in those of the named rooms."""
        if own_room:
            self.room_checksums[own_room] = response.get(checksums.KEY, "")
        checksums.describe_rooms(response, named_rooms, self.room_checksums)


@dataclass
class Send:
    """Tracks one sample that prefill computes for decode.

    * tokens: how many tokens the KV covers.
    * room: its room, or 0 if decode gets this sample's KV from its prefix cache.
    * is_undisclosed: no client knows the room yet, so no decode can ask for it.
    * blocks: the blocks that the workers have been given ahead of the request's end.
    * may_have_expired: the room may have timed out during a pause.
    * token_plan: how its first token is handed over. Only a call's first sample has one.
    * chat_prompt: the whole prompt, if the response is to spare decode from tokenizing it.
    """

    request: Request
    samples: Samples
    tokens: int
    room: int = 0
    is_undisclosed: bool = False
    blocks: kinds.Blocks | None = None
    may_have_expired: bool = False
    token_plan: Plan | None = None
    chat_prompt: list[int] | None = None


class Sends:
    """Tracks the requests that prefill computes for a decode.

    * sends: all of them, by request id.
    * computing: the running ones whose blocks the workers do not have yet.
    * samples_by_call: the samples of each API call, by client and arrival time.
    """

    def __init__(
        self,
        configs: tuple[VllmConfig, KVCacheConfig],
        next_step: StepMetadata,
        scheduler: Scheduler,
        choice: RoomChoice,
        first_tokens: PrefillTokens,
        tokenizes_once: bool,
    ) -> None:
        self._config, self._kv_cache_config = configs
        self._next_step = next_step
        self._scheduler = scheduler
        self._choice = choice
        self._first_tokens = first_tokens
        self._tokenizes_once = tokenizes_once
        groups = releases.groups(self._kv_cache_config, self._config)
        self._held_back = kinds.held_back(self._config, groups)
        self._prompt_blocks = kinds.PromptBlocks(groups)
        self._window_blocks = block_sizes.of_windows(groups)
        self._takes_media = prompts.takes_media(self._config)
        self._is_behind_rust = rust_frontend.is_in_use()
        self.null_block = 0
        self.sends: dict[str, Send] = {}
        self.computing: dict[str, Send] = {}
        self.samples_by_call: dict[tuple[int, float], Samples] = {}

    def arrive(self, request: Request, requested_room: int) -> None:
        """Choose a new request's room. If it gets none, decode computes the prompt itself.

        * requested_room: the room that the client has asked for, or 0.
        """
        if self._is_behind_rust and rust_frontend.sample_number(request.request_id):
            return  # No response would name its room.
        tokens = request.num_prompt_tokens - self._held_back
        media = prompts.media_items(request) if self._takes_media else []
        if self._held_back:
            # The shortened prompt must keep all its media, and at least one token.
            tokens_min = max((item.end for item in media), default=1)
            if tokens < tokens_min or releases.skips_loads(request):
                return
        adapter = prompts.adapter(request)
        api_call = (request.client_index, request.arrival_time)
        digest = prompts.digest(request, tokens, media, adapter)
        samples = self.samples_by_call.get(api_call)
        is_first_sample = samples is None
        if samples is None:
            samples = Samples(digest=digest, adapter=adapter)
        elif samples.digest != digest:
            return  # The response can name rooms only for the first prompt of a list.
        send = Send(request=request, samples=samples, tokens=tokens)
        if self._tokenizes_once and not media and CHAT_ID in request.request_id:
            send.chat_prompt = list(request.prompt_token_ids)
        if self._held_back:
            releases.truncate(request, tokens, self._config, self._kv_cache_config)
            request.max_tokens = 1  # A further step would move the window or the state on.
        if is_first_sample:
            send.token_plan = self._first_tokens.plan(request, digest)
        self.sends[request.request_id] = send
        put_newest(self.samples_by_call, api_call, samples, KNOWN_MAX)

        # Further samples can use decode's prefix cache. But that has neither the state after a
        # prompt, nor media that end in its last block.
        needs_room = (
            is_first_sample
            or self._held_back
            or media
            or not self._config.cache_config.enable_prefix_caching
        )
        if needs_room:
            send.room = self._choice.offer(requested_room, params.draw_room)
            send.is_undisclosed = send.room != requested_room

    def allocated(self, rid: str) -> None:
        """Have the workers admit a request that starts to run, or resumes after a preemption."""
        send = self.sends.get(rid)
        if send is not None and send.room:
            self._next_step.admit[rid] = (send.room, send.tokens)
            self._next_step.add_adapter(send.request)
            self._next_step.window_blocks = self._window_blocks
            if send.token_plan is not None:
                self._next_step.token_plans[rid] = send.token_plan
            if send.is_undisclosed:
                self.computing[rid] = send

    @contained()
    def scheduled(self, counts: dict[str, int]) -> None:
        """Pass on the blocks of the prompts that a step completes, given its tokens by request."""
        for rid in self.computing.keys() & counts.keys():
            send = self.computing[rid]
            if send.request.num_computed_tokens + counts[rid] >= send.tokens:
                del self.computing[rid]
                send.blocks = self._blocks(send, self._scheduler.blocks(rid))
                self._next_step.send_early[rid] = send.blocks, send.samples.digest

    def finish(
        self, request: Request, block_ids: Sequence[list[int]], bootstrap: str
    ) -> tuple[bool, params.Json | None]:
        """End a request. Returns whether vLLM keeps its blocks, and its response's parameters."""
        send = self.sends.get(request.request_id)
        rid = request.request_id
        if send is None or request.status not in DONE:
            self.abandon(rid)  # The worker learns of it from ``get_finished``.
            return False, without_room(request)
        samples = send.samples
        rooms = samples.rooms
        if send.room:
            blocks = self._blocks(send, block_ids)
            has_moved = send.blocks is not None and not _ends_with(send.blocks, blocks)
            if send.may_have_expired or has_moved:
                # No client knows the old room yet, so a new one can take its place.
                send.room = self._choice.offer(0, params.draw_room)
                self._next_step.admit[rid] = (send.room, send.tokens)
                self._next_step.add_adapter(request)
            self._next_step.send[rid] = blocks, samples.digest
            if self._is_behind_rust and rust_frontend.may_be_later_prompt(rid):
                self._next_step.may_stay_unasked.add(rid)
            # Decode's first sample must get the token, even if a second draw has delayed it.
            rooms = [*rooms, send.room] if send.token_plan is None else [send.room, *rooms]
        if self._held_back and samples.early_token is None:
            samples.early_token = next(iter(request.output_token_ids), None)
        response = without_room(request)
        if rooms:
            response = params.for_decode(rooms[0], bootstrap)
            response |= params.of_prompt(send.tokens, prompts.media_items(request), samples.adapter)
            response |= params.of_samples(rooms[1:], samples.early_token)
            if self._takes_media:
                response.setdefault("kv_media", [])
            if rust_frontend.may_be_first_prompt(rid):
                response[params.DIGEST] = params.short_digest(samples.digest)
            if send.chat_prompt is not None:
                response["prompt_token_ids"] = send.chat_prompt
            amend = partial(samples.exchange_checksums, own_room=send.room, named_rooms=rooms)
            self._scheduler.amend_response(rid, amend)
        samples.rooms = rooms
        room = self.abandon(rid)
        return bool(room), response

    def resumed(self) -> None:
        """After a long pause, mark the interrupted requests to get new rooms when they end."""
        for send in self.sends.values():
            send.may_have_expired = send.is_undisclosed

    def abandon(self, rid: str) -> int:
        """Forget a request. Returns its room, or 0."""
        self.computing.pop(rid, None)
        send = self.sends.pop(rid, None)
        if send is None:
            return 0
        self._first_tokens.forget(rid)
        return send.room

    def _blocks(self, send: Send, block_ids: Sequence[list[int]]) -> kinds.Blocks:
        """Select the prompt's blocks, without the null blocks that stand in for dropped ones."""
        null = self.null_block
        found = self._prompt_blocks(block_ids, send.tokens)
        if found == send.blocks:  # These have been searched for null blocks before.
            return found
        return [
            [number for number in group if number != null] if null in group else group
            for group in found
        ]


def _ends_with(early: kinds.Blocks, kept: kinds.Blocks) -> bool:
    """Return whether vLLM has kept the blocks sent early, except those that have left a window."""
    return early == kept or all(
        before[len(before) - len(after) :] == after
        for before, after in zip(early, kept, strict=True)
    )


def without_room(request: Request) -> params.Json | None:
    """Return the parameters of a response without a transfer: the media that decode needs."""
    given = request.kv_transfer_params
    is_for_decode = isinstance(given, dict) and given.get("do_remote_decode")
    media = prompts.media_items(request) if is_for_decode else []
    return params.of_prompt(request.num_prompt_tokens, media) if media else None
