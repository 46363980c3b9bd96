"""The host of one scripted rank. It requires a reason for each call, and passes it on."""

from __future__ import annotations

from collections import Counter

from kvpoll.spec import trace
from kvpoll.statemachine.decode.endings import DecodeEndings
from kvpoll.statemachine.decode.finder import Finder
from kvpoll.statemachine.decode.receiver import Receiver
from kvpoll.statemachine.hosting.probes import QuickRetries
from kvpoll.statemachine.prefill.attempts import Attempts
from kvpoll.statemachine.prefill.aux_rows import AuxRows
from kvpoll.statemachine.prefill.chunks import Chunks
from kvpoll.statemachine.prefill.registration import Registrar
from kvpoll.statemachine.ranks import messages
from kvpoll.statemachine.ranks.fence import Generations
from kvpoll.statemachine.ranks.rank import Rank
from kvpoll.statemachine.ranks.timers import Timers
from support.scripted.recounts import LIVE_POLLS


def _has_failed_with_fence(rank, own):
    return rank.rooms[own.room].local.cause and rank.host.fences


WAKE_UPS = {
    Attempts._replay: lambda rank, number: number in rank.inbox.backlog.early,
    AuxRows._start_waiting: lambda rank: rank.rows.waiting,
    Receiver._fence: _has_failed_with_fence,
    Generations._fence: _has_failed_with_fence,
    Rank._unpark: lambda rank, entry: entry.is_parked,
    DecodeEndings._confirm_retry: lambda rank, own: (
        own.attempt and not rank.client.engine.counts_attempts
    ),
    Rank._expire_numbers: lambda rank: rank.numbers._ended,
    Receiver._check_device: lambda rank: rank.in_use and not rank.stopped,
    Chunks._check_device: lambda rank: not rank.is_quiet and not rank.stopped,
    Rank._renew: lambda rank: rank.entries and rank.renewal_s and (rank.parked or not rank.stopped),
    Registrar._refresh: lambda rank: rank.registrar.accepted,
    Timers._next_slice: lambda rank: not rank.timers._left_in_slice,
    Finder._go_on: lambda rank, wanted: rank.finder._fetching[wanted],
    Finder._ask_topology: lambda rank, engine, attempt: rank.finder._asking[engine],
}
"""A function that a rank schedules -> the work that must exist at that moment."""

SCHEDULED_ONCE = (Timers._repeat, Registrar._retry, QuickRetries._retry, Finder._ask_again)
"""The functions that must not be pending twice with the same arguments."""


def unbound(callback):
    """Return the plain function behind a bound method, or behind a ``partial`` of one."""
    method = getattr(callback, "func", callback)
    return getattr(method, "__func__", method)


def _tp_of(node):
    _, _, tp = node.partition("/tp")
    return tp


class CheckedHost:
    """Stands between one rank and the simulated world.

    * fences: the profile lets decode refuse writes.
    * watched, met: the peers that get heartbeats now, and those that ever did.
    * reasons: the explanation of each failed request, by room and attempt.
    * counts: how often each mark, message and dropped message has occurred.
    """

    def __init__(self, world, worker):
        self.world = world
        self.worker = worker
        self.node = worker.node
        self.fences = world.profile.values["refusal"] == "yes"
        self.watched = set()
        self.met = set()
        self.reasons = {}
        self.counts = Counter()
        self._pending = set()
        # ``__getattr__`` would find these too, but ranks read them all the time.
        self.profile = world.profile
        self.machines = world.machines
        self.topology = world.topology
        self.stream = world.stream
        self.wants = world.wants

    def __getattr__(self, name):
        return getattr(self.world, name)

    @property
    def now(self):
        return self.world.now

    @property
    def rank(self):
        return self.worker.rank

    def _needs(self, reason, call):
        """Require that the rank still runs, and has a reason for a call."""
        self.worker.require(not self.rank.timers.stopped, f"{call} after its exit")
        self.worker.require(reason, f"needless {call}")

    def _local(self, own):
        room = self.rank.rooms.get(own.room)
        return room.local if room is not None and room.incarnation == own else None

    def _is_live(self, own):
        local = self._local(own)
        return local is not None and local.poll in LIVE_POLLS

    # -- time

    def timers(self, durations_s, fire):
        return Timers(self, durations_s, fire)

    def after(self, delay_s, function, *arguments):
        key = self._key_of_timer(function, arguments)
        self.worker.require(key not in self._pending, f"a second timer for {function.__name__}")
        if key is not None:
            self._pending.add(key)
        # A periodic call is checked as the function that it repeats, which takes no arguments.
        is_periodic = unbound(function) is Timers._repeat
        work = arguments[1] if is_periodic else function
        work_arguments = () if is_periodic else arguments
        if has_work := WAKE_UPS.get(unbound(work)):
            self.worker.require(
                has_work(self.rank, *work_arguments), f"needless timer for {work.__name__}"
            )
        self.cluster.scheduled(self.worker.engine, work)
        self.world.after(delay_s, self._wake, key, function, arguments)

    def _key_of_timer(self, function, arguments):
        """Return what no two pending calls may share, or None if this call may be repeated."""
        # A jump of the wall clock makes the timers schedule a second call for one timeout.
        if unbound(function) is Timers._ring and self.profile.values["deadline_clock"] != "wall":
            timeout_name, _ = arguments
            return timeout_name
        return (function, arguments) if unbound(function) in SCHEDULED_ONCE else None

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
            all((other.name, other.epoch) != (peer.name, peer.epoch) for other in self.watched),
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
            any(peer.name == to for peer in self.met), f"{to} gets a message, and never a heartbeat"
        )
        self.counts[type(message).__name__] += 1
        self.cluster.sent(to, message)
        self.world.send(node, to, message)

    def _is_due(self, to, message):
        """Return whether the rank's state calls for this message."""
        rank = self.rank
        match message:
            case messages.Metadata(addressed, destination):
                return self._is_metadata_due(to, addressed, destination)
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
                    destination.node
                    for destination in rank.decodes.of(message.sender)
                    if destination.asks_first and destination.pages
                ]
                return (
                    to in asking
                    and self._is_live(message.sender)
                    and message.sender.pair not in rank.held
                )
            case messages.WriteGrant():
                return self._is_live(message.sender) and message.sender.pair in rank.held
            case messages.Switch():
                fence = rank.generations
                is_covered = fence.exposed[message.sender] == message.generation > fence.oldest
                return is_covered and self._is_live(message.sender)
            case messages.Leaving() | messages.Goodbye():
                return rank.is_draining
        return isinstance(message, messages.AbortAck) or not rank.stopped

    def _is_metadata_due(self, to, addressed, destination):
        """Return whether this is the metadata that the prefill rank ``to`` should get."""
        own = destination.incarnation
        first_route = self.rank.routes[own.pair][0]
        is_dummy = self.topology.mla and _tp_of(to) != _tp_of(first_route.node)
        if not self._is_live(own):
            # After the end, only a rank that writes nothing may still wait for its metadata.
            if not is_dummy or destination.pages:
                return False
            return not self.rank.peers.confirm_quiet(to, addressed.epoch)

        expected_pages = [] if is_dummy else self.worker.by_pair[own.pair].taken
        needs_row = to == first_route.node and self.rank.config.rows > 0
        has_cleared_row = destination.row in self.worker.cleared_rows
        if list(destination.pages) != expected_pages or has_cleared_row != needs_row:
            return False
        return self.fences or not (destination.asks_first or destination.is_read)

    def request(self, node, engine, route, detail, repeat, reply):
        rank = self.rank
        is_due = True
        if route == "POST /query_dp_ranks":
            rooms, _ = detail
            is_due = rooms and self.topology.prefill.sizes.dp > 1
        elif route == "POST /register_dp_rank":
            is_due = self.topology.prefill.sizes.dp > 1 and not rank.unique_index
        self._needs(is_due and (not rank.stopped or route == "DELETE /route"), route)
        self.cluster.scheduled(self.worker.engine, reply)
        self.world.request(node, engine, route, detail, repeat, reply)

    # -- the data path

    def post(self, writer, own, destination, chunk, first, pages, last, aux=None):
        part = self.worker.by_pair[own.pair]
        needs_row = last and destination.row is not None and self.rank.rows.size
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
            any(route.protection == "reads" for route in self.rank.routes[own.pair]),
            "stop of reads",
        )
        self.world.stop_reads(node, own, then)

    def open_generation(self, node, generation, then):
        self._needs(generation == self.rank.generations.oldest + 1, "third generation")
        self.world.open_generation(node, generation, self._as_only_change(then))

    def close_generation(self, node, epoch, generation, then):
        self._needs(generation == self.rank.generations.current - 1, "closing of a generation")
        self.world.close_generation(node, epoch, generation, self._as_only_change(then))

    def _as_only_change(self, then):
        """Wrap the callback of a change of generations, and require that no other is under way."""
        self._needs("generation" not in self._pending, "change of generations during another")
        self.cluster.scheduled(self.worker.engine, then)
        self._pending.add("generation")
        return lambda is_done: self._wake("generation", then, (is_done,))
