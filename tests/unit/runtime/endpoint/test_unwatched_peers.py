"""A rank answers the heartbeats of a process that it does not watch, and keeps nothing for it."""

from contextlib import closing

from support.endpoint_stage import LAYOUT
from support.waiting import until

from kvpoll.runtime import DecodeEndpoint, Settings
from kvpoll.runtime.control.messages import Ping, Pong
from kvpoll.runtime.control.plane import ControlPlane
from kvpoll.runtime.hosting import peer_watch


def test_the_channel_of_the_answers_is_closed_when_the_heartbeats_end(monkeypatch):
    monkeypatch.setattr(peer_watch, "LINGER_S", 0.1)
    settings = Settings(LAYOUT, secret=b"shared", numbers={"heartbeat_interval_s": 0.2})
    with (
        DecodeEndpoint(settings) as decode,
        closing(ControlPlane("P", 1, "127.0.0.1", 0, secret=b"shared")) as prefill,
    ):
        plane = decode.host.plane

        def answers():
            prefill.send(plane.endpoint, decode.node, None, Ping(1))
            return prefill.receive()

        _, answer = until(answers, "an answer")[0]
        assert answer == Pong(1)
        until(lambda: not plane._channels, "the end of the channel")
