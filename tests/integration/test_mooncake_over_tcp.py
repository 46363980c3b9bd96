"""The way that KV takes where the real Mooncake has only TCP."""

from importlib.util import find_spec

import pytest
from support.endpoint_stage import Stage

from kvpoll.runtime.transports.mooncake import open_interfaces
from kvpoll.runtime.transports.mooncake.agent import MooncakeAgent

pytestmark = [
    pytest.mark.engines,
    pytest.mark.skipif(
        find_spec("mooncake") is None or bool(open_interfaces()),
        reason="needs Mooncake and a network namespace: make engines",
    ),
]


@pytest.mark.parametrize(
    ("options", "way", "calls"),
    [
        ({}, "sends", set()),
        ({"tcp_fallback": False}, "reads", {"read"}),
        ({"reads": True}, "reads", {"read"}),
        ({"reads": False}, "writes", {"write"}),
        ({"fence": False}, "writes", {"write"}),
    ],
)
def test_mooncake_writes_only_if_an_option_asks_for_it(monkeypatch, options, way, calls):
    made, start = set(), MooncakeAgent.start

    def recorded(agent, body, part, is_read, is_test=False):
        if not is_test:
            made.add("read" if is_read else "write")
        return start(agent, body, part, is_read, is_test)

    monkeypatch.setattr(MooncakeAgent, "start", recorded)
    with Stage(transport="mooncake", decode={"options": options}) as stage:
        stage.served()
        assert [path["way"] for path in stage.decode.health()["paths"].values()] == [way]
    assert made == calls
