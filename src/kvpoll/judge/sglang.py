"""Checks a trace of an instrumented SGLang, by inferring the facts behind each change of status.

The trace (``sglang_trace``) has every rank's status table, the messages that ranks receive, and
some method calls. For each value that is stored in the table (a "put"), the checker looks for facts
that have evidence in the trace and that take the profile's machine to that value
(``sglang_ways``). It applies the first sequence that does. If there is none, the profile does not
explain the event. The check tolerates the following, because SGLang does it:

* Transferring may be missing (Mooncake never stores it), and a value may be stored again.
* Success may turn Failed before the room is cleared, if the profile has such a row.
* A prefill rank's room may begin as WaitingForInput, by the metadata that comes before its
  scheduler opens it.
* A decode rank's table forgets a room while its memory is still held for a drain.
* Which prefill ranks a decode rank waits for is not in the trace; those that answered before
  Success are assumed.

Pages, timers, queues and all actions except the acknowledgement of an abort are not in the trace,
and are not checked. SGLang's messages carry only a room number, so a profile whose facts carry
incarnations (``identity``) diverges at the first message that acts on a room.

Attempts are counted by openings: the n-th time that a rank's scheduler opens a room number. A
message belongs to the attempt of the decode rank that sent it, as far as the trace shows one.
"""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple, cast

from kvpoll.judge import sglang_evidence as evidence
from kvpoll.judge.rooms import INVALID_DETAIL, Finding, describe_exits, state_of
from kvpoll.judge.sglang_rooms import (
    REPORTS_MAX,
    Assumption,
    Entry,
    Node,
    Offer,
    Pairing,
    Pairings,
    Pending,
    Status,
    fits,
)
from kvpoll.judge.sglang_trace import Called, Message, Put, Received, SglangEvent
from kvpoll.judge.sglang_ways import receiver_ways, sender_ways
from kvpoll.spec.evidence.safety import SuccessWithoutPages
from kvpoll.spec.protocol import Profile, Protocol
from kvpoll.spec.trace import Stepped, Violated
from kvpoll.spec.vocabulary import Action, Fact, Incarnation, Poll
from kvpoll.statemachine.machine import ABSENT, IllegalFact, Room, RoomMachine
from kvpoll.statemachine.states import Local

PROFILE: Final = "sglang-0.5.23"
"""The profile that such a trace is checked against by default."""

REMEMBERED_ROOMS: Final = 4096
"""How many cleared rooms are kept for a message that may still act on them."""


class Step(NamedTuple):
    """One applied fact, with the room before and after it and the emitted actions."""

    before: Room
    fact: Fact
    after: Room
    actions: tuple[Action, ...]


class Way(NamedTuple):
    """The steps that explain a put, and whether they consumed the pending message."""

    steps: tuple[Step, ...]
    used_pending: bool


class SglangChecker:
    """Checks one trace of an instrumented SGLang, event by event.

    Times are seconds since the first event.

    * emit: receives the inferred steps as Stepped events, for the invariants. This format has no
      events for pages, so it also receives a Violated for S5 if decode succeeds without having
      published its pages.
    * missing: the number of events that are missing, going by the gaps in ``seq``.
    * assumed: the kinds of evidence that the trace lacks entirely, and that were assumed.
    * fired: for each role, the rows of defects that the accepted steps have taken.
    """

    def __init__(self, protocol: Protocol, profile: Profile, emit: Callable[[Any], None]) -> None:
        self.protocol = protocol
        self.profile = profile
        self._machines = {role: RoomMachine(role, profile) for role in ("sender", "receiver")}
        # The search for a way takes rows that it then gives up, so these repeat the accepted steps.
        self._accepted = {role: RoomMachine(role, profile) for role in self._machines}
        self.fired = {role: machine.fired for role, machine in self._accepted.items()}
        self._other_machines: dict[tuple[str, str], RoomMachine] = {}
        self.steps = 0
        self.missing = 0
        self.assumed: set[str] = set()
        self._emit = emit
        self._nodes: dict[str, Node] = {}
        self._pairings = Pairings()
        self._kept: deque[tuple[Node, int]] = deque()
        self._first_t: float | None = None
        self._seq: int | None = None
        self._t = 0.0

    def check(self, line: int, event: SglangEvent) -> Finding | None:
        """Check the next event, in ``seq`` order. Return None if the profile explains it."""
        if self._first_t is None:
            self._first_t = event.t
        if self._seq is not None:
            self.missing += max(0, event.seq - self._seq - 1)
        self._seq = event.seq
        self._t = max(0.0, event.t - self._first_t)
        if event.node not in self._nodes:
            self._nodes[event.node] = Node(event.node)
        node = self._nodes[event.node]
        if isinstance(event, Put):
            return self._check_put(line, node, event)
        if isinstance(event, Received):
            return self._check_message(node, event)
        return self._check_call(node, event)

    @property
    def seconds(self) -> float:
        """Time of the latest event, since the first one."""
        return self._t

    def left_open(self) -> list[tuple[str, int, str]]:
        """(node, room, poll) of every entry that is still in a table.

        A trace may end before its rooms do.
        """
        return [
            (node.name, number, entry.shown)
            for node in self._nodes.values()
            for number, entry in node.entries.items()
            if entry.shown is not None
        ]

    # -- messages

    def _check_message(self, node: Node, event: Received) -> Finding | None:
        node.records_messages = True
        number = event.message.room
        if number is None:
            return None
        unnamed_attempt = self._check_identity(node, number, event.message)
        if node.role == "receiver":
            finding = self._message_to_decode(node, number, event.message)
        else:
            finding = self._message_to_prefill(node, number, event)
        return unnamed_attempt or finding

    def _check_identity(self, node: Node, number: int, message: Message) -> Finding | None:
        """Under ``identity = "incarnation"``, report a message, since it names no attempt."""
        if self.profile["identity"] != "incarnation":
            return None
        others = tuple(
            name
            for name, profile in self.protocol.profiles.items()
            if profile["identity"] != "incarnation"
        )
        text = f"{node.name} received {message.kind} of room {number}"
        why = "the message carries a room number and no incarnation"
        return Finding(text, _state_on(node, number), why, allowed=(), explained_by=others)

    def _message_to_decode(self, node: Node, number: int, message: Message) -> Finding | None:
        entry = node.entries.get(number)
        if entry is None:
            return None
        if message.kind == "abort_ack":
            entry.acknowledged_by.add(message.number)
            return None
        status = Status(message.number or 0, str(message.outcome))
        why = evidence.status_received(entry, self._pairings.of(number), status)
        action = f"received {status.outcome} of prefill rank {status.rank} for"
        return _impossible(node, action, number, why)

    def _message_to_prefill(self, node: Node, number: int, event: Received) -> Finding | None:
        message = event.message
        pairing = self._pairings.of(number)
        finding = None
        if message.kind == "metadata":
            on_decode = self._entries_on("receiver", number)
            why = evidence.metadata_received(node.entries.get(number), on_decode)
            finding = _impossible(node, "received metadata of", number, why)
            bit = pairing.bit_of(message.sender) if len(pairing.senders) < REPORTS_MAX else 0
            offer = Offer("DestinationRegistered", (bit, min(message.number or 1, REPORTS_MAX)))
        else:
            # An abort names its sender by address alone, without the session.
            addresses = [sender.partition(" ")[0] for sender in pairing.senders]
            bit = addresses.index(message.sender) if message.sender in addresses else 0
            offer = Offer("PeerAborted", (bit, "aborted_by_decode"))
        self._keep_pending(node, pairing, event.thread, number, offer)
        return finding

    def _entries_on(self, role: str, number: int) -> Iterator[Entry]:
        """Yield a room's entries on all ranks of one side."""
        for node in self._nodes.values():
            if node.role == role and number in node.entries:
                yield node.entries[number]

    def _keep_pending(
        self, node: Node, pairing: Pairing, thread: str, number: int, offer: Offer
    ) -> None:
        """Keep a message pending until the table shows its effect.

        A message for an unknown room may have none.
        """
        entry = node.entries.get(number)
        if pairing.attempt is not None:
            attempt = pairing.attempt
        elif entry is not None:
            attempt = entry.room.incarnation.attempt
        else:
            attempt = pairing.opened.get(node.name, 0)
        offer = offer._replace(meant_for=Incarnation(number, attempt, 0))
        if entry is None:
            entry = Entry(Room(Incarnation(number, attempt, 0), ABSENT))
            self._keep_for_a_while(node, number)
        else:
            self._flush(node, number, entry)
        node.entries[number] = entry
        entry.pending = Pending(thread, offer)
        if offer.kind == "PeerAborted" and entry.shown is None:
            self._flush(node, number, entry)

    def _flush(self, node: Node, number: int, entry: Entry) -> None:
        """Apply a pending message that had no visible effect, if the profile agrees."""
        pending = entry.pending
        entry.pending = None
        if pending is not None:
            steps = _run(self._machines[node.role], entry.room, [pending.offer])
            if steps and fits(steps[-1].after.local, entry.shown):
                self._apply(node, entry, steps)
        if entry.shown is None and entry.room.local.poll == "Absent":
            node.entries.pop(number, None)

    # -- calls

    def _check_call(self, node: Node, call: Called) -> Finding | None:
        node.records_calls = True
        if call.method == "_handle_node_failure":
            node.heartbeat_thread = call.thread
        number = call.room
        if number is None:
            return None
        if call.method == "_send_abort_ack":
            return self._ack_sent(node, number)
        entry = node.entries.get(number)
        if entry is None:
            return None

        rank = int(call.arguments.get("prefill_rank", 0))
        outcome = str(call.arguments.get("status"))
        match call.method:
            case "record_failure":
                entry.failure = str(call.arguments.get("failure_reason") or "") or None
                recorded = self._pairings.of(number).recorded
                recorded.setdefault(node.name, entry.room.incarnation.attempt)
            case "add_transfer_request":
                why = evidence.chunk_submitted(entry, call.arguments.get("is_last_chunk") is True)
                return _impossible(node, "add_transfer_request for", number, why)
            case "conclude_transfer":
                why = evidence.transfer_concluded(node, entry, self._pairings.of(number), outcome)
                return _impossible(node, f"conclude_transfer {outcome} for", number, why)
            case "apply_prefill_status":
                if not node.records_messages:
                    self.assumed.add(f"messages received by {node.name}")
                status = Status(rank, outcome)
                why = evidence.status_applied(node, entry, self._pairings.of(number), status)
                action = f"apply_prefill_status {outcome} of prefill rank {rank} for"
                return _impossible(node, action, number, why)
            case "note_abort_ack":
                why = evidence.ack_applied(node, entry, self._pairings.of(number), rank)
                self._apply_if_legal(node, entry, [Offer("AbortAcknowledged", rank)])
                action = f"notes an acknowledgement of prefill rank {rank} for"
                return _impossible(node, action, number, why)
        return None

    def _ack_sent(self, node: Node, number: int) -> Finding | None:
        """Check that prefill acknowledges only an abort that has arrived.

        The trace does not show when a write settles, so all are taken to have settled by now.
        """
        pairing = self._pairings.of(number)
        pairing.acks_sent += 1
        entry = node.entries.get(number)
        if entry is not None:
            self._flush(node, number, entry)
            local = entry.room.local
            if not pairing.acks_due[node.name] and local.poll == "Failed":
                self._apply_if_legal(node, entry, [Offer("WriteSettled")] * local.outstanding)
        if pairing.acks_due[node.name]:
            pairing.acks_due[node.name] -= 1
            return None
        why = "no abort that it has heard of is waiting for one"
        return _impossible(node, "acknowledges an abort of", number, why)

    def _apply_if_legal(self, node: Node, entry: Entry, offers: list[Offer]) -> None:
        steps = _run(self._machines[node.role], entry.room, offers)
        self._apply(node, entry, steps or ())

    # -- puts

    def _check_put(self, line: int, node: Node, put: Put) -> Finding | None:
        pairing = self._pairings.of(put.room)
        entry = node.entries.get(put.room)
        own = self._incarnation_of(node, pairing, entry, put)
        if entry is None:
            entry = Entry(Room(own, ABSENT))
            node.entries[put.room] = entry
        finding: Finding | None = None
        if put.before != entry.shown:
            earlier = f" since line {entry.line}" if entry.line else ""
            why = (
                f"the table held {_value(entry.shown)}{earlier}, "
                f"and the trace says that it held {_value(put.before)}"
            )
            finding = self._unexplained(node, entry, put, why)
        else:
            way = self._find_way(self._machines[node.role], node, pairing, entry, put, own)
            if way is None:
                finding, way = self._try_other_profiles(node, pairing, entry, put, own)
            if way is not None:
                self._accept(node, pairing, entry, put, way)
        if finding is not None and not finding.explained_by:
            self._adopt(node, entry, put)
        entry.store(put.after, line)
        if put.after is None and entry.pending is not None:
            # The message's thread may still act on the cleared room.
            self._keep_for_a_while(node, put.room)
        elif put.after is None and entry.room.local.poll != "Announced":
            node.entries.pop(put.room, None)
        return finding

    def _incarnation_of(
        self, node: Node, pairing: Pairing, entry: Entry | None, put: Put
    ) -> Incarnation:
        """Return the incarnation of a put. Each opening by the scheduler begins a new attempt."""
        pending = None if entry is None else entry.pending
        is_added = put.before is None and put.after is not None
        is_by_message = put.after == "WaitingForInput" and pending is not None
        if not is_added or is_by_message:
            return Incarnation(put.room, 0, 0) if entry is None else entry.room.incarnation

        other_role = "receiver" if node.role == "sender" else "sender"
        peer_attempts = [
            peer.room.incarnation.attempt
            for peer in self._entries_on(other_role, put.room)
            if peer.shown is not None
        ]
        own = Incarnation(put.room, pairing.open(node, max(peer_attempts, default=0)), 0)
        if entry is not None and pending is not None and pending.offer.meant_for != own:
            entry.pending = None  # It had no visible effect before its room was cleared.
        return own

    def _find_way(
        self,
        machine: RoomMachine,
        node: Node,
        pairing: Pairing,
        entry: Entry,
        put: Put,
        own: Incarnation,
    ) -> Way | None:
        """Return the first way with evidence that takes a machine to the stored value."""
        start = entry.room
        if node.role == "sender":
            ways = sender_ways(node, entry, put, own, pairing.recorded.get(node.name))
        else:
            has_published = put.before == "WaitingForInput" and self._may_have_published(
                node, pairing
            )
            ways = receiver_ways(node, entry, put, own, has_published)
            if put.after == "Success":
                ranks = {status.rank for status in entry.applied_with("Success")}
                start = _needing(start, len(ranks))
        for way in ways:
            for prefix in _prefixes(entry.pending, put.thread):
                steps = _run(machine, start, [*prefix, *way])
                if steps is None:
                    continue
                end = steps[-1].after if steps else start
                if fits(end.local, put.after):
                    return Way(steps, used_pending=bool(prefix))
        return None

    def _may_have_published(self, node: Node, pairing: Pairing) -> bool:
        """A decode rank's metadata is assumed, unless a prefill rank records its messages."""
        senders = [other for other in self._nodes.values() if other.role == "sender"]
        if not any(sender.records_messages for sender in senders):
            return True
        return pairing.has_published(node.name)

    def _try_other_profiles(
        self, node: Node, pairing: Pairing, entry: Entry, put: Put, own: Incarnation
    ) -> tuple[Finding, Way | None]:
        """Report a put that the profile cannot reach.

        Also return the steps of the first other profile that can.
        """
        ways = {}
        for name, profile in self.protocol.profiles.items():
            if (name, node.role) not in self._other_machines:
                self._other_machines[name, node.role] = RoomMachine(node.role, profile)
            if way := self._find_way(
                self._other_machines[name, node.role], node, pairing, entry, put, own
            ):
                ways[name] = way
        if not ways:
            why = "nothing earlier in the trace leads to this value"
            return self._unexplained(node, entry, put, why), None
        way = next(iter(ways.values()))
        facts = ", ".join(step.fact.kind for step in way.steps)
        why = "the profile keeps the room in another state"
        if facts:
            why = f"the profile handles {facts} differently"
        return self._unexplained(node, entry, put, why)._replace(explained_by=tuple(ways)), way

    def _accept(self, node: Node, pairing: Pairing, entry: Entry, put: Put, way: Way) -> None:
        """Apply a way, and record the evidence that it has used or assumed."""
        if put.before is None and put.after is not None and node.role == "sender":
            pairing.held.add(node.name)
        if put.before is None and put.after == "Bootstrapping":
            node.scheduler_threads.add(put.thread)
        if way.used_pending:
            entry.pending = None
        attempt = way.steps[-1].after.incarnation.attempt if way.steps else 0
        pairing.opened[node.name] = max(pairing.opened.get(node.name, -1), attempt)
        kinds = [step.fact.kind for step in way.steps]
        if node.role == "sender" and not node.records_calls and "WritePosted" in kinds:
            entry.assumed.add(Assumption.CHUNKS)
            if put.after == "Success":
                entry.assumed.add(Assumption.CONCLUSION)
            self.assumed.add(f"calls on {node.name}")
        if node.role == "sender" and not node.records_messages and "DestinationRegistered" in kinds:
            entry.assumed.add(Assumption.METADATA)
            self.assumed.add(f"messages received by {node.name}")
        entry.chunks = max(0, entry.chunks - kinds.count("WritePosted"))
        self._apply(node, entry, way.steps)

    def _apply(self, node: Node, entry: Entry, steps: tuple[Step, ...]) -> None:
        """Apply the steps to the entry, and emit each to the invariants."""
        for step in steps:
            with contextlib.suppress(IllegalFact):  # The step may be another profile's.
                self._accepted[node.role].step_room(step.before, step.fact)
            entry.room = step.after
            number = step.after.incarnation.room
            names = tuple(action.kind for action in step.actions)
            pairing = self._pairings.of(number)
            for action in step.actions:
                if action.kind == "AcknowledgeAbort":
                    pairing.acks_due[node.name] += 1
                elif action.kind in ("NotifyDecode", "AnswerDecode"):
                    outcome = (
                        action.detail[0] if isinstance(action.detail, tuple) else action.detail
                    )
                    pairing.note_ended(step.after.incarnation.attempt, str(outcome), node.name)
            if step.after is step.before and not names:
                continue
            self.steps += 1
            self._emit_step(node, step, names)

    def _emit_step(self, node: Node, step: Step, names: tuple[str, ...]) -> None:
        before = step.before.local
        after = step.after.local
        meant = step.fact.incarnation
        own = step.after.incarnation if step.after.incarnation == meant else step.before.incarnation
        self._emit(
            Stepped(
                self._t,
                node.name,
                node.role,
                own,
                step.fact.kind,
                meant,
                step.fact.detail,
                before.poll,
                after.poll,
                before.lease,
                after.lease,
                after.cause,
                names,
            )
        )
        has_succeeded = after.poll == "Success" and before.poll != "Success"
        if node.role == "receiver" and has_succeeded and before.lease != "Exposed":
            violated = Violated(self._t, node.name, "S5", own.pair, "")
            self._emit(violated.with_evidence(SuccessWithoutPages()))

    def _adopt(self, node: Node, entry: Entry, put: Put) -> None:
        """Accept an unexplained put as it is, so that the later events can be checked."""
        before = entry.room
        poll = cast("Poll", put.after or "Absent")
        local = ABSENT if put.after is None else before.local._replace(poll=poll, cleared=False)
        if put.after != "Failed":
            local = local._replace(cause=None)
        after = Room(before.incarnation, local)
        entry.pending = None
        step = Step(before, Fact("Unexplained", before.incarnation), after, ())
        entry.room = after
        if before.local.poll != poll:
            self._emit_step(node, step, ())

    def _keep_for_a_while(self, node: Node, number: int) -> None:
        """Keep an entry that is not in the table, because a pending message may still add it."""
        self._kept.append((node, number))
        if len(self._kept) > REMEMBERED_ROOMS:
            other, old = self._kept.popleft()
            entry = other.entries.get(old)
            if entry is not None and entry.shown is None:
                del other.entries[old]

    # -- findings

    def _unexplained(self, node: Node, entry: Entry, put: Put, why: str) -> Finding:
        local = entry.room.local
        return Finding(
            _describe_put(put),
            state_of(local),
            why,
            tuple(describe_exits(self._machines[node.role], local)),
            (),
        )


def _impossible(node: Node, action: str, number: int, why: str | None) -> Finding | None:
    """Return the finding for a message or a call, or None if nothing speaks against it."""
    if why is None:
        return None
    text = f"{node.name} {action} room {number}"
    return Finding(text, _state_on(node, number), why, allowed=(), explained_by=())


def _state_on(node: Node, number: int) -> str:
    entry = node.entries.get(number)
    return state_of(ABSENT if entry is None else entry.room.local)


def _prefixes(pending: Pending | None, thread: str) -> list[list[Offer]]:
    """Return what may precede a put. A thread handles its own pending message first."""
    if pending is None:
        return [[]]
    if pending.thread == thread:
        return [[pending.offer]]
    return [[], [pending.offer]]


def _run(machine: RoomMachine, room: Room, offers: list[Offer]) -> tuple[Step, ...] | None:
    """The steps that these facts cause, or None if one of them is illegal."""
    steps = []
    for offer in offers:
        fact = Fact(offer.kind, offer.meant_for or room.incarnation, offer.detail)
        try:
            after, actions = machine.step_room(room, fact)
        except (IllegalFact, *INVALID_DETAIL):
            return None
        steps.append(Step(room, fact, after, actions))
        room = after
    return tuple(steps)


def _needing(room: Room, ranks: int) -> Room:
    """Return the room, changed so that exactly ``ranks`` more prefill ranks must answer."""
    local: Local = room.local
    return room._replace(local=local._replace(expected=local.arrived.bit_count() + ranks))


def _value(shown: str | None) -> str:
    return "nothing" if shown is None else shown


def _describe_put(put: Put) -> str:
    return (
        f"{put.node} room {put.room}: {_value(put.before)} -> {_value(put.after)} (by {put.thread})"
    )
