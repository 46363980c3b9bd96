"""Before it serves, a decode rank checks that a prefill engine fits it."""

import dataclasses

import pytest

from kvpoll.runtime import BootstrapServer, DecodeEndpoint, Layout, PrefillEndpoint, Settings
from kvpoll.spec.protocol import load
from kvpoll.spec.source import BadInput

layout = Layout(layers=(0,), pages=4, page_tokens=4, heads=1, head_dim=8, rows=2)
other = dataclasses.replace(layout, head_dim=16)
with (
    BootstrapServer(load(), load().profile("reference"), port=0) as server,
    PrefillEndpoint(Settings(layout, bootstrap=server.address)) as prefill,
):
    prefill.wait_registered(60)
    with DecodeEndpoint(Settings(layout)) as decode:
        decode.check(server.address)
    with DecodeEndpoint(Settings(other)) as decode, pytest.raises(BadInput):
        decode.check(server.address)
