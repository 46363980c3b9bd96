"""Checks a control plane's settings, and applies them to its sockets."""

from __future__ import annotations

import hashlib
import re
from typing import Final

import zmq
from zmq.utils import z85

from kvpoll.runtime.control.messages import (
    ENDPOINT,
    NAME_CHARS_MAX,
)
from kvpoll.spec.source import BadInput

SECRET_BYTES_MAX: Final = 64
MAIN_THREAD: Final = 0b01
NAMES_THREAD: Final = 0b10
"""The masks of ZeroMQ's two I/O threads."""

is_endpoint = re.compile(ENDPOINT).match


def key_pair(secret: bytes) -> tuple[bytes, bytes]:
    """Derive the public and the private key from the secret. Neither is ever disclosed."""
    private = z85.encode(hashlib.blake2b(secret, digest_size=32, person=b"kvpoll control").digest())
    return zmq.curve_public(private), private


def configure_socket(
    socket: zmq.Socket[bytes], keys: tuple[bytes, bytes] | None, resolves_names: bool = False
) -> None:
    """Set the options of both socket types: the cluster's keys, no lingering, and TCP and ZMTP
    keep-alives. The keep-alives are slower than any failure detector; they only free the
    connections of dead peers.
    """
    if keys is not None:
        socket.setsockopt(zmq.CURVE_PUBLICKEY, keys[0])
        socket.setsockopt(zmq.CURVE_SECRETKEY, keys[1])
    for option, value in (
        # A lookup blocks its I/O thread, and any bootstrap server can list a name that is slow.
        (zmq.AFFINITY, NAMES_THREAD if resolves_names else MAIN_THREAD),
        (zmq.LINGER, 0),
        (zmq.TCP_KEEPALIVE, 1),
        (zmq.TCP_KEEPALIVE_IDLE, 30),
        (zmq.TCP_KEEPALIVE_INTVL, 10),
        (zmq.TCP_KEEPALIVE_CNT, 3),
        (zmq.HEARTBEAT_IVL, 10_000),
        (zmq.HEARTBEAT_TIMEOUT, 30_000),
    ):
        socket.setsockopt(option, value)


def check_settings(
    node: str, epoch: int, secret: bytes | None, host: str, port: int, advertise: str | None
) -> None:
    """Raise BadInput for the first argument of a control plane that is invalid."""
    for is_wrong, problem in (
        (
            not 0 < len(node) <= NAME_CHARS_MAX,
            f"a node name must have 1 to {NAME_CHARS_MAX} characters; shorten it",
        ),
        (not 0 <= epoch < 2**63, f"epoch {epoch} must have 63 bits; count from 0"),
        (isinstance(secret, str), "the secret is text; give bytes, such as secret.encode()"),
        (
            secret is not None and not 0 < len(secret) <= SECRET_BYTES_MAX,
            f"the secret has {len(secret or b'')} bytes; give 1 to {SECRET_BYTES_MAX}",
        ),
        (
            not 0 <= port < 65_536,
            f"port {port} does not exist; choose one up to 65535, or 0 for any",
        ),
        (
            host in ("0.0.0.0", "::", "*") and advertise is None,
            f"host {host} is no address to answer to; say which one to advertise",
        ),
        (
            not is_endpoint(zmq_endpoint(advertise or host, 1)),
            f"{advertise or host!r} is not a host name or address; give one",
        ),
    ):
        if is_wrong:
            raise BadInput(f"control plane of {node}: {problem}")


def zmq_endpoint(host: str, port: int | str) -> str:
    """Return an address as ZeroMQ writes it."""
    return f"tcp://[{host}]:{port}" if ":" in host else f"tcp://{host}:{port}"
