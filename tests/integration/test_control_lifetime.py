"""The control plane from start to close: its thread, its wake-ups, and what it leaves open."""

from __future__ import annotations

import os
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from integration.control_stage import PATIENCE_S, bodies, drops, making_planes, port_of, read

from kvpoll.runtime.control.messages import Ping
from kvpoll.runtime.control.plane import DROPPED, ControlPlane
from kvpoll.spec.source import BadInput

planes = pytest.fixture(making_planes)


# --- waiting and waking ---------------------------------------------------------------------------


def test_wake_ends_a_wait_from_any_thread(planes: Any) -> None:
    plane = planes()
    waker = threading.Timer(0.05, plane.wake)
    waker.start()
    assert plane.wait(PATIENCE_S) is True
    assert plane.receive() == []
    waker.join()
    assert plane.wait(0.0) is False, "the first wait has consumed the wake"


def test_many_wakes_before_a_wait_end_exactly_one_wait(planes: Any) -> None:
    plane = planes()
    for _ in range(100_000):  # More than a pipe holds, and none of them may block.
        plane.wake()
    assert plane.wait(PATIENCE_S) is True
    assert plane.wait(0.0) is False


def test_a_wait_times_out_unless_a_message_arrives(planes: Any) -> None:
    plane = planes("P0")
    other = planes("D0")
    assert plane.wait(0.01) is False
    other.send(plane.endpoint, "P0", 0, Ping(1))
    assert plane.wait(PATIENCE_S) is True
    assert bodies(plane.receive()) == [Ping(1)]


def test_a_second_thread_is_refused(planes: Any) -> None:
    """Two threads on one socket mixed the frames of their messages."""
    plane = planes()
    plane.receive()
    with ThreadPoolExecutor(1) as second_thread:
        calls = [
            second_thread.submit(plane.receive),
            second_thread.submit(plane.close),
            second_thread.submit(plane.send, plane.endpoint, "P0", 0, Ping(1)),
        ]
    for call in calls:
        with pytest.raises(RuntimeError, match="two threads"):
            call.result()


def test_a_plane_can_be_handed_to_another_thread(planes: Any) -> None:
    plane = planes()
    plane.send(plane.endpoint, "P0", 0, Ping(1))
    plane.hand_over()
    inbox: list[Any] = []

    def own() -> None:
        inbox.extend(read(plane, 1))
        plane.hand_over()

    loop = threading.Thread(target=own)
    loop.start()
    loop.join()
    assert bodies(inbox) == [Ping(1)]


# --- starting and closing -------------------------------------------------------------------------


def open_files() -> int:
    return len(list(Path("/proc/self/fd").iterdir()))


def test_close_leaves_no_file_and_may_be_called_twice(planes: Any) -> None:
    planes("warm").close()
    before = open_files()
    plane = planes()
    plane.send(plane.endpoint, "P0", 0, Ping(1))
    read(plane, 1)
    assert open_files() > before
    plane.close()
    plane.close()
    assert open_files() == before


def test_a_signal_handler_may_wake_what_its_thread_closes(
    planes: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """At a second SIGTERM it waited for the lock that its own thread held."""
    plane = planes()
    real_close = os.close

    def close_file_and_handle_signal(file: int) -> None:
        monkeypatch.setattr(os, "close", real_close)
        real_close(file)
        plane.wake()

    def close_plane() -> None:
        plane.close()
        plane.hand_over()

    monkeypatch.setattr(os, "close", close_file_and_handle_signal)
    closing = threading.Thread(target=close_plane, daemon=True)
    closing.start()
    closing.join(PATIENCE_S)
    assert not closing.is_alive()
    assert os.close is real_close, "the handler has run"


def test_a_closed_plane_does_nothing(planes: Any) -> None:
    plane = planes()
    plane.close()
    assert plane.send(plane.endpoint, "P0", 0, Ping(1)) is False
    assert drops(plane) == {"closed": 1}
    assert plane.receive() == []
    assert plane.wait(PATIENCE_S) is False
    plane.wake()


BAD_STARTS: dict[str, tuple[dict[str, Any], str]] = {
    "the address of another host": (
        {"host": "192.0.2.1"},
        r"^tcp://192\.0\.2\.1:0: cannot listen here: .*; give a host",
    ),
    "a port beyond the last": (
        {"port": 65_536},
        "port 65536 does not exist; choose one up to 65535, or 0",
    ),
    "a port below the first": ({"port": -1}, "port -1 does not exist; choose one"),
    "an invalid host name": ({"host": "not a host"}, "is not a host name or address; give one"),
    "every interface": ({"host": "0.0.0.0"}, "say which one to advertise"),
    "no name": ({"node": ""}, "1 to 128 characters"),
    "a name that is too long": ({"node": "P" * 129}, "1 to 128 characters"),
    "an epoch below zero": ({"epoch": -1}, "63 bits"),
    "an empty secret": ({"secret": b""}, "give 1 to 64"),
    "a secret that is too long": ({"secret": b"k" * 65}, "give 1 to 64"),
}


@pytest.mark.parametrize("settings, complaint", BAD_STARTS.values(), ids=BAD_STARTS)
def test_a_bad_start_is_one_clear_line_and_leaves_nothing(
    settings: dict[str, Any], complaint: str
) -> None:
    ControlPlane("warm", 0).close()
    before = open_files()
    with pytest.raises(BadInput, match=complaint) as caught:
        ControlPlane(**{"node": "P0", "epoch": 0, **settings})
    assert "\n" not in str(caught.value)
    assert open_files() == before


def test_a_port_that_is_taken_is_named_in_the_error(planes: Any) -> None:
    port = port_of(planes().endpoint)
    with pytest.raises(
        BadInput,
        match=f"127.0.0.1:{port}: cannot listen here: Address already in use; choose another",
    ):
        ControlPlane("P1", 0, port=port)


def test_peers_reach_a_plane_by_its_advertised_name(planes: Any) -> None:
    plane = planes("P0", host="0.0.0.0", advertise="localhost")
    other = planes("D0")
    assert plane.endpoint.startswith("tcp://localhost:")
    other.send(plane.endpoint, "P0", 0, Ping(1))
    assert bodies(read(plane, 1)) == [Ping(1)]


def test_every_drop_reason_has_a_counter_from_the_start(planes: Any) -> None:
    """A metric that appears only with the first drop cannot be alerted on."""
    assert planes().dropped == dict.fromkeys(DROPPED, 0)


def test_no_drop_reason_is_listed_twice() -> None:
    assert len(set(DROPPED)) == len(DROPPED)
