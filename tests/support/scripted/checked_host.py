"""The host of one scripted rank. It checks that each call of the rank has a reason, and passes it
to the simulator.
"""

from __future__ import annotations

from collections import Counter

from kvpoll.spec import trace
from kvpoll.statemachine.ranks import messages
from kvpoll.statemachine.ranks.timers import Timers

LIVE = ("Bootstrapping", "WaitingForInput", "Transferring")


WAKE_UPS = {
    "_replay": lambda rank, number: number in rank.inbox.backlog.early,
    "_start_waiting": lambda rank: rank.rows.waiting,
    "_fence": lambda rank, own: rank.rooms[own.room].local.cause and rank.host.fences,
    "_unpark": lambda rank, entry: entry.is_parked,
    "_confirm_retry": lambda rank, own: own.attempt and not rank.client.engine.counts_attempts,
    "_expire_numbers": lambda rank: rank.numbers._ended,
    "_check_device": lambda rank: (
        (rank.in_use if rank.role == "receiver" else not rank.is_quiet) and not rank.stopped
    ),
    "_renew": lambda rank: rank.entries and rank.renewal_s and (rank.parked or not rank.stopped),
    "_refresh": lambda rank: rank.registrar.accepted,
    "_next_slice": lambda rank: not rank.timers._left_in_slice,
    "_go_on": lambda rank, wanted: rank.finder._fetching[wanted],
    "_ask_topology": lambda rank, engine, attempt: rank.finder._asking[engine],
}
"""A function that a rank schedules -> the work that must exist at that moment."""


class CheckedHost:
    """watched: the peers that get heartbeats. reasons: of failures, by request. counts: of log
    lines and drops.
    """

    def __init__(self, world, worker):
        self.world, self.worker, self.node = world, worker, worker.node
        self.profile, self.machines, self.topology = world.profile, world.machines, world.topology
        self.stream, self.wants = world.stream, world.wants
        self.fences = world.profile.values["refusal"] == "yes"
        self.watched, self.reasons, self.counts = set(), {}, Counter()
        self.met, self._pending = set(), set()

    def __getattr__(self, name):
        return getattr(self.world, name)

    now = property(lambda self: self.world.now)
    rank = property(lambda self: self.worker.rank)

    def _needs(self, reason, call):
        self.worker.require(not self.rank.timers.stopped, f"{call} after its exit")
        self.worker.require(reason, f"needless {call}")

    def _local(self, own):
        room = self.rank.rooms.get(own.room)
        return room.local if room is not None and room.incarnation == own else None

    def _is_live(self, own):
        return (local := self._local(own)) is not None and local.poll in LIVE

    # -- time

    def timers(self, durations_s, fire):
        return Timers(self, durations_s, fire)

    def after(self, delay_s, function, *arguments):
        name, given = function.__name__, arguments
        key = (function, arguments) if name in ("_repeat", "_retry", "_ask_again") else None
        if name == "_ring" and self.profile.values["deadline_clock"] != "wall":
            key = arguments[0]
        self.worker.require(key not in self._pending, f"a second timer for {name}")
        if name == "_repeat":
            name, given = arguments[1].__name__, ()
        if name in WAKE_UPS:
            self.worker.require(WAKE_UPS[name](self.rank, *given), f"needless timer for {name}")
        if key is not None:
            self._pending.add(key)
        self.cluster.scheduled(
            self.worker.engine, arguments[1] if given is not arguments else function
        )
        self.world.after(delay_s, self._wake, key, function, arguments)

    later = after

    def _wake(self, key, function, arguments):
        self._pending.discard(key)
        function(*arguments)

    # -- reports

    def emit(self, event):
        if isinstance(event, trace.Stepped):
            self._needs(True, "step")
            self.worker.stepped(event)
        elif isinstance(event, trace.Fenced):
            local = self._local(event.incarnation)
            self._needs(
                self.fences and local and local.lease in ("Draining", "Quarantined"), "fence"
            )
        self.world.emit(event)

    def mark(self, node, mark):
        self.counts[mark] += 1
        self.world.mark(node, mark)

    def dropped(self, reason, detail):
        self.counts[f"dropped {reason}"] += 1

    def explain(self, own, reason):
        if not reason:
            self.reasons.pop(own.pair, None)
        else:
            self.worker.require(
                "paused or hung" not in reason or self.rank.is_stalled, "a running engine is blamed"
            )
            self.reasons.setdefault(own.pair, reason)

    # -- peers

    def watch_peer(self, node, peer):
        self._needs(
            all((each.name, each.epoch) != (peer.name, peer.epoch) for each in self.watched),
            "watch",
        )
        self.watched.add(peer)
        self.met.add(peer)
        self.world.watch_peer(node, peer)

    def unwatch_peer(self, node, peer):
        self._needs(peer.has_ended or peer.state.state == "Lost", "end of heartbeats")
        self.watched.discard(peer)

    def probe_peer(self, node, peer):
        self._needs(peer.has_ended, "probe")
        self.counts["probes"] += 1

    def send(self, node, to, message):
        self._needs(self._is_due(to, message), f"or wrong {message}")
        self.worker.require(
            any(each.name == to for each in self.met), f"{to} gets a message, and never a heartbeat"
        )
        self.counts[type(message).__name__] += 1
        self.cluster.sent(to, message)
        self.world.send(node, to, message)

    def _is_due(self, to, message):
        rank = self.rank
        match message:
            case messages.Metadata(addressed, destination):
                return self._is_published(to, addressed, destination)
            case messages.Status():
                return (message.cause is None) == (message.outcome == "Success")
            case messages.Abort():
                return message.cause and not self._is_live(message.sender)
            case messages.KeepAlive():
                is_truthful = message.has_published == (message.sender.pair in rank.held)
                return (
                    is_truthful
                    and self._is_live(message.sender)
                    and rank.renewal_s
                    and not rank.stopped
                )
            case messages.WriteRequest():
                asking = [
                    each.node
                    for each in rank.decodes.of(message.sender)
                    if each.asks_first and each.pages
                ]
                return (
                    to in asking
                    and self._is_live(message.sender)
                    and message.sender.pair not in rank.held
                )
            case messages.WriteGrant():
                return self._is_live(message.sender) and message.sender.pair in rank.held
            case messages.Leaving() | messages.Goodbye():
                return rank.is_draining
        return isinstance(message, messages.AbortAck) or not rank.stopped

    def _is_published(self, to, addressed, destination):
        own, routes = destination.incarnation, self.rank.routes[destination.incarnation.pair]
        is_dummy = (
            self.topology.mla and to.partition("/tp")[2] != routes[0].node.partition("/tp")[2]
        )
        if not self._is_live(own):
            return (
                is_dummy
                and not destination.pages
                and not self.rank.peers.confirm_quiet(to, addressed.epoch)
            )
        part = self.worker.by_pair[own.pair]
        return (
            list(destination.pages) == ([] if is_dummy else part.taken)
            and (destination.row in self.worker.cleared_rows)
            == (to == routes[0].node and self.rank.config.rows > 0)
            and (not destination.asks_first or self.path_to(to, addressed.epoch).can_ask)
            and (self.fences or not (destination.asks_first or destination.is_read))
        )

    def request(self, node, engine, route, detail, repeat, reply):
        rank, is_due = self.rank, True
        if route == "POST /query_dp_ranks":
            is_due = detail[0] and self.topology.prefill.sizes.dp > 1
        elif route == "POST /register_dp_rank":
            is_due = self.topology.prefill.sizes.dp > 1 and not rank.unique_index
        self._needs(is_due and (not rank.stopped or route == "DELETE /route"), route)
        self.cluster.scheduled(self.worker.engine, reply)
        self.world.request(node, engine, route, detail, repeat, reply)

    # -- the data path

    def post(self, writer, own, destination, chunk, first, pages, last, aux=None):
        part, needs_row = (
            self.worker.by_pair[own.pair],
            last and destination.row is not None and self.rank.rows.size,
        )
        self._needs(
            self._is_live(own) and set(pages) <= set(part.taken) and (pages or last), "write"
        )
        self.worker.require(
            hasattr(writer, "row") == bool(needs_row), "only a write of the aux row may hold one"
        )
        self.world.post(writer, own, destination, chunk, first, pages, last, aux)

    def abandon(self, node, own):
        self._needs(self.rank.cause_of(own), "cancellation of writes")
        self.counts["abandoned"] += 1
        self.world.abandon(node, own)

    def settle_writes(self, node, peer):
        self._needs(peer.has_ended and not self.rank.is_quiet, "settling of writes")
        self.world.settle_writes(node, peer)

    def refuse(self, node, own):
        self._needs(self.fences and not self._is_live(own), "refusal of writes")
        self.counts["refused", own.pair] += 1
        return self.world.refuse(node, own)

    def stop_reads(self, node, own, then):
        self._needs(
            any(each.protection == "reads" for each in self.rank.routes[own.pair]), "stop of reads"
        )
        self.world.stop_reads(node, own, then)

    def open_generation(self, node, generation, then):
        self._needs(generation == self.rank.generations.oldest + 1, "third generation")
        self.world.open_generation(node, generation, self._alone(then))

    def close_generation(self, node, epoch, generation, then):
        self._needs(generation == self.rank.generations.current - 1, "closing of a generation")
        self.world.close_generation(node, epoch, generation, self._alone(then))

    def _alone(self, then):
        self._needs("generation" not in self._pending, "change of generations during another")
        self.cluster.scheduled(self.worker.engine, then)
        self._pending.add("generation")
        return lambda is_done: self._wake("generation", then, (is_done,))
