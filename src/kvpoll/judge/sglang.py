"""Checks a trace of an instrumented SGLang by inferring the facts behind each change of its status
table.

The trace (``sglang_trace``) has every rank's status table, the messages that ranks receive, and
some method calls. For each value that is stored in the table (a "put"), the checker looks for facts
that have evidence in the trace and that take the profile's machine to that value
(``sglang_rooms``). It applies the first sequence that does. If there is none, the profile does not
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

from collections import deque
from collections.abc import Callable
from typing import Any, Final, NamedTuple, cast

from kvpoll.judge.rooms import UNFIT, Finding, state_of, ways_on
from kvpoll.judge.sglang_rooms import (
    REPORTS_MAX,
    Entry,
    Node,
    Offer,
    Pairing,
    Pairings,
    Pending,
    fits,
    receiver_ways,
    sender_ways,
)
from kvpoll.judge.sglang_trace import Called, Heard, Message, Put, SglangEvent
from kvpoll.spec.evidence.safety import SuccessWithoutPages
from kvpoll.spec.protocol import Profile, Protocol
from kvpoll.spec.trace import Stepped, Violated
from kvpoll.spec.vocabulary import TERMINAL_POLLS, Action, Fact, Incarnation, Poll
from kvpoll.statemachine.machine import ABSENT, IllegalFact, Local, Room, RoomMachine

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


class SglangJudge:
    """Checks one trace of an instrumented SGLang, event by event. Times are seconds since the first
    event.

    emit: receives the inferred steps as Stepped events, for the invariants. This format has no
        events for pages, so it also receives a Violated for S5 if decode succeeds without having
        published its pages.
    missing: the number of events that are missing, going by the gaps in ``seq``.
    trusting: the kinds of evidence that the trace lacks entirely, and that were assumed.
    """

    def __init__(self, protocol: Protocol, profile: Profile, emit: Callable[[Any], None]) -> None:
        self.protocol = protocol
        self.profile = profile
        self._machines = {role: RoomMachine(role, profile) for role in ("sender", "receiver")}
        self._others: dict[tuple[str, str], RoomMachine] = {}
        self.steps = 0
        self.missing = 0
        self.trusting: set[str] = set()
        self._emit = emit
        self._nodes: dict[str, Node] = {}
        self._pairings = Pairings()
        self._late: deque[tuple[Node, int]] = deque()
        self._begin: float | None = None
        self._seq: int | None = None
        self._t = 0.0

    def offer(self, line: int, event: SglangEvent) -> list[Finding]:
        """Check the next event, in ``seq`` order. Returns no findings if the profile
        explains it.
        """
        if self._begin is None:
            self._begin = event.t
        if self._seq is not None:
            self.missing += max(0, event.seq - self._seq - 1)
        self._seq, self._t = event.seq, max(0.0, event.t - self._begin)
        node = self._nodes.get(event.node)
        if node is None:
            node = self._nodes[event.node] = Node(event.node)
        if isinstance(event, Put):
            found = self._put(line, node, event)
        elif isinstance(event, Heard):
            found = self._heard(node, event)
        else:
            found = self._called(node, event)
        return [finding for finding in found if finding is not None]

    @property
    def seconds(self) -> float:
        """Time of the latest event, since the first one."""
        return self._t

    def left_open(self) -> list[tuple[str, int, str]]:
        """(node, room, poll) of every entry that is still in a table. A trace may end before its
        rooms do.
        """
        return [
            (node.name, number, entry.shown)
            for node in self._nodes.values()
            for number, entry in node.entries.items()
            if entry.shown is not None
        ]

    # -- messages

    def _heard(self, node: Node, event: Heard) -> list[Finding | None]:
        node.hears = True
        message = event.message
        if message.room is None:
            return []
        found: list[Finding | None] = [self._has_no_incarnation(event, message)]
        if node.role == "receiver":
            entry = node.entries.get(message.room)
            if entry is not None and message.kind == "status":
                found.append(self._status_heard(entry, event, message))
            elif entry is not None and message.kind == "abort_ack":
                entry.ack_frames.add(message.number)
            return found
        pairing = self._pairings.of(message.room)
        if message.kind == "metadata":
            found.append(self._unsent(event, message))
            bit = pairing.bit_of(message.sender) if len(pairing.senders) < REPORTS_MAX else 0
            offer = Offer("DestinationRegistered", (bit, min(message.number or 1, REPORTS_MAX)))
        else:
            ends = [sender.partition(" ")[0] == message.sender for sender in pairing.senders]
            offer = Offer(
                "PeerAborted", (ends.index(True) if True in ends else 0, "aborted_by_decode")
            )
        self._take_message(node, pairing, event, message.room, offer)
        return found

    def _status_heard(self, entry: Entry, event: Heard, message: Message) -> Finding | None:
        """Check a status message: a prefill rank stores its outcome before it sends it
        to decode.
        """
        rank, outcome, number = message.number or 0, str(message.outcome), message.room or 0
        if len(entry.frames) < REPORTS_MAX:
            entry.frames.append((rank, outcome))
        pairing, why = self._pairings.of(number), None
        if f"{outcome} of {rank}" in entry.trusted:
            why = "it was applied before it was received"
        elif (
            pairing.held
            and outcome in TERMINAL_POLLS
            and not any(ended == outcome for _, ended in pairing.ended)
        ):
            why = "no prefill rank of this trace has ended the room so"
        text = f"{event.node} received {outcome} of prefill rank {rank} for room {number}"
        return None if why is None else self._plain(event, number, text, why)

    def _take_message(
        self, node: Node, pairing: Pairing, event: Heard, number: int, offer: Offer
    ) -> None:
        """Keep a message pending until the table shows its effect. A message for an unknown room
        may have none.
        """
        entry = node.entries.get(number)
        attempt = pairing.attempt
        if attempt is None:
            attempt = (
                entry.room.incarnation.attempt
                if entry is not None
                else pairing.opened.get(node.name, 0)
            )
        offer = offer._replace(meant_for=Incarnation(number, attempt, 0))
        if entry is None:
            entry = Entry(Room(Incarnation(number, attempt, 0), ABSENT))
            self._may_come_to_nothing(node, number)
        else:
            self._flush(node, number, entry)
        node.entries[number] = entry
        entry.pending = Pending(event.thread, offer)
        if offer.kind == "PeerAborted" and entry.shown is None:
            self._flush(node, number, entry)

    def _flush(self, node: Node, number: int, entry: Entry) -> None:
        """Apply a pending message that had no visible effect, provided that it has none under the
        profile either.
        """
        pending, entry.pending = entry.pending, None
        if pending is not None:
            steps = _run(self._machines[node.role], entry.room, [pending.offer])
            if steps and fits(steps[-1].after.local, entry.shown):
                self._follow(node, entry, steps)
        if entry.shown is None and entry.room.local.poll == "Absent":
            node.entries.pop(number, None)

    def _has_no_incarnation(self, event: Heard, message: Message) -> Finding | None:
        """Under ``identity = "incarnation"``, report a message that does not name its attempt."""
        if self.profile["identity"] != "incarnation":
            return None
        text = f"{event.node} received {message.kind} of room {message.room}"
        found = self._plain(
            event, message.room or 0, text, "the message carries a room number and no incarnation"
        )
        others = [
            name
            for name, each in self.protocol.profiles.items()
            if each["identity"] != "incarnation"
        ]
        return found._replace(explained_by=tuple(others))

    def _unsent(self, event: Heard, message: Message) -> Finding | None:
        """Report metadata that arrives after its effect, or that no decode rank in the trace can
        have sent.
        """
        holders = [
            node.entries[message.room]
            for node in self._nodes.values()
            if node.role == "receiver" and message.room in node.entries
        ]
        own = self._nodes[event.node].entries.get(message.room or 0)
        if own is not None and "metadata" in own.trusted:
            why = "the table showed its effect before it was received"
        elif holders and all(entry.shown == "Bootstrapping" for entry in holders):
            why = (
                "no decode rank can have sent it: "
                "those that hold the room are still in Bootstrapping"
            )
        else:
            return None
        text = f"{event.node} received metadata of room {message.room}"
        return self._plain(event, message.room or 0, text, why)

    # -- calls

    def _called(self, node: Node, event: Called) -> list[Finding | None]:
        node.calls = True
        if event.method == "_handle_node_failure":
            node.loses = event.thread
        if event.room is None:
            return []
        if event.method == "_send_abort_ack":
            return [self._acknowledges(node, event, event.room)]
        entry = node.entries.get(event.room)
        if entry is None:
            return []
        if event.method == "record_failure":
            entry.failure = str(event.arguments.get("failure_reason") or "") or None
            self._pairings.of(event.room).recorded.setdefault(
                node.name, entry.room.incarnation.attempt
            )
        elif event.method == "add_transfer_request":
            return [self._hands_over(entry, event, event.room)]
        elif event.method == "conclude_transfer":
            return [self._concludes(entry, event, event.room)]
        elif event.method == "apply_prefill_status":
            return [self._reports(node, entry, event, event.room)]
        elif event.method == "note_abort_ack":
            return [self._hears_ack(node, entry, event, event.room)]
        return []

    def _hands_over(self, entry: Entry, event: Called, number: int) -> Finding | None:
        """Check a chunk that the scheduler passes to the transfer workers. SGLang drops one that
        follows a failure.
        """
        why = None
        if entry.shown == "Success":
            why = "the room has ended with Success, and a chunk of it is handed over only now"
        elif entry.last and entry.shown != "Failed":
            why = "a chunk follows the one that was the last"
        elif "chunks" in entry.trusted:
            why = "the table showed its write before it was handed over"
        elif entry.shown != "Failed":
            entry.chunks += 1
            entry.last = event.arguments.get("is_last_chunk") is True
        text = f"{event.node} add_transfer_request for room {number}"
        return None if why is None else self._plain(event, number, text, why)

    def _concludes(self, entry: Entry, event: Called, number: int) -> Finding | None:
        """Check the outcome that a transfer worker sends to decode, which is Failed if a failure
        was recorded.
        """
        entry.concluded, why = str(event.arguments.get("status")), None
        pairing = self._pairings.of(number)
        if entry.concluded == "Failed" or entry.shown == "Failed" or event.node in pairing.recorded:
            pairing.ended.setdefault((entry.room.incarnation.attempt, "Failed"), set()).add(
                event.node
            )
        if entry.concluded == "Success":
            is_dummy = entry.room.local.owned and entry.room.local.expected == 0
            if "conclusion" in entry.trusted:
                why = "the table showed Success before it was announced"
            elif (
                entry.shown in ("WaitingForInput", "Transferring")
                and not entry.last
                and not is_dummy
            ):
                why = "its last chunk was never handed over"
        text = f"{event.node} conclude_transfer {entry.concluded} for room {number}"
        return None if why is None else self._plain(event, number, text, why)

    def _reports(self, node: Node, entry: Entry, event: Called, number: int) -> Finding | None:
        """Check that a status which decode applies was received, and that a prefill rank has sent
        it.
        """
        rank, outcome = (
            int(event.arguments.get("prefill_rank", 0)),
            str(event.arguments.get("status")),
        )
        text = (
            f"{node.name} apply_prefill_status {outcome} of prefill rank {rank} for room {number}"
        )
        why = None
        if node.hears:
            if (rank, outcome) in entry.frames:
                entry.frames.remove((rank, outcome))
            else:
                why = "no status message of that rank with that outcome was received"
        else:
            self.trusting.add(f"messages received by {node.name}")
            entry.trusted.add(f"{outcome} of {rank}")
        pairing = self._pairings.of(number)
        meant = entry.room.incarnation
        if why is None and pairing.held and outcome in TERMINAL_POLLS:
            count = len(pairing.ended.get((meant.attempt, outcome), ()))
            ranks = {report[0] for report in entry.reports if report[1] == outcome} | {rank}
            if len(ranks) > count:
                earlier = [
                    attempt
                    for attempt, ended in pairing.ended
                    if ended == outcome and attempt < meant.attempt
                ]
                if earlier:
                    meant = meant._replace(attempt=max(earlier))
                else:
                    why = (
                        f"{count or 'no'} prefill rank of this trace has ended the room so, "
                        f"and {len(ranks)} report it"
                    )
        if len(entry.reports) < REPORTS_MAX:
            entry.reports.append((rank, outcome, meant))
        return None if why is None else self._plain(event, number, text, why)

    def _hears_ack(self, node: Node, entry: Entry, event: Called, number: int) -> Finding | None:
        rank = int(event.arguments.get("prefill_rank", 0))
        pairing, why = self._pairings.of(number), None
        if node.hears and rank not in entry.ack_frames:
            why = "no acknowledgement of that rank was received"
        elif pairing.held and not pairing.sent:
            why = "no prefill rank of this trace has sent one"
        steps = _run(self._machines[node.role], entry.room, [Offer("AbortAcknowledged", rank)])
        self._follow(node, entry, steps or ())
        text = f"{node.name} notes an acknowledgement of prefill rank {rank} for room {number}"
        return None if why is None else self._plain(event, number, text, why)

    def _acknowledges(self, node: Node, event: Called, number: int) -> Finding | None:
        """Check an abort acknowledgement from prefill: an abort must have arrived, and every write
        may have settled.
        """
        pairing, entry = self._pairings.of(number), node.entries.get(number)
        pairing.sent += 1
        if entry is not None:
            self._flush(node, number, entry)
            settled = [Offer("WriteSettled")] * entry.room.local.outstanding
            if not pairing.acks.get(node.name) and entry.room.local.poll == "Failed":
                self._follow(
                    node, entry, _run(self._machines[node.role], entry.room, settled) or ()
                )
        if pairing.acks.get(node.name):
            pairing.acks[node.name] -= 1
            return None
        text = f"{node.name} acknowledges an abort of room {number}"
        return self._plain(event, number, text, "no abort that it has heard of is waiting for one")

    # -- puts

    def _put(self, line: int, node: Node, put: Put) -> list[Finding | None]:
        pairing = self._pairings.of(put.room)
        entry = node.entries.get(put.room)
        own = self._identity(node, pairing, entry, put)
        if entry is None:
            entry = node.entries[put.room] = Entry(Room(own, ABSENT))
        finding: Finding | None = None
        if put.before != entry.shown:
            earlier = f" since line {entry.line}" if entry.line else ""
            why = (
                f"the table held {_value(entry.shown)}{earlier}, "
                f"and the trace says that it held {_value(put.before)}"
            )
            finding = self._unexplained(node, entry, put, why)
        else:
            way = self._way(self._machines[node.role], node, pairing, entry, put, own)
            if way is None:
                finding, way = self._departs(node, pairing, entry, put, own)
            if way is not None:
                self._accept(node, pairing, entry, put, way)
        if finding is not None and not finding.explained_by:
            self._adopt(node, entry, put)
        self._show(line, node, entry, put)
        return [finding]

    def _identity(self, node: Node, pairing: Pairing, entry: Entry | None, put: Put) -> Incarnation:
        """The incarnation that a put belongs to. Each time the scheduler opens the room, a new
        attempt begins.
        """
        by_message = (
            put.after == "WaitingForInput" and entry is not None and entry.pending is not None
        )
        if put.before is None and put.after is not None and not by_message:
            holders = [
                other.entries[put.room].room.incarnation.attempt
                for other in self._nodes.values()
                if other.role != node.role
                and put.room in other.entries
                and other.entries[put.room].shown is not None
            ]
            own = Incarnation(put.room, pairing.open(node, max(holders, default=0)), 0)
            if (
                entry is not None
                and entry.pending is not None
                and entry.pending.offer.meant_for != own
            ):
                entry.pending = None  # it had no visible effect before its room was cleared
            return own
        return entry.room.incarnation if entry is not None else Incarnation(put.room, 0, 0)

    def _way(
        self,
        machine: RoomMachine,
        node: Node,
        pairing: Pairing,
        entry: Entry,
        put: Put,
        own: Incarnation,
    ) -> Way | None:
        """The first sequence of facts with evidence in the trace that takes the machine to the
        stored value.
        """
        start = entry.room
        if node.role == "sender":
            ways = sender_ways(node, entry, put, own, pairing.recorded.get(node.name))
        else:
            heard = any(other.hears for other in self._nodes.values() if other.role == "sender")
            published = put.before == "WaitingForInput" and (
                not heard or pairing.has_published(node.name)
            )
            ways = receiver_ways(node, entry, put, own, published)
            if put.after == "Success":
                answered = {report[0] for report in entry.reports if report[1] == "Success"}
                start = _needing(start, len(answered))
        pending = entry.pending
        for way in ways:
            leads = [[]] if pending is None else [[pending.offer]]
            if pending is not None and pending.thread != put.thread:
                leads = [[], [pending.offer]]
            for lead in leads:
                steps = _run(machine, start, [*lead, *way])
                if steps is not None and fits(
                    steps[-1].after.local if steps else start.local, put.after
                ):
                    return Way(steps, bool(lead))
        return None

    def _departs(
        self, node: Node, pairing: Pairing, entry: Entry, put: Put, own: Incarnation
    ) -> tuple[Finding, Way | None]:
        """Report a put that the profile cannot reach. Also return the steps of the first other
        profile that can.
        """
        ways = {}
        for name, profile in self.protocol.profiles.items():
            if (name, node.role) not in self._others:
                self._others[name, node.role] = RoomMachine(node.role, profile)
            if way := self._way(self._others[name, node.role], node, pairing, entry, put, own):
                ways[name] = way
        if not ways:
            return self._unexplained(
                node, entry, put, "nothing earlier in the trace leads to this value"
            ), None
        way = next(iter(ways.values()))
        facts = ", ".join(step.fact.kind for step in way.steps)
        why = (
            f"the profile handles {facts} differently"
            if facts
            else "the profile keeps the room in another state"
        )
        return self._unexplained(node, entry, put, why)._replace(explained_by=tuple(ways)), way

    def _accept(self, node: Node, pairing: Pairing, entry: Entry, put: Put, way: Way) -> None:
        if put.before is None and put.after is not None and node.role == "sender":
            pairing.held.add(node.name)
        if put.before is None and put.after == "Bootstrapping":
            node.schedulers.add(put.thread)
        if way.used_pending:
            entry.pending = None
        attempt = way.steps[-1].after.incarnation.attempt if way.steps else 0
        pairing.opened[node.name] = max(pairing.opened.get(node.name, -1), attempt)
        kinds = {step.fact.kind for step in way.steps}
        if node.role == "sender" and not node.calls and "WritePosted" in kinds:
            entry.trusted |= {"chunks", "conclusion"} if put.after == "Success" else {"chunks"}
            self.trusting.add(f"calls on {node.name}")
        if node.role == "sender" and not node.hears and "DestinationRegistered" in kinds:
            entry.trusted.add("metadata")
            self.trusting.add(f"messages received by {node.name}")
        entry.chunks = max(
            0, entry.chunks - sum(step.fact.kind == "WritePosted" for step in way.steps)
        )
        self._follow(node, entry, way.steps)

    def _follow(self, node: Node, entry: Entry, steps: tuple[Step, ...]) -> None:
        """Apply the steps to the entry, and emit each to the invariants."""
        for step in steps:
            entry.room = step.after
            number = step.after.incarnation.room
            names = tuple(action.kind for action in step.actions)
            pairing = self._pairings.of(number)
            pairing.acks[node.name] = pairing.acks.get(node.name, 0) + names.count(
                "AcknowledgeAbort"
            )
            for action in step.actions:
                if action.kind in ("NotifyDecode", "AnswerDecode"):
                    outcome = (
                        action.detail[0] if isinstance(action.detail, tuple) else action.detail
                    )
                    pairing.ended.setdefault(
                        (step.after.incarnation.attempt, str(outcome)), set()
                    ).add(node.name)
            if step.after is step.before and not names:
                continue
            self.steps += 1
            self._tell(node, step, names)

    def _tell(self, node: Node, step: Step, names: tuple[str, ...]) -> None:
        before, after = step.before.local, step.after.local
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
        if (
            node.role == "receiver"
            and after.poll == "Success" != before.poll
            and before.lease != "Exposed"
        ):
            violated = Violated(self._t, node.name, "S5", own.pair, "")
            self._emit(violated.with_evidence(SuccessWithoutPages()))

    def _adopt(self, node: Node, entry: Entry, put: Put) -> None:
        """Accept an unexplained put as it is and emit it to the invariants, so that later events
        can be checked.
        """
        before = entry.room
        poll = cast("Poll", put.after or "Absent")
        after = Room(
            before.incarnation,
            ABSENT if put.after is None else before.local._replace(poll=poll, cleared=False),
        )
        if put.after != "Failed":
            after = after._replace(local=after.local._replace(cause=None))
        entry.pending = None
        step = Step(before, Fact("Unexplained", before.incarnation), after, ())
        entry.room = after
        if before.local.poll != poll:
            self._tell(node, step, ())

    def _show(self, line: int, node: Node, entry: Entry, put: Put) -> None:
        """Record the table's new value."""
        entry.shown, entry.line = put.after, line
        entry.used()
        if put.after == "Success" or put.after is None:
            entry.chunks, entry.last = 0, False
        if put.after is None and entry.pending is not None:
            # the message's thread may still act on the cleared room
            self._may_come_to_nothing(node, put.room)
        elif put.after is None and entry.room.local.poll != "Announced":
            node.entries.pop(put.room, None)

    def _may_come_to_nothing(self, node: Node, number: int) -> None:
        """Keep an entry that is not in the table for a while, because a pending message may still
        add it.
        """
        self._late.append((node, number))
        if len(self._late) > REMEMBERED_ROOMS:
            other, old = self._late.popleft()
            entry = other.entries.get(old)
            if entry is not None and entry.shown is None:
                del other.entries[old]

    # -- findings

    def _unexplained(self, node: Node, entry: Entry, put: Put, why: str) -> Finding:
        local = entry.room.local
        return Finding(
            _said(put), state_of(local), why, tuple(ways_on(self._machines[node.role], local)), ()
        )

    def _plain(self, event: SglangEvent, number: int, text: str, why: str) -> Finding:
        entry = self._nodes[event.node].entries.get(number)
        return Finding(text, state_of(ABSENT if entry is None else entry.room.local), why, (), ())


def _run(machine: RoomMachine, room: Room, offers: list[Offer]) -> tuple[Step, ...] | None:
    """The steps that these facts cause, or None if one of them is illegal."""
    steps = []
    for offer in offers:
        fact = Fact(offer.kind, offer.meant_for or room.incarnation, offer.detail)
        try:
            after, actions = machine.step_room(room, fact)
        except (IllegalFact, *UNFIT):
            return None
        steps.append(Step(room, fact, after, actions))
        room = after
    return tuple(steps)


def _needing(room: Room, ranks: int) -> Room:
    """The room with its expected count set so that exactly ``ranks`` more prefill ranks must
    answer.
    """
    local: Local = room.local
    return room._replace(local=local._replace(expected=local.arrived.bit_count() + ranks))


def _value(shown: str | None) -> str:
    return "nothing" if shown is None else shown


def _said(put: Put) -> str:
    return (
        f"{put.node} room {put.room}: {_value(put.before)} -> {_value(put.after)} (by {put.thread})"
    )
