"""An endpoint of an earlier release and one of today, each in its own process, in both roles."""

from __future__ import annotations

import json
from contextlib import ExitStack
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
from support import processes
from support.release_source import COMMITS, LAST_COMMIT, LAST_VERSION, unpacked

import kvpoll
from kvpoll.runtime import BootstrapServer, DecodeEndpoint, KVPoll, Layout, Settings
from kvpoll.runtime.hosting.releases import OLDEST_PEER
from kvpoll.spec.protocol import load
from kvpoll.spec.source import BadInput

RANK = Path(__file__).with_name("mixed_rank.py")
ROLES = ("prefill", "decode")
RECEIVERS = {"Metadata": "prefill", "Status": "decode"}
LIBRARIES = ("nixl", "mooncake", "nixl mapped")

CASES = [
    *[(old, kind, "none") for old in ROLES for kind in ("tcp", "shm")],
    *[(old, "tcp", message) for old in ROLES for message in RECEIVERS],
    ("decode", "tcp", "until Metadata"),
    *[(old, "tcp", loss) for old in ROLES for loss in ("Command", "until Command")],
    *[
        pytest.param(old, kind, "none", marks=pytest.mark.engines)
        for old in ROLES
        for kind in LIBRARIES
    ],
]
"""(the role of the last release, transport, loss). Today's rank loses the Command, a Hello."""

REFUSED = {
    commit: f"0.{minor}.0" for minor, commit in enumerate(COMMITS, start=1) if commit != LAST_COMMIT
} | {"64d13b9": "0.1.0 or older", "fe572e7": "0.1.0 or older"}


@pytest.fixture
def released(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Each release is unpacked and compiled once."""
    if not (folder := tmp_path_factory.getbasetemp() / request.param).exists():
        folder.mkdir()
        unpacked(request.param, folder)
    return folder / "src"


def start_pair(
    stack: ExitStack, released: Path, old: str, transport: str, loss: str = "none"
) -> dict[str, processes.Process]:
    """Start a bootstrap server, and return the process of each role."""
    if transport in LIBRARIES and find_spec("mooncake") is None:
        pytest.skip("needs NIXL and Mooncake: make engines")
    protocol = load()
    transport, _, mapped = transport.partition(" ")
    environment = {"UCX_TLS": "tcp,sm"} if mapped else {}  # where decode would read
    server = stack.enter_context(BootstrapServer(protocol, protocol.profile("reference"), port=0))
    ranks = {}
    for role in ROLES:
        own_loss = loss if loser(old, loss) == role else "none"
        command = processes.python(RANK, role, server.address, transport, own_loss)
        variables = environment | ({"PYTHONPATH": released} if role == old else {})
        # UCX reads its variables when it is loaded, so only kvpoll's own transports can start in a
        # fork.
        is_forked = role != old and transport in ("tcp", "shm")
        ranks[role] = stack.enter_context(
            processes.Process(command, variables=variables, forked=is_forked)
        )
    for role, rank in ranks.items():
        assert json.loads(rank.read_line()).startswith(str(released)) == (role == old)
    return ranks


def loser(old: str, loss: str) -> str:
    """Return the role that loses a message."""
    return RECEIVERS.get(loss.removeprefix("until "), other(old))


def other(role: str) -> str:
    return "decode" if role == "prefill" else "prefill"


def serve(ranks: dict[str, processes.Process]) -> dict[str, Any]:
    """Give both ranks a request, and return their results."""
    for rank in ranks.values():
        rank.write_line()
    return {role: json.loads(rank.read_line()) for role, rank in ranks.items()}


@pytest.mark.slow
@pytest.mark.parametrize("released", [LAST_COMMIT], indirect=True)
@pytest.mark.parametrize(("old", "transport", "loss"), CASES)
def test_requests_succeed_and_fail_alike_on_both_sides(
    released: Path, old: str, transport: str, loss: str
) -> None:
    with ExitStack() as stack:
        ranks = start_pair(stack, released, old, transport, loss)
        for number, (poll, failure) in enumerate(
            [("Success", None), ("Failed", "prefill_abort"), ("Success", None)]
        ):
            found = serve(ranks)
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
        assert loss == "none" or loss.removeprefix("until ") in found[loser(old, loss)]["lost"]


def test_the_oldest_peer_is_the_previous_minor_release() -> None:
    major, minor = map(int, kvpoll.__version__.split(".")[:2])
    last = tuple(map(int, LAST_VERSION.split(".")[:2]))
    assert ((major, minor - 1) if minor else last) == OLDEST_PEER


def refusal(old: str, commit: str) -> str:
    """Return the start of the reason. None of these prefills has registered its release."""
    version = REFUSED[commit] if old == "decode" else "0.9 or older"
    return (
        f"{old} runs kvpoll {version}, and {other(old)} {kvpoll.__version__}, "
        f"which needs 0.10.0 or later; upgrade {old}"
    )


@pytest.mark.slow
@pytest.mark.parametrize("old", ROLES)
@pytest.mark.parametrize(
    ("released", "transport"),
    [
        *((commit, "tcp") for commit in REFUSED),
        ("508f5cee", "shm"),
        ("64d13b9", "shm"),
        *(pytest.param("508f5cee", kind, marks=pytest.mark.engines) for kind in LIBRARIES),
    ],
    indirect=["released"],
)
def test_an_older_release_is_refused_before_kv_moves(
    released: Path, old: str, transport: str
) -> None:
    expected = f"wrong_version: {refusal(old, released.parent.name)}"
    with ExitStack() as stack:
        found = serve(start_pair(stack, released, old, transport))
    for each in found.values():
        assert (each["poll"], each["is_free"], each["defects"]) == ("Failed", True, [])
        assert each["failure"].removesuffix(" and its bootstrap server") == expected
    assert found["decode"]["is_untouched"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "released", ["64d13b9", "8503b66d", "508f5cee", LAST_COMMIT], indirect=True
)
def test_check_refuses_the_same_prefills(released: Path) -> None:
    layout = Layout((0, 1), pages=8, page_tokens=4, heads=2, head_dim=16, rows=4, weights="test")
    with (
        BootstrapServer(load(), load().profile("reference"), port=0) as server,
        DecodeEndpoint(Settings(layout, numbers={"http_timeout_s": 2})) as decode,
    ):
        command = processes.python(RANK, "prefill", server.address, "shm", "none")
        with processes.Process(command, variables={"PYTHONPATH": released}) as prefill:
            prefill.read_line()
            if released.parent.name == LAST_COMMIT:
                decode.check(server.address)
            else:
                with pytest.raises(BadInput, match=refusal("prefill", released.parent.name)):
                    decode.check(server.address)


@pytest.mark.slow
@pytest.mark.parametrize("released", [LAST_COMMIT], indirect=True)
def test_a_refusal_by_an_older_prefill_names_both_releases(released: Path) -> None:
    layout = Layout((0, 1), pages=8, page_tokens=4, heads=2, head_dim=32, rows=4, weights="test")
    with (
        BootstrapServer(load(), load().profile("reference"), port=0) as server,
        DecodeEndpoint(Settings(layout, skip_checks=["prompt"])) as decode,
    ):
        command = processes.python(RANK, "prefill", server.address, "shm", "none")
        with processes.Process(command, variables={"PYTHONPATH": released}) as prefill:
            prefill.write_line()
            transfer = decode.admit(7, server.address)
            transfer.wait(KVPoll.WaitingForInput, timeout_s=30)
            transfer.publish([1, 2])
            assert transfer.wait(timeout_s=30) == KVPoll.Failed
        assert transfer.failure.endswith(
            f"(prefill runs kvpoll {LAST_VERSION}, decode {kvpoll.__version__})"
        )
