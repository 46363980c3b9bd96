"""Decode's scheduler side: which requests load or compute their KV, and which blocks are pinned.

vLLM asks ``matched`` before every computation of a prompt: at first, after a failed load and after
a preemption. An answer of None makes it pass over the request for one step.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import TYPE_CHECKING, Final, NamedTuple

from kvpoll.engines.containment import contained
from kvpoll.engines.vllm import checksums, kinds, params, prompts, releases, rust_frontend
from kvpoll.engines.vllm.overtaking import Overtaking
from kvpoll.engines.vllm.padding import Padding
from kvpoll.engines.vllm.scheduler import Scheduler
from kvpoll.engines.vllm.token_decode import DecodeTokens
from kvpoll.engines.vllm.token_rules import Offer
from kvpoll.engines.vllm.workers import StepMetadata
from kvpoll.spec.bounded import put_newest
from kvpoll.spec.vocabulary import DECLINED
from kvpoll.statemachine.scheduling.pins import Pins
from kvpoll.statemachine.scheduling.room_choice import KNOWN_MAX, ROOM_IN_USE, RoomChoice

if TYPE_CHECKING:
    from vllm.config import VllmConfig
    from vllm.v1.core.block_pool import BlockPool
    from vllm.v1.core.kv_cache_manager import KVCacheBlocks
    from vllm.v1.kv_cache_interface import KVCacheConfig
    from vllm.v1.outputs import KVConnectorOutput
    from vllm.v1.request import Request


TOKEN_APPENDED: Final = (
    "first_token_appended: with this model prefill leaves the end of the prompt to decode, "
    "so its token does not continue it; have the proxy discard that token"
)
TOKEN_UNCHECKED: Final = (
    "first_token_appended: the prompt may end in prefill's token, which decode can tell only with "
    "kv_tokens and early_token; pass on all that prefill returns"
)
MEDIA_UNCHECKED: Final = (
    "inputs_missing: prefill may have had media, which decode can tell only with kv_media; "
    "pass on all that prefill returns"
)


class LoadState(Enum):
    """Tells how far a request's load has come.

    * CLAIMED: the request has its room, and waits for blocks.
    * LOADING: the workers have its blocks.
    * FAILED: the load has failed, and vLLM has not asked about the request since.
    * WAITING: the load has ended, and the request waits to run.
    * OVER: the request runs, has ended, or never loads.
    """

    CLAIMED = auto()
    LOADING = auto()
    FAILED = auto()
    WAITING = auto()
    OVER = auto()


@dataclass
class Load:
    """Tracks one request that asks for a load.

    * tokens: how many tokens to load.
    * first_sample: the first sample of the same API call. This one waits to find it in the prefix
      cache.
    * fallback_cause: the failure cause to count when the request computes its prompt instead.
    * adapter: what stands for the LoRA adapter in prefill's digest of the prompt.
    * window_blocks: prefill's block sizes, which come with the KV.
    * hit_blocks: the result of ``Padding.before_load``.
    * refusal: why the prompt must not be computed after a failed load, or "" if it may be.
    * offer: see ``WorkerMetadata.offers``.
    * is_token_decided: it has been decided and counted which server samples the first token.
    * has_succeeded: the KV has arrived.
    """

    room: int
    tokens: int
    state: LoadState = LoadState.OVER
    first_sample: Load | None = None
    fallback_cause: str = ""
    adapter: str = ""
    window_blocks: str = ""
    hit_blocks: dict[int, int] = field(default_factory=dict)
    refusal: str = ""
    offer: Offer | str = "not_offered"
    is_token_decided: bool = False
    has_succeeded: bool = False


class Claimant(NamedTuple):
    """Identifies the samples of one prompt.

    * api_call: the client and the arrival time, which all requests of an API call share.
    * prompt_hash: tells the call's prompts apart; 0 if it has only one room.
    """

    api_call: tuple[int, float]
    prompt_hash: int


class Loads:
    """Tracks the requests of a decode server.

    * limit_s: how long a request may wait for pinned blocks.
    * loads: the requests that ask for a load, by id.
    * lacking_media: the requests whose media decode lacks, by id.
    * claimants: who has claimed each room.
    * discarded: the requests that have ended during their load.
    * pins: the pending changes to the blocks of failed loads, which prefill may still write.
    * pinned: how many references the connector holds to each such block.
    """

    def __init__(
        self,
        configs: tuple[VllmConfig, KVCacheConfig],
        next_step: StepMetadata,
        scheduler: Scheduler,
        choice: RoomChoice,
        limit_s: float,
        first_tokens: DecodeTokens,
    ) -> None:
        vllm_config, kv_cache_config = configs
        self._config = vllm_config
        self._next_step = next_step
        self._scheduler = scheduler
        self._choice = choice
        self.first_tokens = first_tokens
        self._groups = releases.groups(kv_cache_config, vllm_config)
        self._held_back = kinds.held_back(vllm_config, self._groups)
        self._prompt_blocks = kinds.PromptBlocks(self._groups)
        self._takes_media = prompts.takes_media(vllm_config)
        self._is_behind_rust = rust_frontend.is_in_use()
        self._padding = Padding(vllm_config, self._groups, scheduler)
        self.pool: BlockPool  # vLLM binds it after the connector is created.
        self.loads: dict[str, Load] = {}
        self.lacking_media: dict[str, tuple[Request, prompts.Inputs]] = {}
        self.claimants: dict[int, Claimant] = {}
        self.discarded: set[str] = set()
        self.pins: Pins[str, int] = Pins()
        self.pinned: Counter[int] = Counter()
        self.overtaking = Overtaking(self._groups, limit_s, self._unpinned)

    def check_inputs(self, request: Request) -> None:
        """Record which inputs a request lacks. Raises BadInput for invalid parameters."""
        on_prefill = params.media(request.kv_transfer_params)
        if not (on_prefill or self._takes_media):
            return
        inputs = prompts.inputs(request, on_prefill, self._config)
        if inputs.missing_end:
            self.lacking_media[request.request_id] = request, inputs
            prompts.separate_cache(request, inputs.items)

    def arrive(self, request: Request, asked: params.Params) -> None:
        """Claim a room at once, because no other hook runs while a request waits for a slot."""
        rid = request.request_id
        prompt = request.prompt_token_ids or []
        tokens = asked.covered(len(prompt), self._held_back)
        load = Load(room=asked.room, tokens=tokens, adapter=asked.adapter)
        self.loads[rid] = load
        if self._is_behind_rust and self._is_later_prompt(request, asked, tokens):
            return
        self._claim_room(request, asked, load)
        knows_media = request.kv_transfer_params.get("kv_media") is not None
        if self._takes_media and not knows_media and rid not in self.lacking_media:
            # Only a load that succeeds shows that prefill had the same prompt.
            load.refusal = MEDIA_UNCHECKED
        if self._held_back and prompt:
            self._check_last_token(rid, prompt, asked)

    def _is_later_prompt(self, request: Request, asked: params.Params, tokens: int) -> bool:
        """Return whether the parameters are certainly those of an earlier prompt of its list."""
        rid = request.request_id
        if not (asked.digest and rust_frontend.may_be_later_prompt(rid)):
            return False
        if rid in self.lacking_media:
            return False
        digest = prompts.digest(request, tokens, prompts.media_items(request), asked.adapter)
        return params.short_digest(digest) != asked.digest

    def _check_last_token(self, rid: str, prompt: list[int], asked: params.Params) -> None:
        """Refuse a prompt to which a proxy has appended the token of a shortened prompt."""
        is_early_token = prompt[-1] == asked.early_token
        if not asked.tokens:
            # It may also be the client's own last token. The load succeeds only in that case.
            if is_early_token or asked.early_token is None:
                self.loads[rid].refusal = TOKEN_UNCHECKED
            return
        has_extra_token = len(prompt) == asked.tokens + self._held_back + 1
        if has_extra_token and is_early_token:
            self.refuse(rid, TOKEN_APPENDED)
        elif has_extra_token and asked.early_token is None:
            self.refuse(rid, TOKEN_UNCHECKED)

    def _claim_room(self, request: Request, asked: params.Params, load: Load) -> None:
        """Give a load the first free room that it may use. Without one, it stays ``OVER``."""
        api_call = (request.client_index, request.arrival_time)
        prompt_hash = hash(tuple(request.prompt_token_ids or ())) if asked.more_rooms else 0
        claimant = Claimant(api_call=api_call, prompt_hash=prompt_hash)
        owner = self.claimants.get(asked.room)
        is_of_same_call = owner is not None and owner.api_call == api_call
        sample = rust_frontend.sample_number(request.request_id) if self._is_behind_rust else 0
        if is_of_same_call:
            load.first_sample = self.loads.get(self._choice.claims.get(asked.room, ""))
        if sample:
            # The other samples may be on other DP ranks, so each takes the room of its number.
            rooms = asked.more_rooms[sample - 1 : sample]
        elif is_of_same_call:
            # The further rooms hold samples of the call's first prompt, and of no other prompt.
            rooms = asked.more_rooms if owner == claimant else ()
        else:
            load.fallback_cause = f"{ROOM_IN_USE}: another request had these kv_transfer_params"
            rooms = (asked.room,)

        for room in rooms:
            is_claimed = self._choice.claim(room, request.request_id)
            if not is_claimed:
                continue
            load.room = room
            load.state = LoadState.CLAIMED
            load.fallback_cause = ""
            put_newest(self.claimants, room, claimant, KNOWN_MAX)
            self._next_step.expect[request.request_id] = room, asked.bootstrap
            if room != asked.room:
                checksums.select_further_room(
                    request.kv_transfer_params, asked.more_rooms.index(room)
                )
            return

    def matched(self, request: Request, cached: int) -> int | None:
        """Return how many tokens to load beyond the cached ones, or None to defer the request."""
        rid = request.request_id
        load = self.loads.get(rid)
        count = 0
        self.overtaking.allocating = None
        if rid in self._scheduler.refused:
            return None
        if load is not None:
            if load.state is LoadState.FAILED:
                # It has lost its blocks, but is still in the queue of those that hold some, and
                # would block them.
                load.state = LoadState.WAITING
                self._scheduler.unreserve(request)
                if load.refusal:
                    self._refuse_samples(load)
                return None
            if load.first_sample is not None and load.first_sample.state is not LoadState.OVER:
                return None
            if self.awaits_blocks(load) and not (
                rid in self.lacking_media and _skips_loads(request)
            ):
                count = max(0, load.tokens - cached)
        if rid in self.lacking_media:
            _, inputs = self.lacking_media[rid]
            # vLLM always computes the last token, even if its KV is there.
            first_computed = min(cached + count, request.num_tokens - 1)
            if first_computed < inputs.missing_end:
                self.refuse(rid, f"inputs_missing: {inputs.why}")
                return None
        may_admit = self.overtaking.begin_admission(request)
        return count if may_admit else None

    def awaits_blocks(self, load: Load) -> bool:
        """Return whether a load has claimed a room, and is neither started nor declined."""
        return load.state is LoadState.CLAIMED

    def allocated(self, request: Request, blocks: KVCacheBlocks, external: int) -> None:
        """Start to load ``external`` tokens into a request's new blocks, or with 0, decline."""
        rid = request.request_id
        self.overtaking.leave(rid)
        load = self.loads.get(rid)
        if load is None:
            return
        # vLLM's own connectors mark a request in this way once its transfer is decided.
        request.kv_transfer_params["do_remote_prefill"] = False
        if external > 0 and self.awaits_blocks(load):
            load.hit_blocks = self._padding.before_load(rid, load.tokens)
            # A block with a hash is a hit in the prefix cache, and needs no load.
            new = [
                [block.block_id for block in group if not (block.is_null or block.block_hash)]
                for group in self._prompt_blocks(blocks.blocks, load.tokens)
            ]
            if rid in self.lacking_media:
                media = self.lacking_media[rid][1].items
            else:
                media = prompts.media_items(request) if self._takes_media else []
            digest = prompts.digest(request, load.tokens, media, load.adapter)
            self._next_step.receive[rid] = new, digest
            self._next_step.add_adapter(request)
            load.state = LoadState.LOADING
            return
        if not load.is_token_decided:
            load.is_token_decided = True
            self.first_tokens.counts["not_loaded"] += 1
        if load.fallback_cause:
            self._next_step.give_up[rid] = (load.room, load.fallback_cause)
            load.fallback_cause = ""
        else:
            self._decline(rid, load)

    @property
    def needs_scheduled_tokens(self) -> bool:
        """Whether ``scheduled`` must be called for this step."""
        return (
            bool(self.lacking_media or self.overtaking.set_aside_s)
            or self.overtaking.allocating is not None
        )

    @contained()
    def scheduled(self, counts: dict[str, int]) -> None:
        """Fail the requests that cannot run, given a step's scheduled tokens by request."""
        for rid in self.lacking_media.keys() & counts.keys():
            request, inputs = self.lacking_media[rid]
            # vLLM can start at an earlier position than the one that it passed to ``matched``.
            if request.num_computed_tokens < inputs.missing_end:
                self.refuse(rid, f"inputs_missing: {inputs.why}")
                self._scheduler.uncache(rid)
        for rid in self.overtaking.end_step():
            why = (
                f"the request does not fit beside {len(self.pinned)} blocks that a lost prefill "
                "may still write"
            )
            self.refuse(
                rid,
                f"blocks_quarantined: {why}; report its exit with declare_dead, "
                "or restart this server",
            )

    def refuse(self, rid: str, cause: str) -> None:
        """Fail a request that is not loading."""
        load = self.loads.get(rid)
        self._scheduler.refuse(rid, cause)
        self._next_step.give_up.setdefault(rid, (0 if load is None else load.room, cause))
        if load is not None:
            load.state = LoadState.OVER

    def _refuse_samples(self, failed: Load) -> None:
        """Fail the request of a load, and the further samples that have waited for it."""
        for rid, load in self.loads.items():
            if load is failed or load.first_sample is failed:
                self.refuse(rid, failed.refusal)

    def has_loaded(self, rid: str) -> bool:
        """Return whether the KV of a request that has not finished has arrived."""
        return rid in self.loads and self.loads[rid].has_succeeded

    def finish(self, rid: str) -> bool:
        """Forget a request. Returns whether vLLM must keep its blocks until they count as sent.

        For a load that is still open vLLM keeps them anyway. But if another connector keeps them
        too, vLLM frees them at the first report and crashes at the second. MultiConnector merges
        only the reports of sends.
        """
        self.overtaking.leave(rid)
        self.lacking_media.pop(rid, None)
        self._scheduler.duplicates.discard(rid)
        load = self.loads.pop(rid, None)
        if load is not None:
            if load.state is LoadState.LOADING:
                self.discarded.add(rid)
                self._next_step.discard.add(rid)
                self.pins.withheld.discard(rid)
            self._decline(rid, load)
            self._choice.finish(load.room, rid)
        return rid in self.discarded

    def abandon(self, rid: str, is_awaited: bool) -> int:
        """Give up a load after an exception. Returns its room, or 0.

        * is_awaited: vLLM already waits for the load, so the workers must report it as failed.
        """
        load = self.loads.get(rid)
        if load is not None and is_awaited:
            self._next_step.receive[rid] = ([], b"")
            load.state = LoadState.LOADING
        elif load is not None and load.state is not LoadState.LOADING:
            load.state = LoadState.OVER
        return self._choice.abandon(rid)

    def queued(self) -> list[str]:
        """Return the requests that tie up prefill's blocks, and could compute their prompts."""
        return [
            rid
            for rid, load in self.loads.items()
            if self.awaits_blocks(load) and rid not in self.lacking_media
        ]

    @contained()
    def decline_queued(self) -> None:
        """Let prefill free the blocks of the ``queued`` requests."""
        for rid in self.queued():
            self._decline(rid, self.loads[rid])

    def _decline(self, rid: str, load: Load) -> None:
        if load.state is LoadState.CLAIMED:
            self._next_step.give_up.setdefault(rid, (load.room, DECLINED))
        load.state = LoadState.OVER

    def reported(self, output: KVConnectorOutput) -> None:
        """Apply the workers' pins, before vLLM frees the blocks of this step's finished loads.

        If pinning raises, it is retried in later steps. Until then vLLM must not learn that a
        failed load is over. A discarded load is over when it is reported as sent.
        """
        reported = output.kv_connector_worker_meta
        if reported is not None:
            self.pins.add(reported.pin, reported.unpin)
            self._scheduler.duplicates |= reported.duplicates & self.loads.keys()
            self._next_step.duplicates |= reported.duplicates
            for rid in reported.window_blocks.keys() & self.loads.keys():
                self.loads[rid].window_blocks = reported.window_blocks[rid]
            for rid in reported.offers.keys() & self.loads.keys():
                self.loads[rid].offer = reported.offers[rid]
        if self.pins.has_work:
            self._change_pins()
        elif not (output.finished_recving or self.discarded or self.pins.withheld):
            return
        received = (output.finished_recving or set()) - self.discarded
        sent: set[str] = set()
        if self.discarded:
            sent = self.discarded.intersection(output.finished_sending or ())
        failed = output.failed_recving | self.pins.withheld | sent
        over = self.pins.finished(received | sent, failed)
        output.finished_recving = over - self.discarded
        if self.discarded:
            real_sends = (output.finished_sending or set()) - sent
            output.finished_sending = real_sends | (over & self.discarded)
            self._scheduler.forget_loads(over & self.discarded)
            self.discarded -= over
        for rid in output.finished_recving & self.loads.keys():
            if self.loads[rid].state is LoadState.LOADING:
                self._load_ended(rid, has_failed=rid in failed)

    @contained()
    def _load_ended(self, rid: str, has_failed: bool) -> None:
        load = self.loads[rid]
        load.state = LoadState.FAILED if has_failed else LoadState.WAITING
        if not has_failed:
            self._padding.after_load(rid, load.tokens, load.hit_blocks, load.window_blocks)
            load.has_succeeded = True
            load.is_token_decided = True
            self.first_tokens.loaded(rid, load.offer)

    @contained()
    def _change_pins(self) -> None:
        self.pins.change(self._pin, self._unpin)

    def _pin(self, number: int) -> None:
        self.pool.touch([self.pool.blocks[number]])
        self.pinned[number] += 1

    def _unpin(self, number: int) -> None:
        self.pool.free_blocks([self.pool.blocks[number]])
        self.pinned[number] -= 1
        if not self.pinned[number]:
            del self.pinned[number]

    def _unpinned(self) -> int | None:
        """Count the unpinned blocks, without the null block. Returns None if none is pinned."""
        return len(self.pool.blocks) - 1 - len(self.pinned) if self.pinned else None


def _skips_loads(request: Request) -> bool:
    return releases.has(releases.SHORTENING) and releases.skips_loads(request)
