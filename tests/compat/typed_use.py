"""Only for mypy: each line with a comment is a mistake that it must report with that code, and no
other line is.
"""

import kvpoll
from kvpoll import sim, testing
from kvpoll.runtime import DecodeEndpoint, PrefillEndpoint, RankGroup, Settings, Transfer, logs
from kvpoll.runtime import DecodeEndpont as Misspelled  # attr-defined
from kvpoll.runtime.control.messages import Ping
from kvpoll.runtime.hosting.host import Host
from kvpoll.runtime.transports.interface import Transport
from kvpoll.runtime.transports.tcp.transport import TcpTransport
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.decode.finder import PeerRank
from kvpoll.statemachine.ranks.host import PeerInstance


async def engine(settings: Settings, any_transfer: Transfer) -> None:
    with PrefillEndpoint(settings) as prefill, prefill.admit(1) as source:
        prefill.admit(room="abc")  # arg-type
        source.commit()  # attr-defined
        source.has_returned_pages()  # operator
        source.send([1], payload="text")  # arg-type
        prefill.health()["okay"]  # typeddict-item
    with DecodeEndpoint(settings) as decode:
        decode.admit(1)  # call-arg
        async with decode.admit(
            1,
            "host:1",
            on_poll=lambda own, poll: own.send([1]),  # attr-defined
        ) as target:
            print(target.aux().first_token)  # union-attr
        for event in RankGroup(decode, lambda mine: [mine]).step():
            event.transfer.publish([1])
            event.transfer.send([1])  # attr-defined
            print(event.kind == "done")  # comparison-overlap
    any_transfer.publish([1])  # attr-defined
    logs.to_jsn()  # attr-defined


def names_from_a_request(host: Host, peer: PeerInstance, route: PeerRank, own: Incarnation) -> None:
    host.writes.forget(peer.own_name, peer.epoch)
    host.writes.forget(peer.name, peer.epoch)  # arg-type
    host.writes.settle(route.node, route.epoch)  # arg-type
    host.transport.invite(route.node, own)  # arg-type
    host.transport.fence(peer.name, peer.epoch)  # arg-type
    host.transport.let_go(peer.name)  # arg-type
    host.plane.send(peer.address, peer.name, None, Ping(0))  # arg-type
    if host.capabilities.disconnect is not None:
        host.capabilities.disconnect(peer.name, peer.epoch)  # arg-type
    if host.capabilities.reads is not None:
        host.capabilities.reads.invite_offers(peer.name, own, 0)  # arg-type


def transport_with_plain_names(transport: TcpTransport) -> Transport:
    return transport


def simulation() -> object:
    result = sim.run("happy")
    print(result.hold)  # attr-defined
    print(result.outcome.requests + "")  # operator
    print(sim.shrink(result).violation.invariant + 1)  # operator
    print(sim.explore().counterexamples[0].step)  # attr-defined
    sim.run("happy", sed=1)  # call-arg
    sim.runn("happy")  # attr-defined
    testing.assert_hold(result)  # attr-defined
    print(kvpoll.Protocl)  # attr-defined
    return Misspelled
