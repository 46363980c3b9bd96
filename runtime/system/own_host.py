"""State that the kvpoll processes of one user on one host share: a secret, the latest epoch, who
has exited, and the ports that were in use.

As in Jupyter, it is kept in small files that only this user can read. Anyone who can read them
already controls the user's processes. Nothing is shared between hosts, so there the secret must be
configured.
"""

from __future__ import annotations

import fcntl
import hashlib
import logging
import os
import secrets
import tempfile
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import IO, Final

from kvpoll.runtime.system import clock
from kvpoll.spec.source import BadInput

SECRET_BYTES: Final = 32
LIVES_MAX: Final = 1024
"""How many of the newest lock files are kept, besides those of running instances."""

PORTS_MAX: Final = 64
"""How many of the latest ports are kept: two each for four starts of a server with eight ranks."""

SHARED_MEMORY = Path("/dev/shm")

_log = logging.getLogger("kvpoll.runtime")


def own_secret() -> bytes:
    """Return this user's secret on this host, which is created on first use. Raises BadInput if it
    cannot be stored.
    """
    try:
        return _kept("secret", lambda known: known or secrets.token_bytes(SECRET_BYTES))
    except OSError as error:
        raise BadInput(f"the secret of this host cannot be kept: {error}; give one") from None


def own_token() -> str:
    """Return the default bearer token of this user's bootstrap servers, derived from
    ``own_secret``.
    """
    return hashlib.blake2b(own_secret(), digest_size=32, person=b"kvpoll token").hexdigest()


def next_epoch() -> int:
    """Return an epoch for a new process instance, larger than all earlier ones here even if the
    clock was set back.

    It is at least the wall clock in microseconds, and below 2**53, so any JSON parser keeps it
    exact.
    """
    now = clock.calendar_us()
    try:
        return int(_kept("epoch", lambda known: b"%d" % max(now, int(known or 0) + 1)))
    except OSError as error:
        _log.warning(
            "epoch %d is the wall clock's: what was given before cannot be kept: %s", now, error
        )
        return now


def recent_ports() -> set[int]:
    """Return the ports that ``remember_ports`` has recorded on this host."""
    return _update_ports(adding=())


def remember_ports(ports: Collection[int]) -> None:
    """Record that these ports are in use. Does nothing if no file can be kept."""
    _update_ports(adding=ports)


def _update_ports(adding: Collection[int]) -> set[int]:
    """Add ports to both records, and return all that these now have.

    The second record is in ``SHARED_MEMORY``. A container that restarts in its pod, or that shares
    the host's IPC, keeps that folder and its address, but loses its home.
    """

    def add(known: bytes) -> bytes:
        former = [port for port in _ports_in(known) if port not in adding]
        latest = [*former, *adding][-PORTS_MAX:]
        return " ".join(map(str, latest)).encode()

    ports: set[int] = set()
    for find_folder in (_folder, _shared_memory_folder):
        with suppress(OSError, BadInput):
            ports.update(_ports_in(_kept("ports", add, find_folder())))
    return ports


def _ports_in(record: bytes) -> list[int]:
    return [int(word) for word in record.split() if word.isdigit()]


_lives: Final[set[IO[bytes]]] = set()
# else the child holds the locks
os.register_at_fork(after_in_child=lambda: [file.close() for file in _lives])


def begin_life(node: str, epoch: int) -> Callable[[], None]:
    """Lock a file that the kernel unlocks when this process exits, which ``has_ended`` detects in
    other processes.

    Returns a function that unlocks it sooner. If the file cannot be created, the exit is not
    detectable.
    """
    try:
        path = _life(node, epoch)
        # Sorting a full folder as paths takes several times as long as all the rest of an
        # endpoint's start.
        for name in sorted(os.listdir(path.parent))[:-LIVES_MAX]:  # noqa: PTH208
            old = path.parent / name
            if _is_unlocked(old):
                old.unlink(missing_ok=True)
        file = path.open("a+b", 0)
        fcntl.flock(file, fcntl.LOCK_SH)
    except (OSError, BadInput):
        return lambda: None
    _lives.difference_update([former for former in list(_lives) if former.closed])
    _lives.add(file)
    return file.close


def has_ended(node: str, epoch: int) -> bool:
    """Whether this instance has provably exited. False if its lock file is not here, as when it ran
    on another host or in a container with its own files.
    """
    try:
        return _is_unlocked(_life(node, epoch))
    except (OSError, BadInput):
        return False


def _is_unlocked(path: Path) -> bool:
    try:
        with path.open("r+b", 0) as file:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        return False
    return True


@lru_cache(LIVES_MAX)
def _life(node: str, epoch: int) -> Path:
    """The lock file of an instance. Its name covers the boot id: locks are per kernel, and hosts
    may share a home.
    """
    folder = _folder() / "lives"
    folder.mkdir(mode=0o700, exist_ok=True)
    boot = Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii")
    return (
        folder
        / f"{epoch:020}-{hashlib.blake2b(f'{boot}{node}'.encode(), digest_size=16).hexdigest()}"
    )


def _kept(name: str, change: Callable[[bytes], bytes], folder: Path | None = None) -> bytes:
    """Update a file's contents under an exclusive lock, and return the new contents."""
    path = (folder or _folder()) / name
    with os.fdopen(os.open(path, os.O_RDWR | os.O_CREAT, 0o600), "r+b") as file:
        _require_own(path)
        fcntl.flock(file, fcntl.LOCK_EX)
        before = file.read()
        after = change(before)
        if after != before:
            file.seek(0)
            file.truncate()
            file.write(after)
    return after


def _folder() -> Path:
    """Where the files are: with the user's other state, or in the temporary folder where there is
    no home.
    """
    state = Path(os.environ.get("XDG_STATE_HOME") or "~/.local/state")
    for folder in (state / "kvpoll", Path(tempfile.gettempdir()) / f"kvpoll-{os.geteuid()}"):
        try:
            folder = folder.expanduser()
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        except (OSError, RuntimeError):
            continue
        if os.access(folder, os.W_OK):
            _require_own(folder)
            return folder
    raise BadInput(
        f"{state}: nothing can be kept there; name a folder of yours in XDG_STATE_HOME, "
        "or give a secret"
    )


def _shared_memory_folder() -> Path:
    folder = SHARED_MEMORY / f"kvpoll-{os.geteuid()}"
    folder.mkdir(mode=0o700, exist_ok=True)
    _require_own(folder)
    return folder


def _require_own(path: Path) -> None:
    found = path.lstat()
    if found.st_uid != os.geteuid() or found.st_mode & 0o077:
        raise BadInput(f"{path}: others can read or change it; remove it, and it will be made anew")
