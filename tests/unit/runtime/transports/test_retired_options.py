"""Transport options of earlier releases are still accepted."""

from __future__ import annotations

import os
from typing import Any
from unittest import mock

import pytest

from kvpoll.runtime.transports import make
from kvpoll.runtime.transports.retired import accepts_retired_options

IDENTITY: Any = ("node", 1, lambda: None, lambda node, epoch: None)


@pytest.mark.parametrize(("kind", "option"), [("shm", "bytes_per_s"), ("tcp", "lanes")])
def test_a_retired_option_only_warns(kind: str, option: str) -> None:
    with pytest.warns(UserWarning, match=f"'{option}' of the {kind} transport has no effect"):
        make(kind, *IDENTITY, **{option: 2}).close()


def test_the_retired_options_of_nixl_set_the_variables_of_ucx_unless_they_are_set() -> None:
    class Nixl:
        name = "nixl"

        @accepts_retired_options
        def __init__(self) -> None: ...

    with mock.patch.dict(os.environ, {"UCX_TLS": "rc"}, clear=True):
        Nixl(net_devices="lo", tls="tcp")
        assert os.environ == {"UCX_TLS": "rc", "UCX_NET_DEVICES": "lo"}
