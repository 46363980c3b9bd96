"""What the kvpoll processes of one user on one host share without being told: a secret, how far epochs have come, and
which lives are over.

As Jupyter does it: small files that only this user can read. Whoever can read them can do anything to the user's
processes anyway; everybody else is a stranger. Between hosts nothing is shared by itself, so there the secret is given.
"""

from __future__ import annotations

import fcntl
import hashlib
import logging
import os
import secrets
import tempfile
import time
from collections.abc import Callable
from functools import lru_cache
from pathlib import Path
from typing import IO, Final

from kvpoll.runtime.addresses import is_loopback as is_loopback
from kvpoll.spec.source import BadInput

SECRET_BYTES: Final = 32
LIVES_MAX: Final = 1024
"""So many files of lives are kept, the newest, and those of all that go on."""

_log = logging.getLogger("kvpoll.runtime")


def own_secret() -> bytes:
    """The secret of this user on this host; made when it is first asked for. Raises BadInput when there can be none."""
    try:
        return _kept("secret", lambda known: known or secrets.token_bytes(SECRET_BYTES))
    except OSError as error:
        raise BadInput(f"the secret of this host cannot be kept: {error}; give one") from None


def own_token() -> str:
    """What the user's ranks show to the user's bootstrap servers."""
    return hashlib.blake2b(own_secret(), digest_size=32, person=b"kvpoll token").hexdigest()


def next_epoch() -> int:
    """A number for the life of a process that begins: larger than all that were given here before, also when the clock
    was set back. Microseconds of the wall clock where that is more; below 2**53, exact in any JSON.
    """
    now = time.time_ns() // 1000
    try:
        return int(_kept("epoch", lambda known: b"%d" % max(now, int(known or 0) + 1)))
    except OSError as error:
        _log.warning("epoch %d is the wall clock's: what was given before cannot be kept: %s", now, error)
        return now


_lives: Final[set[IO[bytes]]] = set()
os.register_at_fork(after_in_child=lambda: [file.close() for file in _lives])  # else it keeps them from ending


def begin_life(node: str, epoch: int) -> Callable[[], None]:
    """Lock a file, which the kernel unlocks when this process has ended: by that others see it (``has_ended``). Returns
    what ends this life sooner. Where no file can be kept, nobody sees anything.
    """
    try:
        path = _life(node, epoch)
        for old in sorted(path.parent.iterdir())[:-LIVES_MAX]:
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
    """Is this life over? False also where nobody can know: its file is not here, since it ran on another host, or in a
    container with files of its own.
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
    """The file of a life under this very kernel: of others a lock says nothing, and hosts may share a home."""
    folder = _folder() / "lives"
    folder.mkdir(mode=0o700, exist_ok=True)
    boot = Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii")
    return folder / f"{epoch:020}-{hashlib.blake2b(f'{boot}{node}'.encode(), digest_size=16).hexdigest()}"


def _kept(name: str, change: Callable[[bytes], bytes]) -> bytes:
    """What a file holds after this change, which no other process comes between."""
    path = _folder() / name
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
    """Where the files are: with the user's other state, or in the temporary folder where there is no home."""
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
    raise BadInput(f"{state}: nothing can be kept there; name a folder of yours in XDG_STATE_HOME, or give a secret")


def _require_own(path: Path) -> None:
    found = path.lstat()
    if found.st_uid != os.geteuid() or found.st_mode & 0o077:
        raise BadInput(f"{path}: others can read or change it; remove it, and it will be made anew")
