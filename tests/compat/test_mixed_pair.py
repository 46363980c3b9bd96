"""An endpoint of an earlier release and one of today, each in its own process, in both roles."""

from __future__ import annotations

import json
from contextlib import ExitStack
from importlib.util import find_spec
from pathlib import Path

import pytest
from support import processes
from support.release_source import COMMITS, unpacked

import kvpoll
from kvpoll.runtime import BootstrapServer, DecodeEndpoint, KVPoll, Layout, Settings
from kvpoll.spec.protocol import load

RANK = Path(__file__).with_name("mixed_rank.py")
ROLES = ("prefill", "decode")
RECEIVERS = {"Metadata": "prefill", "Status": "decode"}

CASES = [
    *[
        (commit, old, kind, "none")
        for commit in COMMITS
        for old in ROLES
        for kind in ("tcp", "shm")
    ],
    *[("64d13b9", old, "tcp", message) for old in ROLES for message in RECEIVERS],
    ("64d13b9", "decode", "tcp", "until Metadata"),
    ("64d13b9", "prefill", "tcp", "until Status"),
    *[
        pytest.param(commit, old, kind, "none", marks=pytest.mark.engines)
        for commit, kinds in {
            "5966bdc": ("nixl", "mooncake", "nixl mapped"),
            "8503b66d": ("nixl", "mooncake"),
            "69f41d4e": ("nixl", "mooncake"),
            "2c7cb269": ("nixl", "mooncake"),
            "8c2897ef": ("nixl", "mooncake"),
            "de251cf4": ("nixl", "mooncake"),
            "04520b63": ("nixl", "mooncake"),
        }.items()
        for old in ROLES
        for kind in kinds
    ],
]
"""(release, its role, transport, loss). 64d13b9 does not notice that all first frames of a channel
are lost.
"""


@pytest.fixture
def released(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Each release is unpacked and compiled once."""
    if not (folder := tmp_path_factory.getbasetemp() / request.param).exists():
        folder.mkdir()
        unpacked(request.param, folder)
    return folder / "src"


@pytest.mark.slow
@pytest.mark.parametrize(("released", "old", "transport", "loss"), CASES, indirect=["released"])
def test_requests_succeed_and_fail_alike_on_both_sides(
    released: Path, old: str, transport: str, loss: str
) -> None:
    if transport not in ("tcp", "shm") and find_spec("mooncake") is None:
        pytest.skip("needs NIXL and Mooncake: make engines")
    message, protocol = loss.removeprefix("until "), load()
    transport, _, mapped = transport.partition(" ")
    environment = {"UCX_TLS": "tcp,sm"} if mapped else {}  # where two of today would read
    with ExitStack() as stack:
        server = stack.enter_context(
            BootstrapServer(protocol, protocol.profile("reference"), port=0)
        )
        ranks = {}
        for role in ROLES:
            own_loss = loss if RECEIVERS.get(message) == role else "none"
            command = processes.python(RANK, role, server.address, transport, own_loss)
            variables = environment | ({"PYTHONPATH": released} if role == old else {})
            # UCX reads its variables when it is loaded, so only kvpoll's own transports can start
            # in a fork.
            is_forked = role != old and transport in ("tcp", "shm")
            ranks[role] = stack.enter_context(
                processes.Process(command, variables=variables, forked=is_forked)
            )
        for role, rank in ranks.items():
            assert json.loads(rank.read_line()).startswith(str(released)) == (role == old)

        for number, (poll, failure) in enumerate(
            [("Success", None), ("Failed", "prefill_abort"), ("Success", None)]
        ):
            for rank in ranks.values():
                rank.write_line()
            found = {role: json.loads(rank.read_line()) for role, rank in ranks.items()}
            for each in found.values():
                assert (each["poll"], each["failure"], each["is_free"], each["defects"]) == (
                    poll,
                    failure,
                    True,
                    [],
                )
            assert found["decode"]["seconds"] < 10, (
                "a loss is repaired by a heartbeat, not by a timeout"
            )
            assert failure or (found["decode"]["token"], found["decode"]["is_whole"]) == (
                number,
                True,
            )
        assert loss == "none" or message in found[RECEIVERS[message]]["lost"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("released", "version"), [("64d13b9", "0.1.0"), ("5966bdc", "0.2.0")], indirect=["released"]
)
def test_a_refusal_by_an_older_prefill_names_both_releases(released: Path, version: str) -> None:
    layout = Layout((0, 1), pages=8, page_tokens=4, heads=2, head_dim=32, rows=4)
    with (
        BootstrapServer(load(), load().profile("reference"), port=0) as server,
        DecodeEndpoint(Settings(layout)) as decode,
    ):
        command = processes.python(RANK, "prefill", server.address, "shm", "none")
        with processes.Process(command, variables={"PYTHONPATH": released}) as prefill:
            prefill.write_line()
            transfer = decode.admit(7, server.address)
            transfer.wait(KVPoll.WaitingForInput, timeout_s=30)
            transfer.publish([1, 2])
            assert transfer.wait(timeout_s=30) == KVPoll.Failed
        assert transfer.failure.endswith(
            f"(prefill runs kvpoll {version}, decode {kvpoll.__version__})"
        )
