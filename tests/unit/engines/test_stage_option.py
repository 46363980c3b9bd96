"""The engine option ``stage``: only the launcher of test servers can turn it on."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from support.endpoint_stage import LAYOUT

from kvpoll.engines import options
from kvpoll.harness.cluster.child import PRELOAD
from kvpoll.harness.cluster.config import LAUNCHER
from kvpoll.harness.servers.server import IMPORTER, Server
from kvpoll.runtime import DecodeEndpoint, Settings, Sizes
from kvpoll.runtime.control.plane import ControlPlane
from kvpoll.runtime.system.own_host import own_secret
from kvpoll.spec.source import BadInput

START_LIMIT_S = 120


@pytest.fixture
def endpoint() -> Iterator[DecodeEndpoint]:
    interval_s = sys.getswitchinterval()  # `begin` lowers it
    with DecodeEndpoint(Settings(LAYOUT)) as made:
        yield made
    sys.setswitchinterval(interval_s)


class FakeServer(Server):
    def read_held(self, text: str) -> int:
        return 0


def serve(arguments: list[str]) -> None:
    """What an engine's adapter does when it starts."""
    endpoint = DecodeEndpoint(Settings(LAYOUT, name="D0"))
    options.begin([endpoint], {"stage": arguments[0]}, options.Place(Sizes()))
    time.sleep(START_LIMIT_S)  # the test ends this process sooner


def test_a_launched_server_reports_to_the_launcher(tmp_path: Path) -> None:
    # A process has one fork server. If this test starts it empty, every later ``Child`` imports
    # kvpoll by itself.
    IMPORTER.set_forkserver_preload(PRELOAD)
    with (
        closing(ControlPlane(LAUNCHER, 1, secret=own_secret())) as launcher,
        closing(FakeServer("decode", tmp_path)) as server,
    ):
        server.start(serve, [launcher.endpoint], {})
        assert launcher.wait(START_LIMIT_S), server.log.read_text(encoding="utf-8")
        [(envelope, message), *_] = launcher.receive()
        assert (envelope.node, message.kind) == ("D0", "hello")


def test_any_other_server_refuses_the_option(endpoint: DecodeEndpoint) -> None:
    with pytest.raises(BadInput, match="kvpoll run --engine"):
        options.begin([endpoint], {"stage": "tcp://127.0.0.1:1"}, options.Place(Sizes()))
