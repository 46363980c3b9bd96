"""Decode, beside vLLM's scheduler: which requests load their KV, which may compute it, and which
blocks stay pinned.

vLLM asks ``matched`` before every computation of a prompt: at first, after a failed load and after
a preemption. An answer of None makes it pass over the request for one step.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any

from kvpoll.engines.containment import contained
from kvpoll.engines.vllm import checksums, kinds, params, prompts, releases
from kvpoll.engines.vllm.overtaking import Overtaking
from kvpoll.engines.vllm.scheduler import Scheduler
from kvpoll.engines.vllm.workers import Orders
from kvpoll.spec.bounded import put_newest
from kvpoll.spec.vocabulary import DECLINED
from kvpoll.statemachine.scheduling.pins import Pins
from kvpoll.statemachine.scheduling.room_choice import KNOWN_MAX, ROOM_IN_USE, RoomChoice


class Stage(Enum):
    """How far a request's load is.

    CLAIMED: it waits for blocks. WAITING: its load has ended, and it waits to run. OVER: it runs,
    has ended or never loads.
    """

    CLAIMED = auto()
    LOADING = auto()
    FAILED = auto()
    WAITING = auto()
    OVER = auto()


@dataclass
class Load:
    """A request that asks for a load.

    tokens: how many to load. first: the first sample of its family (``offers``), which it waits
    for, to find the prompt in the prefix cache. complaint: the cause to count when it computes its
    prompt. adapter: prefill's.
    """

    room: int
    tokens: int
    stage: Stage = Stage.OVER
    first: Load | None = None
    complaint: str = ""
    adapter: str = ""


class Loads:
    """The requests of a decode server. limit_s: how long one may wait for pinned blocks.

    * loads, lacking: by request id; the latter has those without all their inputs.
    * families: by room, the client, arrival time and prompt of the request that has claimed it.
    * discarded: requests that have ended during their load.
    * pins, pinned: the references to blocks of failed loads, and how many there are to each block.
    """

    def __init__(
        self,
        configs: tuple[Any, Any],
        orders: Orders,
        scheduler: Scheduler,
        choice: RoomChoice,
        limit_s: float,
    ) -> None:
        self._config, self._orders, self._scheduler, self._choice = (
            configs[0],
            orders,
            scheduler,
            choice,
        )
        self._groups = releases.groups(configs[1], configs[0])
        self._held_back = kinds.held_back(configs[0], self._groups)
        self._of_prompt = kinds.PromptBlocks(self._groups)
        self.pool: Any = None
        self.loads: dict[str, Load] = {}
        self.lacking: dict[str, tuple[Any, prompts.Inputs]] = {}
        self.families: dict[int, tuple[int, float, int]] = {}
        self.discarded: set[str] = set()
        self.pins: Pins[str, int] = Pins()
        self.pinned: Counter[int] = Counter()
        self.overtaking = Overtaking(self._groups, limit_s, self._unpinned)

    def check_inputs(self, request: Any) -> None:
        """Note which inputs a request lacks. Raises BadInput if its parameters describe them
        wrongly.
        """
        inputs = prompts.inputs(request, params.media(request.kv_transfer_params), self._config)
        if inputs.missing_end:
            self.lacking[request.request_id] = request, inputs
            prompts.separate_cache(request, inputs.items)

    def arrive(self, request: Any, asked: params.Params) -> None:
        """Claim a room at once; the other hooks are not called while the request waits for
        a slot.
        """
        rid, prompt = request.request_id, request.prompt_token_ids or []
        tokens = asked.covered(len(prompt), self._held_back)
        load = self.loads[rid] = Load(asked.room, tokens, adapter=asked.adapter)
        family = (
            request.client_index,
            request.arrival_time,
            hash(tuple(prompt)) if asked.more_rooms else 0,
        )
        first, rooms = self.families.get(asked.room), [asked.room]
        if first is not None and first[:2] == family[:2]:
            load.first = self.loads.get(self._choice.claims.get(asked.room, ""))
            rooms = [*asked.more_rooms] if first == family else []
        else:
            load.complaint = f"{ROOM_IN_USE}: another request had these kv_transfer_params"
        if room := next((each for each in rooms if self._choice.claim(each, rid)), 0):
            load.room, load.stage, load.complaint = room, Stage.CLAIMED, ""
            put_newest(self.families, room, family, KNOWN_MAX)
            self._orders.expect[rid] = room, asked.bootstrap
            if room != asked.room:
                checksums.select_further_room(
                    request.kv_transfer_params, asked.more_rooms.index(room)
                )
        if len(prompt) == asked.tokens + self._held_back + 1 and prompt[-1] == asked.early_token:
            why = (
                "with this model prefill leaves the end of the prompt to decode, "
                "so its token does not continue it"
            )
            self.refuse(rid, f"first_token_appended: {why}; have the proxy discard that token")

    def matched(self, request: Any, cached: int) -> int | None:
        """How many tokens a request loads beyond the cached ones. None if it must not be admitted
        now.
        """
        rid = request.request_id
        load, count = self.loads.get(rid), 0
        self.overtaking.asking = None
        if rid in self._scheduler.refused:
            return None
        if load is not None:
            if load.stage is Stage.FAILED:
                # It has lost its blocks, but is still in the queue of those that hold some, and
                # would block them.
                load.stage = Stage.WAITING
                self._scheduler.unreserve(request)
                return None
            if load.first is not None and load.first.stage is not Stage.OVER:
                return None
            if self.awaits_blocks(load) and not (rid in self.lacking and _skips_loads(request)):
                count = max(0, load.tokens - cached)
        if (
            rid in self.lacking
            and min(cached + count, request.num_tokens - 1) < self.lacking[rid][1].missing_end
        ):
            self.refuse(rid, f"inputs_missing: {self.lacking[rid][1].why}")
            return None
        return count if self.overtaking.may_ask(request) else None

    def awaits_blocks(self, load: Load) -> bool:
        """Has this request claimed a room, and neither started nor declined its load?"""
        return load.stage is Stage.CLAIMED

    def allocated(self, request: Any, blocks: Any, external: int) -> None:
        """A request has got blocks, to load this many tokens or, with 0, to run."""
        rid = request.request_id
        self.overtaking.leave(rid)
        if (load := self.loads.get(rid)) is None:
            return
        request.kv_transfer_params["do_remote_prefill"] = False
        if external > 0 and self.awaits_blocks(load):
            new = [
                [each.block_id for each in group if not (each.is_null or each.block_hash)]
                for group in self._of_prompt(blocks.blocks, load.tokens)
            ]
            media = self.lacking[rid][1].items if rid in self.lacking else prompts.items(request)
            digest = prompts.digest(request, load.tokens, media, load.adapter)
            self._orders.receive[rid] = new, digest
            self._orders.name_adapter(request)
            load.stage = Stage.LOADING
        elif load.complaint:
            self._orders.give_up[rid], load.complaint = (load.room, load.complaint), ""
        else:
            self._decline(rid, load)

    @property
    def follows_steps(self) -> bool:
        """Has ``scheduled`` anything to look for?"""
        return bool(self.lacking or self.overtaking.aside) or self.overtaking.asking is not None

    def scheduled(self, counts: dict[str, int]) -> None:
        """vLLM has planned a step. counts: its tokens, by request."""
        for rid in self.lacking.keys() & counts.keys():
            request, inputs = self.lacking[rid]
            # vLLM goes back further than it has told ``matched``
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
        self._orders.give_up.setdefault(rid, (0 if load is None else load.room, cause))
        if load is not None:
            load.stage = Stage.OVER

    def finish(self, rid: str) -> bool:
        """A request has ended. Returns whether vLLM must keep its blocks until it is reported as
        sent.

        For a load that is still open vLLM keeps them anyway. But if another connector keeps them
        too, vLLM frees them at the first report and crashes at the second. MultiConnector merges
        only the reports of sends.
        """
        self.overtaking.leave(rid)
        self.lacking.pop(rid, None)
        self._scheduler.duplicates.discard(rid)
        if (load := self.loads.pop(rid, None)) is not None:
            if load.stage is Stage.LOADING:
                self.discarded.add(rid)
                self._orders.discard.add(rid)
                self.pins.withheld.discard(rid)
            self._decline(rid, load)
            self._choice.finish(load.room, rid)
        return rid in self.discarded

    def abandon(self, rid: str, is_awaited: bool) -> int:
        """Give up a load after an exception. is_awaited: vLLM waits for it, so it must fail.
        Returns its room, or 0.
        """
        load = self.loads.get(rid)
        if load is not None and is_awaited:
            self._orders.receive[rid], load.stage = ([], b""), Stage.LOADING
        elif load is not None and load.stage is not Stage.LOADING:
            load.stage = Stage.OVER
        return self._choice.abandon(rid)

    def queued(self) -> list[str]:
        """The requests that keep blocks of prefill waiting, and could compute their prompts
        instead.
        """
        return [
            rid
            for rid, load in self.loads.items()
            if self.awaits_blocks(load) and rid not in self.lacking
        ]

    def decline_queued(self) -> None:
        """Let prefill free the blocks of the ``queued`` requests."""
        for rid in self.queued():
            self._decline(rid, self.loads[rid])

    def _decline(self, rid: str, load: Load) -> None:
        if load.stage is Stage.CLAIMED:
            self._orders.give_up.setdefault(rid, (load.room, DECLINED))
        load.stage = Stage.OVER

    def reported(self, output: Any) -> None:
        """Pin and unpin blocks, before vLLM frees those of the loads that the same step has
        finished.

        If pinning raises, it is retried in later steps. Until then vLLM must not learn that a
        failed load is over. A discarded load is over when it is reported as sent.
        """
        if (reported := output.kv_connector_worker_meta) is not None:
            self.pins.add(reported.pin, reported.unpin)
            self._scheduler.duplicates |= reported.duplicates & self.loads.keys()
            self._orders.duplicates |= reported.duplicates
        if self.pins.has_work:
            self._change_pins()
        elif not (output.finished_recving or self.discarded or self.pins.withheld):
            return
        received = (output.finished_recving or set()) - self.discarded
        sent = (
            self.discarded.intersection(output.finished_sending or ()) if self.discarded else set()
        )
        failed = output.failed_recving | self.pins.withheld | sent
        over = self.pins.finished(received | sent, failed)
        output.finished_recving = over - self.discarded
        if self.discarded:
            output.finished_sending = ((output.finished_sending or set()) - sent) | (
                over & self.discarded
            )
            self._scheduler.forget_loads(over & self.discarded)
            self.discarded -= over
        for rid in output.finished_recving & self.loads.keys():
            if self.loads[rid].stage is Stage.LOADING:
                self.loads[rid].stage = Stage.FAILED if rid in failed else Stage.WAITING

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
        return len(self.pool.blocks) - 1 - len(self.pinned) if self.pinned else None


def _skips_loads(request: Any) -> bool:
    return releases.has(releases.SHORTENING) and releases.skips_loads(request)
