"""Tracks the other side's process instances, and what a rank may conclude about them.

A peer is a (name, epoch), never a name alone. Two instances of one name can be alive at once: one
drains, or is only paused, while its successor serves. The table keeps three conclusions apart:

* *lost*: it does not answer. Its requests fail. It may come back, and it may still write.
* *replaced*: another process has taken its place. It gets no new request. It may still write.
* *ended*: it has said Goodbye, or its exit was observed. Only this lets pages go without its
  acknowledgement.

Hosts report observations (``heard``, ``missed``, ``listed``, ``ended``). All three hosts use this
one class.
"""

from __future__ import annotations

from typing import ClassVar, Final, Protocol

from kvpoll.spec.bounded import put_newest
from kvpoll.spec.node_name import OwnName
from kvpoll.spec.trace import is_of
from kvpoll.statemachine.decisions import routes_by_address
from kvpoll.statemachine.ranks.host import Host, Listing, PeerInstance

FORMER_MAX: Final = 4096
"""Most replaced or ended instances to remember."""


class Owner(Protocol):
    """Declares what a peer table needs from its rank."""

    node: str
    host: Host

    def suspect(self, name: str, epoch: int | None = None) -> None:
        """Fail the requests of an instance that has stopped answering."""

    def declare_dead(self, name: str, epoch: int) -> None:
        """Fail the requests of an instance that is replaced or has ended."""

    def restored(self, name: str) -> None:
        """Send again the messages to a peer that may have been lost."""

    def rerouted(self, name: str) -> None:
        """Drop cached routes to a peer that has a successor."""

    def concerns(self, name: str, epoch: int) -> bool:
        """Return whether a room still needs this instance."""


class PeerTable:
    """Tracks the peers of one rank, and whether each is alive.

    watched: name -> epoch -> instance, the most recently met last.
    """

    FORGETTABLE: ClassVar = {"_instances"}

    def __init__(self, rank: Owner) -> None:
        self.rank = rank
        self.watched: dict[str, dict[int, PeerInstance]] = {}
        self._former: dict[tuple[str, int], PeerInstance] = {}
        # This rank's names for each peer, by the name that the peer gives itself.
        self._aliases: dict[str, tuple[str, ...]] = {}
        # A cache of ``instances``, which the explorer leaves out of a state (FORGETTABLE).
        self._instances: dict[str, tuple[PeerInstance, ...]] = {}

    def normalize(self) -> None:
        """Order the table by name, so that the explorer sees equal tables as equal."""
        if len(self.watched) > 1:
            self.watched = dict(sorted(self.watched.items()))

    # -- questions

    def find(self, name: str, epoch: int) -> PeerInstance | None:
        """Return the instance, whether it is watched or remembered."""
        instances = self.watched.get(name)
        if instances is not None and epoch in instances:
            return instances[epoch]
        return self._former.get((name, epoch))

    def instances(self, name: str = "") -> tuple[PeerInstance, ...]:
        """Return the watched instances: all, or those of the engine or rank of that name."""
        if name not in self._instances:
            named = [
                by_epoch
                for known, by_epoch in self.watched.items()
                if not name or is_of(known, name)
            ]
            self._instances[name] = tuple(
                [peer for instances in named for peer in instances.values()]
            )
        return self._instances[name]

    def names_of(self, own_name: str) -> tuple[str, ...]:
        """Return this rank's names for a peer that calls itself ``own_name``."""
        return self._aliases.get(own_name) or (own_name,)

    def names_of_instance(self, own_name: OwnName, epoch: int) -> tuple[str, ...]:
        """Return those of ``names_of`` that do not stand for another process with this epoch.

        Another engine can take over an address, and have the same epoch. So none may be left.
        """
        names = self._aliases.get(own_name) or (own_name,)
        for name in names:
            peer = self.find(name, epoch)
            if peer is not None and peer.own_name != own_name:
                names = tuple([other for other in names if other != name])
        return names

    def confirm_quiet(self, name: str, epoch: int) -> bool:
        """Try to prove that an instance writes no more, and return whether that succeeded.

        Neither silence nor a successor is proof. The host checks for the process's exit, and
        fences an instance that has been replaced, if it can.
        """
        peer = self.find(name, epoch)
        return peer is not None and (
            peer.has_ended or self.rank.host.confirm_exit(peer, peer.is_replaced)
        )

    def recipients(self, name: str, epoch: int, with_successor: bool) -> list[int]:
        """Return the epochs of the instances to which an abort for this instance is sent.

        It goes to the instance itself while that may read it. If the instance is lost or replaced,
        the router may have given the request to its successor, which would wait for it in vain.
        """
        instances = self.watched.get(name, {})
        peer = instances.get(epoch)
        if peer is not None and not peer.is_gone:
            return [epoch]
        others = [
            other for other in instances.values() if other is not peer and not other.is_replaced
        ]
        is_listening = peer is not None and all(other.address != peer.address for other in others)
        epochs = [epoch] if is_listening else []
        if with_successor and others:
            epochs.append(others[-1].epoch)
        return epochs

    def has_successor(self, name: str, epoch: int) -> bool:
        """Return whether an abort for this instance would also go to a successor."""
        return any(other != epoch for other in self.recipients(name, epoch, with_successor=True))

    # -- observations

    def meet(self, name: str, listing: Listing) -> PeerInstance:
        """Return an instance that has sent a request or is listed, and watch it if it is new."""
        known = self.find(name, listing.epoch)
        if known is not None:
            return known
        peer = PeerInstance(name, listing)
        predecessors = list(self.watched.get(name, {}).values())
        self.watched.setdefault(name, {})[peer.epoch] = peer
        self._instances.clear()
        needs_alias = peer.own_name != name or name in self._aliases
        if needs_alias and name not in self._aliases.get(peer.own_name, ()):
            self._aliases[peer.own_name] = (*self._others_called(peer.own_name), name)
        self.rank.host.watch_peer(self.rank.node, peer)
        for former in predecessors:
            self.rank.rerouted(name)
            if former.state.state == "Lost":
                self._replace(former)
            elif former.address == peer.address and former.epoch < peer.epoch:
                # A newer process listens at its address, as if it had answered the heartbeat.
                self._step(former, "ProbeAnswered", peer.epoch)
        return peer

    def _others_called(self, own_name: str) -> tuple[str, ...]:
        aliases = self._aliases.get(own_name)
        if aliases:
            return aliases
        return (own_name,) if own_name in self.watched else ()

    def listed(self, name: str, listing: Listing) -> str:
        """Record that a bootstrap server lists this instance.

        Returns "usable", "stale" (wait for its successor), "conflict", or "unusable"
        (``PeerInstance.problem``).

        A conflict is a new process that reuses the epoch of one that has ended: their messages
        cannot be told apart.
        """
        peer = self.meet(name, listing)
        has_same_address = peer.address == (listing.address or name)
        has_same_name = peer.own_name == (listing.own_name or name)
        if not has_same_address or not has_same_name or peer.answers_again:
            return "conflict"
        # An instance that was heard before it was listed has registered nothing here yet.
        peer.layers = listing.layers
        peer.features = listing.features
        if peer.problem is not None and not peer.is_replaced:
            return "unusable"
        if peer.has_ended:
            # An answer would show that a new process reuses the epoch.
            self.rank.host.probe_peer(self.rank.node, peer)
        return "stale" if peer.is_gone or peer.is_disconnected else "usable"

    def heard(
        self, name: str, epoch: int, address: str | None = None, is_fresh: bool = False
    ) -> PeerInstance | None:
        """Record a message from an instance at ``address``. Returns the instance if it is known.

        is_fresh: a process that has ended cannot have sent it, as with a new request or the answer
            to a later probe.
        """
        peer = self.find(name, epoch)
        if peer is None:
            displaced = [
                other
                for other in self.watched.get(name, {}).values()
                if other.address == (address or name)
            ]
            if not displaced:
                return None
            listing = Listing(epoch=epoch, address=address, own_name=displaced[0].own_name)
            peer = self.meet(name, listing)
        peer.address = address or peer.address
        peer.problem = None
        peer.is_disconnected = False
        if peer.has_ended:
            peer.answers_again = peer.answers_again or is_fresh
        elif peer.state.misses and not peer.is_replaced:
            self._step(peer, "ProbeAnswered", epoch)
            self.restored(name)
        return peer

    def disconnected(self, peer: PeerInstance) -> None:
        """Record that a peer's connection has closed, and give it no request until it is heard.

        Its successor may register before a heartbeat is missed, and must get the next one (L8).
        """
        if not peer.is_gone and not routes_by_address(self.rank.host.profile):
            peer.is_disconnected = True
            self.rank.rerouted(peer.name)

    def missed(self, peer: PeerInstance, is_refused: bool) -> None:
        """Record that a heartbeat was not answered.

        is_refused: the connection is closed, which a mere pause does not cause.
        """
        host = self.rank.host
        others = [other for other in self.watched.get(peer.name, {}).values() if other is not peer]
        is_displaced = any(
            other.address == peer.address and not other.state.misses for other in others
        )
        was_lost = peer.state.state == "Lost"
        self._step(peer, "ProbeMissed" if is_refused or is_displaced else "ProbeUnanswered", None)
        is_newly_lost = peer.state.state == "Lost" and not was_lost
        if is_newly_lost and any(not other.is_replaced for other in others):
            self._replace(peer)
        if peer.has_ended:
            return
        if host.confirm_exit(peer, peer.is_replaced):
            self.ended(peer.name, peer.epoch)
        elif peer.state.state == "Lost" and not self.rank.concerns(peer.name, peer.epoch):
            self._forget(peer)

    def closing(self, name: str, epoch: int) -> None:
        """Give an instance that has exited no new request.

        Its last messages may still arrive, so the host calls ``ended`` later.
        """
        peer = self.find(name, epoch)
        if peer is not None:
            peer.is_replaced = True
            self.rank.rerouted(name)

    def ended(self, name: str, epoch: int) -> None:
        """Record that one rank has sent Goodbye, or was seen to exit.

        Its name can be that of a whole engine, which had one rank before a restart.
        """
        peer = self.find(name, epoch)
        if peer is not None and not peer.has_ended:
            peer.has_ended = True
            self._declare_dead(peer)
            self._forget(peer)

    def engine_ended(self, engine: str, epoch: int) -> None:
        """Record a supervisor's report that every rank of an engine has exited."""
        for peer in (*self.instances(), *self._former.values()):
            is_named = is_of(peer.name, engine) or is_of(peer.own_name, engine)
            if is_named and peer.epoch == epoch:
                self.ended(peer.name, epoch)

    def restored(self, name: str) -> None:
        """Record that messages to or from a peer were lost, and the link works again."""
        self.rank.host.mark(self.rank.node, "link_restored")
        self.rank.host.log("link_restored", peer=name)
        self.rank.restored(name)

    def forget_engine(self, engine: str) -> None:
        """Stop watching an engine that no room needs. Its next lookup meets its ranks again."""
        for peer in self.instances(engine):
            self._forget(peer)
        self._instances.clear()
        for own_name, names in list(self._aliases.items()):
            self._aliases[own_name] = tuple(name for name in names if not is_of(name, engine))
            if not self._aliases[own_name]:
                del self._aliases[own_name]
        self.rank.rerouted(engine)

    # -- conclusions

    def _step(self, peer: PeerInstance, fact: str, epoch: int | None) -> None:
        host = self.rank.host
        before = peer.state
        peer.state, actions = host.machines.peer.step(before, fact, epoch)
        for action, _ in actions:
            if action == "DeclareSuspected" and not peer.is_replaced:
                host.mark(self.rank.node, "peer_suspected")
                host.log("peer_suspected", peer=peer.name)
                self.rank.suspect(peer.name, peer.epoch)
            elif action == "DeclareReplaced":
                # The new state describes the successor, which has a record of its own.
                peer.state = before
                self._replace(peer)

    def _replace(self, peer: PeerInstance) -> None:
        if peer.is_replaced:
            return
        had_missed = peer.state.misses > 0
        peer.is_replaced = True
        peer.has_ended = self.rank.host.confirm_exit(peer, True)
        self._declare_dead(peer)
        if peer.has_ended:
            self._forget(peer)
        if had_missed:
            self.restored(peer.name)

    def _declare_dead(self, peer: PeerInstance) -> None:
        host = self.rank.host
        peer.is_replaced = True
        host.mark(self.rank.node, "peer_died")
        host.log("peer_died", peer=peer.name, before_epoch=peer.epoch + 1)
        self.rank.declare_dead(peer.name, peer.epoch)

    def _forget(self, peer: PeerInstance) -> None:
        """Stop watching an instance. One that was only lost is met again when it comes back."""
        self._instances.clear()
        instances = self.watched.get(peer.name, {})
        removed = instances.pop(peer.epoch, None)
        if removed is not None and not instances:
            del self.watched[peer.name]
        if peer.is_replaced:
            put_newest(self._former, (peer.name, peer.epoch), peer, FORMER_MAX)
        if len(self._aliases) > FORMER_MAX:
            self._aliases = {
                own: names for own, names in self._aliases.items() if self.watched.keys() & names
            }
        self.rank.host.unwatch_peer(self.rank.node, peer)
