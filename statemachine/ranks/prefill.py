"""A prefill rank: towards decode (destinations, writes, status, registration), and the scheduler around that."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Hashable, Iterable
from functools import partial
from typing import Any, ClassVar, Final, NamedTuple

from kvpoll.spec.trace import CollectiveEntered, Computed, Decided, Pair
from kvpoll.spec.vocabulary import NOBODY, Incarnation
from kvpoll.statemachine import decisions
from kvpoll.statemachine.agreement import (
    BOOTSTRAPPING,
    UNKNOWN,
    WAITING,
    Decision,
    Memory,
    Report,
    Ring,
    decide_transfer,
    merge_by_request,
    stage0_decisions,
    stage_decisions,
    uses_ring,
    watched_states,
)
from kvpoll.statemachine.decisions import counts_pages, register_delay, stage0_decides_by_id, stops_writes
from kvpoll.statemachine.machine import Room
from kvpoll.statemachine.ranks.engine import PrefillHome, prefill_timers
from kvpoll.statemachine.ranks.host import Destination, Request, unique_index
from kvpoll.statemachine.ranks.lockstep import Group
from kvpoll.statemachine.ranks.rank import NOTHING_TO_DO, Commands, Entry, Pool, Rank, Scheduler
from kvpoll.statemachine.ranks.uses import Uses, unless_taken, use_of
from kvpoll.statemachine.roles import Registration

OF_DECODE: Final = ("Metadata", "Abort")
EARLY_MAX: Final = 4096
"""How many messages of later attempts wait for rooms that are not over."""


class SenderRank(Rank):
    """One prefill rank: replica ``dp``, stage ``pp``, tensor index ``tp``, context index ``cp``."""

    role = "sender"
    ORDERS: ClassVar = {
        **Rank.ORDERS,
        "NotifyDecode": "notify_decode",
        "AnswerDecode": "answer_decode",
        "AcknowledgeAbort": "acknowledge_abort",
    }
    MESSAGES: ClassVar = {"Metadata": "receive_metadata", "Abort": "receive_abort"}

    def __init__(self, engine: PrefillHome, node: str, dp: int, pp: int, tp: int, cp: int) -> None:
        super().__init__(engine, node, engine.host.machines.sender, prefill_timers(engine.host.profile))
        self.prefill_engine = engine
        self.dp, self.pp, self.tp, self.cp = dp, pp, tp, cp
        self.component = node
        self.index = cp * engine.shape.sizes.tp + tp
        self.unique_index = unique_index(engine.shape.sizes, pp, tp, cp)
        self.kv = Pool(self.host, node, "kv", engine.shape.kv_pages)
        self.destinations: dict[tuple[int, ...], dict[int, Destination]] = {}
        self.askers: dict[tuple[int, ...], dict[int, tuple[str, Incarnation]]] = {}
        self.registration = Registration()
        self.uses: Uses | None = None  # of room numbers, where its engine does not count them
        self._counts_pages = counts_pages(engine.host.profile)
        self._stops_writes = stops_writes(engine.host.profile)
        self._untold: dict[Incarnation, int] = {}
        self._tells_later = False
        self._left: list[Callable[[], None]] = []
        self._early: dict[int, list[tuple[Any, ...]]] = {}
        self._early_count = 0

    def kept(self) -> dict[str, int]:
        return super().kept() | {
            "destinations": len(self.destinations), "askers": len(self.askers), "early": self._early_count,
            "untold": len(self._untold),
        }  # fmt: skip

    # -- messages from decode

    def receive(self, message: str, incarnation: Incarnation, *arguments: Any) -> None:
        """What decode says of the next attempt at a room waits until the room is over, up to EARLY_MAX of it (R2).

        An abort is meant for whichever life of this rank has the request: decode may have found the one before.
        """
        if message == "Abort":
            incarnation = incarnation._replace(epoch=self.epoch)
        room = self.rooms.get(incarnation.room)
        if message in OF_DECODE:
            node, theirs = arguments[0][:2] if message == "Metadata" else arguments[1:3]
            if self.uses is not None and (room is not None or incarnation.epoch == self.epoch):
                incarnation = self.uses.meant(room, message, incarnation, use_of(node, theirs))
            for known in (self.destinations, self.askers):  # by pairs, unless the profile knows of no attempts
                incarnation = unless_taken(incarnation, node, theirs, known.get(incarnation.pair, {}).values())
        if room is None or message not in OF_DECODE or not self.machine.is_ahead(room, incarnation):
            super().receive(message, incarnation, *arguments)
        elif self._early_count < EARLY_MAX:
            self._early_count += 1
            self.host.mark(self.node, "attempt_ahead")
            self._early.setdefault(incarnation.room, []).append((message, incarnation, *arguments))

    def poll_changed(self, room: Room) -> None:
        if self._stops_writes and room.local.poll == "Failed":
            self.host.abandon(room.incarnation)
        if room.local.poll in ("Retired", "Absent") and room.incarnation.room in self._early:
            for message in self._early.pop(room.incarnation.room):
                self._early_count -= 1
                self.host.after(0.0, self.receive, *message)

    def receive_metadata(self, incarnation: Incarnation, destination: Destination) -> None:
        """A decode rank published its pages for a room of ours."""
        if self.stopped:
            return
        key = self.key(incarnation)
        self.destinations.setdefault(key, {})[destination.bit] = destination
        self.deliver("DestinationRegistered", incarnation, (destination.bit, destination.siblings), destination)
        room = self.rooms.get(incarnation.room)
        if room is None or self.key(room.incarnation) != key:
            self.destinations.pop(key, None)
        elif incarnation.pair in self.by_pair:
            self._check(incarnation, destination)

    def _check(self, own: Incarnation, destination: Destination) -> None:
        """Memory that this rank could not write to fails the request now, not when its KV is computed."""
        problem = self.host.problem(destination) if destination.pages else None
        if problem is not None:
            self.host.explain(own, problem)
            self.deliver("AbortRequested", own, "layout_mismatch")

    def receive_abort(
        self, incarnation: Incarnation, index: int, node: str, theirs: Incarnation, cause: str | None
    ) -> None:
        """A decode rank gave up for this cause; ``theirs`` is the incarnation to acknowledge."""
        if self.stopped:
            return
        key = self.key(incarnation)
        self.askers.setdefault(key, {})[index] = (node, theirs)
        self.deliver("PeerAborted", incarnation, (index, cause or "aborted_by_decode"), (node, theirs))
        room = self.rooms.get(incarnation.room)
        if room is None or self.key(room.incarnation) != key:
            self.askers.pop(key, None)

    def forget(self, incarnation: Incarnation) -> None:
        key = self.key(incarnation)
        self.destinations.pop(key, None)
        self.askers.pop(key, None)
        if self.uses is not None and incarnation.room not in self.rooms:
            self.uses.forget(incarnation.room)

    # -- actions

    def _send_status(self, destination: Destination, outcome: str, own: Incarnation) -> None:
        if destination.pages:
            cause = None if outcome == "Success" else self.cause_of(own) or self._unknown(own)
            told = (destination.incarnation, self.unique_index, outcome, cause)
            self.host.send(self.node, destination.node, f"Status {outcome}", *told)

    def _unknown(self, own: Incarnation) -> str:
        """Why there is no such room: a former life was meant, or another request has its number, or it is long over."""
        if own.epoch < self.epoch:
            return "prefill_lost"
        room = self.rooms.get(own.room)
        return "room_in_use" if room is not None and room.incarnation.attempt > own.attempt else "room_lost"

    def notify_decode(self, own: Incarnation, about: Any, origin: Any) -> None:
        """Send this outcome to every decode rank that registered a destination."""
        for destination in self.destinations.get(self.key(own), {}).values():
            self._send_status(destination, about, own)

    def answer_decode(self, own: Incarnation, about: Any, origin: Any) -> None:
        """Send this outcome to the one decode rank that asked."""
        if isinstance(origin, Destination):
            self._send_status(origin, about[0], own)

    def acknowledge_abort(self, own: Incarnation, about: Any, origin: Any) -> None:
        """Tell decode that no write of this room runs, and none will start."""
        chosen = self.askers.get(self.key(own), {}).values() if about is None else [origin]
        for node, theirs in chosen:
            self.host.send(self.node, node, "AbortAck", theirs, self.unique_index, self.epoch)

    def release_pages(self, own: Incarnation, about: Any, origin: Any) -> None:
        """Nothing reads the source pages any more."""
        self.kv.release(own)
        self.memory_came_back()

    # -- requests

    def open(self, entry: Entry) -> bool:
        """Open the request's room, and say or check where it runs. False when the machine found it illegal."""
        host, engine = self.host, self.prefill_engine
        known = self.destinations.get(self.key(entry.incarnation), {}).values()
        required = 0 if self.cp else max((each.siblings for each in known), default=1)  # the others will say the same
        if not self.deliver("RequestOpened", entry.incarnation, required):
            return False
        self.opened(entry)
        if entry.rejected is None:
            for destination in list(known):
                self._check(entry.incarnation, destination)
        pair, dp_size, follows = entry.request.pair, engine.shape.sizes.dp, engine.follows_room
        rank = decisions.known_rank(host.profile, self.dp, engine.dp_attention)
        cause = decisions.conflict(host.profile, pair[0], dp_size, follows, rank)
        if cause is not None:
            host.mark(self.node, "dp_conflict")
            self.deliver("DpConflictFound", entry.incarnation, cause)
        elif decisions.must_register(host.profile, dp_size, follows) and self.pp == 0 and self.index == 0:
            self._tell_dp_rank(entry.incarnation, rank, 0)
        return True

    def _tell_dp_rank(self, own: Incarnation, rank: int, repeat: int) -> None:
        """Tell the bootstrap server where a request runs."""
        detail = (self.entry_key(own.pair), rank)
        heard = partial(self._dp_rank_told, own, rank)
        self.host.request(self.node, self.prefill_engine.name, "POST /register_dp_rank", detail, repeat, heard)

    def entry_key(self, pair: Pair) -> Hashable:
        """What the server files it under."""
        return decisions.entry_key(self.host.profile, pair)

    def _dp_rank_told(self, own: Incarnation, rank: int, status: int | str, body: Any) -> None:
        """What the server did not take in it is told again: one request at a time, however many there are (R3)."""
        if status == 200:
            self._tell_next()
        elif decisions.registers_until_heard(self.host.profile):
            self._untold[own] = rank
            if not self._tells_later:
                self._tells_later = True
                self.host.later(self.host.profile.number("topology_retry_s"), self._tell_later)

    def _tell_later(self) -> None:
        self._tells_later = False
        self._tell_next()

    def _tell_next(self) -> None:
        while self._untold and not self.stopped:
            own, rank = next(iter(self._untold.items()))
            del self._untold[own]
            room = self.rooms.get(own.room)
            if room is not None and room.incarnation == own and room.local.poll == "Bootstrapping":  # decode may ask
                self._tell_dp_rank(own, rank, 1)
                return

    def opened(self, entry: Entry) -> None:
        """The room of this request is open."""

    def poll(self, entry: Entry) -> str:
        """State of the request's room, by name; Absent when the room is another's."""
        own = entry.incarnation
        room = self.rooms.get(own.room)
        if room is None or (room.incarnation is not own and self.key(room.incarnation) != self.key(own)):
            return "Absent"
        return room.local.poll

    def post(self, entry: Entry, chunk: int, first: int, pages: tuple[int, ...], last: bool) -> None:
        """One write per destination; the request's final write is the last chunk's to the last destination."""
        incarnation = entry.incarnation
        targets = [each for each in self.destinations.get(self.key(incarnation), {}).values() if each.pages]
        if not targets:
            self.deliver("WritePosted", incarnation, last)
            self.deliver("WriteCompleted", incarnation)
        for position, destination in enumerate(targets):
            final = last and position == len(targets) - 1
            if self.poll(entry) not in ("WaitingForInput", "Transferring"):
                return
            if self.deliver("WritePosted", incarnation, final):
                self.host.post(self, incarnation, destination, chunk, first, pages, last)

    def has_place_for(self, entry: Entry, count: int, last: bool) -> bool:
        """Can a prompt of ``count`` pages so far go to where decode has published? If not, the request fails: it would
        succeed with pages that nobody filled (sglang#30233).
        """
        own = entry.incarnation
        if not self._counts_pages:
            return True
        for destination in self.destinations.get(self.key(own), {}).values():
            wanted = len(destination.pages)
            if wanted and (count > wanted or (last and count < wanted)):
                more = "" if last else " or more"
                self.host.explain(own, f"prefill has {count} pages{more}, decode published {wanted}")
                self.deliver("AbortRequested", own, "page_count_mismatch")
                return False
        return True

    def write_ended(self, incarnation: Incarnation, outcome: str) -> None:
        """What became of a write: "completed"; or "failed", and when none of its bytes moves any more "settled"."""
        self.deliver(f"Write{outcome.capitalize()}", incarnation)

    # -- registration

    def register(self, fact: str) -> None:
        """Step this rank's registration and do what it orders. Where only the loop has ended, the process can leave."""
        if self.timers.stopped or (self.stopped and fact not in ("LeaveRequested", "UnregistrationAnswered")):
            return
        profile = self.host.profile
        before = self.registration.state
        self.registration, orders = self.host.machines.registration.step(self.registration, fact)
        for order, _ in orders:
            if order == "SendRegistration":
                detail = (self.node, self.epoch, math.prod(self.engine.shape.sizes))
                repeat = self.registration.attempt - 1
                self.host.request(self.node, self.engine.name, "PUT /route", detail, repeat, self._registered)
            elif order == "SendUnregistration":
                who = (self.node, self.epoch)
                self.host.request(self.node, self.engine.name, "DELETE /route", who, 0, self._unregistered)
            elif order == "ArmRetry":
                self.host.mark(self.node, "registration_retried")
                exhausted = self.registration.state == "Exhausted"
                delay = register_delay(profile, self.registration.attempt, exhausted)
                self.host.later(self.host.jitter(self, *delay), self.register, "RetryDue")
        after = self.registration.state
        if before != after:
            self.engine.report_health()
        if after == "Left":
            left, self._left = self._left, []
            for then in left:
                then()

    def forgotten(self) -> None:
        """The server does not list this rank, which may be because it has not heard of it yet."""
        if self.registration.state == "Registered":
            self.register("ServerRestarted")

    def _registered(self, status: int | str, body: Any) -> None:
        self.register("RegistrationAccepted" if status == 200 else "RegistrationFailed")

    def _unregistered(self, status: int | str, body: Any) -> None:
        self.register("UnregistrationAnswered")

    def leave(self, then: Callable[[], None] = lambda: None) -> None:
        """Be found by no new request, for good; those that are here go on. ``then``: the server has answered or never
        will. A registration that was under way may list the rank once more; when it is answered, so is the goodbye.
        """
        if self.timers.stopped:
            then()
            return
        self._left.append(then)
        self.register("LeaveRequested")

    # -- what it believes of decode engines

    def others(self, room: Room) -> Iterable[Destination]:
        return self.destinations.get(self.key(room.incarnation), {}).values()

    def declare_dead(self, name: str, alive_since: int, ended: int | None = None) -> None:
        """Lives of a decode engine, or of one of its ranks, before this one are over. They write nothing here."""
        self.tell_rooms(name, "PeerDied", alive_since)


class Work(NamedTuple):
    """A piece of a batch: this many tokens of a request, starting here."""

    rid: str
    first: int
    tokens: int
    last: bool


class Step(NamedTuple):
    """What one stage hands to the next with each turn of the pipeline."""

    commands: Commands
    ring: Ring
    batch: tuple[Work, ...]


NOTHING = Step((), Ring(), ())

TAKEN_BY_TURNS = ("Step",)
"""Messages that a rank only queues: one turn takes in one of them."""

REPLACED_BY_LATER = ("StageStatus",)
"""Messages that say how something stands: a later one about the same makes an earlier one that is not read yet void."""


class PrefillRank(SenderRank, Scheduler):
    """A sender with the scheduler of SGLang's prefill server around it."""

    MESSAGES: ClassVar = {
        **SenderRank.MESSAGES,
        "StageStatus": "receive_stage_status",
        "Step": "receive_step",
        "Agreed": "receive_agreed",
    }
    GAUGES: ClassVar = {
        "Bootstrap": "num_prefill_bootstrap_queue_reqs",
        "Waiting": "num_queue_reqs",
        "Inflight": "num_prefill_inflight_queue_reqs",
    }
    QUEUES: ClassVar = ("Bootstrap", "Transfer")

    def __init__(self, engine: PrefillHome, group: Group, node: str, pp: int, tp: int, cp: int) -> None:
        super().__init__(engine, node, group.dp, pp, tp, cp)
        self.group, self.column = group, group.names[self.index :: group.collectives.size]
        self.stages = len(self.column)
        self.turns = group.turns if pp == 0 else group.stage_turns()
        self.begin(group.collectives)
        self.steps: deque[Step] = deque()
        self.stage_reports: list[dict[str, Report]] = [{} for _ in range(engine.shape.sizes.pp)]
        self.agreed: tuple[str, ...] = ()
        self._uses_ring = uses_ring(self.host.profile, self.stages)
        self._watched_states = watched_states(self.host.profile, self.stages)
        self._answers = pp == 0 and self.index == 0 and decisions.awaits_prefill(self.host.profile)
        self._rest()

    def kept(self) -> dict[str, int]:
        reports = sum(map(len, self.stage_reports))
        tables = {"stage_reports": reports, "steps": len(self.steps), "agreed": len(self.agreed)}
        return super().kept() | tables | {"commands": len(self.commands)}

    def memory_came_back(self) -> None:
        if self.pp == 0:
            self.turns.wake()

    def poll_changed(self, room: Room) -> None:
        super().poll_changed(room)
        if self.pp == 0:
            if room.local.poll not in NOTHING_TO_DO:
                self.turns.wake()
            return
        entry = self.by_pair.get(room.incarnation.pair)
        if entry is not None:
            self._replicate(entry)

    def _replicate(self, entry: Entry) -> None:
        """Tell stage 0 how a request stands on this stage."""
        own, rid = entry.incarnation, entry.request.rid
        self.host.send(self.node, self.column[0], "StageStatus", own, self.pp, rid, self.report(entry))

    def receive_stage_status(self, incarnation: Incarnation, stage: int, rid: str, report: Report) -> None:
        """A later stage's poll, replicated to stage 0."""
        if rid in self.entries:
            self.stage_reports[stage][rid] = report
            self.turns.wake()

    # -- the scheduler loop: rest, begin, exchange, turn (or follow stage 0), compute, and again

    def _rest(self) -> None:
        """The loop stands still until a turn is wanted."""
        if self.stopped:
            return
        if self.pp == 0 or not self.steps:
            self.turns.rest(self.index if self.pp == 0 else 0, self._wake)
        else:
            self._wake()

    def _wake(self) -> None:
        """A turn begins at this rank's own next loop boundary."""
        if not self.stopped:
            pause_s = self.engine.shape.idle_s * self.engine.pace(self)
            self.host.after(self.host.jitter(self, pause_s, 0.5, 1.5), self.begin_turn)

    def begin_turn(self) -> None:
        """Stage 0 says what it has; a later stage takes the next step of the stage before it."""
        if self.stopped:
            return
        if self.pp == 0:
            reports = {rid: self.report(entry) for rid, entry in self.entries.items()}
            self.agree(merge_by_request([reports, *self.stage_reports[1:]]), Memory(self._free_pages(), 0, 0))
        elif self.steps:
            self._follow(self.steps.popleft())
        else:
            self._rest()

    def _free_pages(self) -> int:
        """Pages for requests that have not begun. Of those that have, every stage must have its pages back first."""
        begun = sum(len(entry.pages) for entry in self.entries.values()) if self.stages > 1 else 0
        return min(len(self.kv.free), self.kv.size - begun)

    def turn(self, commands: Commands, reports: dict[str, Report], memory: Memory) -> None:
        """One turn of stage 0: what the ranks agree on is decided, handed on and computed."""
        queue = self.queue("Bootstrap")
        agreed, self.agreed = self.agreed, ()
        bootstrap = stage0_decisions(reports, queue, agreed if self._uses_ring else None)
        transfer = [d for rid in self._watched() if (d := decide_transfer(rid, reports.get(rid, UNKNOWN))) is not None]
        said = self._said(queue, bootstrap, transfer, agreed) if self.stages > 1 else None
        self._obey(commands)
        self._apply([*bootstrap, *transfer])
        batch = self._pick(memory.pages)
        if said:
            self._hand_on(Step(commands, said, batch))
        if not batch:
            if (bootstrap or transfer) and self.queue("Waiting"):
                self.turns.again(self.index)  # what was decided may have made room
            self._rest()
            return
        if self.stages > 1:
            self._enter_pipe(batch, batch)
        self._compute(batch)

    def _said(
        self, queue: list[str], bootstrap: list[Decision], transfer: list[Decision], agreed: tuple[str, ...]
    ) -> Ring:
        """What stage 0 says to the others of this turn."""
        decisions = (*bootstrap, *transfer)
        if stage0_decides_by_id(self.host.profile):
            return Ring(decisions)
        ready = tuple(rid for rid in queue if self.report(self.entries[rid]).poll == WAITING)
        return Ring(tuple(transfer) if self._uses_ring else decisions, tuple(queue), ready, agreed)

    def queue(self, name: str) -> list[str]:
        return self._watched() if name == "Transfer" else super().queue(name)

    def _watched(self) -> list[str]:
        """Requests past the bootstrap queue whose polls this profile still looks at."""
        return [rid for rid, entry in self.entries.items() if entry.state[0] in self._watched_states]

    def _hand_on(self, step: Step) -> None:
        """Give a step to the next stage; one that says nothing is left out where stages need not meet in every step."""
        if step == NOTHING and stage0_decides_by_id(self.host.profile):
            return
        if self.pp + 1 < self.stages:
            self.host.send(self.node, self.column[self.pp + 1], "Step", NOBODY, step)
        elif self.pp > 0 and self._uses_ring:
            self.host.send(self.node, self.column[0], "Agreed", NOBODY, step.ring.candidates)

    def receive_step(self, incarnation: Incarnation, step: Step) -> None:
        """The stage before has taken a turn."""
        self.steps.append(step)
        self.turns.wake()

    def receive_agreed(self, incarnation: Incarnation, candidates: tuple[str, ...]) -> None:
        """The ring is closed: these requests are ready on every stage."""
        fresh = tuple(rid for rid in candidates if rid in self.entries and self.entries[rid].state.state == "Bootstrap")
        if fresh:
            self.agreed += tuple(rid for rid in fresh if rid not in self.agreed)
            self.turns.wake()

    def _follow(self, step: Step) -> None:
        """One turn of a later stage: apply what stage 0 decided, compute the same batch."""
        profile = self.host.profile
        queue = self.queue("Bootstrap")
        polls = {rid: self.report(self.entries[rid]) for rid in queue}
        failed = {rid: report.cause for rid, report in polls.items() if report.poll == 0}
        decisions = stage_decisions(profile, step.ring, queue, failed)
        if self._uses_ring:
            decisions += [decision for decision in step.ring.decisions if decision.rid not in queue]
        self._obey(step.commands)
        self._apply(decisions)
        ready = tuple(rid for rid in step.ring.candidates if rid in polls and polls[rid].poll == WAITING)
        batch = step.batch
        if not stage0_decides_by_id(profile):
            batch = self._pick(len(self.kv.free))
        self._hand_on(step._replace(ring=step.ring._replace(candidates=ready)))
        if self._pipeline_agrees(step, batch) and step.batch:
            self._compute(step.batch)
        else:
            self._rest()

    def _enter_pipe(self, sent: tuple[Work, ...], batch: tuple[Work, ...]) -> None:
        """This stage begins the forward pass that stage 0 has ``sent``, with the batch that it has itself."""
        name = next((f"{work.rid}@{work.first}" for work in sent), "none")
        shape = tuple([work.rid for work in batch])
        group = f"{self.group.name}/pipe{self.index}"
        self.host.emit(CollectiveEntered(self.host.now, self.node, group, name, "forward", shape, self.stages))

    def _pipeline_agrees(self, step: Step, batch: tuple[Work, ...]) -> bool:
        """Stage-to-stage receives match by order alone: a stage with another batch waits for ever."""
        host = self.host
        if batch or step.batch:
            self._enter_pipe(step.batch, batch)
        is_same = [work.rid for work in batch] == [work.rid for work in step.batch]
        if is_same and all(work.rid in self.entries for work in step.batch):
            return True
        host.mark(self.node, "pipeline_mismatch")
        self.stopped = True
        self.engine.report_health()
        return False

    # -- queues

    def _obey(self, commands: Commands) -> None:
        for command in commands:
            if command[0] == "open":
                self._open(command[1])
            else:
                entry = self.entries.get(command[1])
                if entry is not None:
                    self.deliver("AbortRequested", entry.incarnation, command[2])

    def _open(self, request: Request) -> None:
        entry = Entry(request, self.epoch)
        self.entries[request.rid] = entry
        self.by_pair[request.pair] = entry
        self._move(entry, "RequestArrived")
        if self.open(entry):
            self.refuse_too_long(entry)

    def opened(self, entry: Entry) -> None:
        """It may have been ready, or over, before it was opened: then no poll changes by which anybody would notice."""
        if self.report(entry).poll == BOOTSTRAPPING:
            return
        if self.pp == 0:
            self.turns.wake()
        else:
            self._replicate(entry)

    def _move(self, entry: Entry, fact: str) -> None:
        if self.move(self.host.machines.prefill_request, entry, fact):
            del self.entries[entry.request.rid]
            self.by_pair.pop(entry.request.pair, None)
            for reports in self.stage_reports:
                reports.pop(entry.request.rid, None)

    def _apply(self, decisions: list[Decision]) -> None:
        host = self.host
        for rid, outcome, cause in decisions:
            entry = self.entries.get(rid)
            if entry is None:
                continue
            if len(self.group.names) > 1:
                host.emit(Decided(host.now, self.node, self.group.name, rid, outcome))
            if outcome == "admit":
                self._move(entry, "AdmissionAgreed")
            elif outcome == "drop":
                self._drop(entry, cause or "failed")
            else:
                self._move(entry, "TransferAgreed")
                self.deliver("Cleared", entry.incarnation)
                if self._answers:
                    host.leg_answered(self, entry.request, "prefill", None)

    def _drop(self, entry: Entry, cause: str) -> None:
        self._move(entry, "DropAgreed")
        self.clear(entry, cause)
        if self.pp == 0 and self.index == 0:
            self.host.leg_answered(self, entry.request, "prefill", cause)

    # -- computing and sending

    def _pick(self, free_pages: int) -> tuple[Work, ...]:
        """The next batch: first come, first served, up to chunk_tokens, as far as pages reach.

        The first request that finds no pages holds back those that have not begun; one that has begun goes on, because
        its pages are what the others wait for.
        """
        budget, batch, has_room = self.host.topology.chunk_tokens, [], True
        page_tokens = self.host.topology.page_tokens
        for rid, entry in self.entries.items():
            if entry.state.state != "Waiting":
                continue
            if budget < page_tokens:
                break
            if entry.computed == 0:
                needed = self.pages_of(entry.request)
                has_room = has_room and needed <= free_pages
                if not has_room:
                    continue
                free_pages -= needed
            remaining = entry.request.input_tokens - entry.computed
            tokens = remaining if remaining <= budget else budget - budget % page_tokens
            batch.append(Work(rid, entry.computed, tokens, tokens == remaining))
            budget -= tokens
        return tuple(batch)

    def _compute(self, batch: tuple[Work, ...]) -> None:
        for work in batch:
            if work.first == 0:
                self._reserve(self.entries[work.rid])
        tokens = sum(work.tokens for work in batch)
        self.host.after(tokens / self.engine.shape.tokens_per_s * self.engine.pace(self), self._send_batch, batch)

    def _send_batch(self, batch: tuple[Work, ...]) -> None:
        """The forward pass is over."""
        if self.stopped:
            return
        for work in batch:
            entry = self.entries.get(work.rid)
            if entry is not None:
                self._send_chunk(entry, work)
        if self.pp == 0 and self.queue("Waiting"):
            self.turns.again(self.index)
        self._rest()

    def _reserve(self, entry: Entry) -> None:
        """Source pages for the whole prompt; a rank that cannot have them fails the request, the group follows."""
        if self.poll(entry) not in ("WaitingForInput", "Transferring"):
            return
        pages = self.kv.reserve(entry.incarnation, self.pages_of(entry.request))
        if pages is None:
            self.host.mark(self.node, "allocation_failed")
            self.deliver("AbortRequested", entry.incarnation, "allocation_failed")
        else:
            entry.pages = pages
            self.deliver("PagesReserved", entry.incarnation)

    def _send_chunk(self, entry: Entry, work: Work) -> None:
        host, page_tokens = self.host, self.host.topology.page_tokens
        entry.computed = work.first + work.tokens
        chunk, entry.chunk = entry.chunk, entry.chunk + 1
        first = work.first // page_tokens
        pages = entry.pages[first : -(-entry.computed // page_tokens)]
        self.kv.computed(entry.incarnation, self.component, chunk, first, pages)
        host.emit(Computed(host.now, self.node, entry.incarnation, chunk, pages))
        is_open = self.poll(entry) in ("WaitingForInput", "Transferring")
        if pages and is_open and self.has_place_for(entry, first + len(pages), work.last):
            self.post(entry, chunk, first, pages, work.last)
        if work.last:
            self._move(entry, "ForwardFinished")
