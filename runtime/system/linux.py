"""Linux calls and constants that some builds of Python lack.

Python has only what the C library that it was built against had. Portable builds (conda-forge, uv)
use a very old one, so they lack names that every current kernel supports. The values here are the
kernel's and never change.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import mmap
import os
import platform
import socket
import struct
import sys
from pathlib import Path
from typing import Final

CLONE_NEWUSER, CLONE_NEWNET = 0x1000_0000, 0x4000_0000
SIOCSIFFLAGS, IFF_UP, IFF_LOOPBACK = 0x8914, 0x1, 0x8
MFD_CLOEXEC: Final[int] = getattr(os, "MFD_CLOEXEC", 1)
MFD_ALLOW_SEALING: Final[int] = getattr(os, "MFD_ALLOW_SEALING", 2)
F_ADD_SEALS: Final[int] = getattr(fcntl, "F_ADD_SEALS", 1033)
F_GET_SEALS: Final[int] = getattr(fcntl, "F_GET_SEALS", 1034)
F_SEAL_SEAL: Final[int] = getattr(fcntl, "F_SEAL_SEAL", 1)
F_SEAL_SHRINK: Final[int] = getattr(fcntl, "F_SEAL_SHRINK", 2)
F_SEAL_GROW: Final[int] = getattr(fcntl, "F_SEAL_GROW", 4)
MADV_POPULATE_WRITE: Final[int] = getattr(mmap, "MADV_POPULATE_WRITE", 23)
SO_PROTOCOL: Final[int] = getattr(socket, "SO_PROTOCOL", 38)
TCP_USER_TIMEOUT: Final[int] = getattr(socket, "TCP_USER_TIMEOUT", 18)

_MEMFD_CREATE: Final = {"x86_64": 319, "aarch64": 279, "riscv64": 279, "ppc64le": 360, "s390x": 350}
"""The number of the system call in a 64-bit process, for a C library without a wrapper (glibc
before 2.27).
"""

_libc = ctypes.CDLL(None, use_errno=True)


def memfd_create(name: str, flags: int = MFD_CLOEXEC) -> int:
    """``os.memfd_create`` on every build: the descriptor of a new anonymous file.
    Raises OSError.
    """
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name, flags)
    if hasattr(_libc, "memfd_create"):
        file: int = _libc.memfd_create(os.fsencode(name), ctypes.c_uint(flags))
    elif platform.machine() in _MEMFD_CREATE and sys.maxsize > 2**32:
        number = ctypes.c_long(_MEMFD_CREATE[platform.machine()])
        file = _libc.syscall(number, os.fsencode(name), ctypes.c_ulong(flags))
    else:
        raise OSError(
            errno.ENOSYS, f"the C library has no memfd_create, which {platform.machine()} needs"
        )
    if file < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return file


def leave_network() -> None:
    """Move this process into a new network namespace that has only loopback. Raises OSError if that
    is not permitted.

    Without root this needs a user namespace, which only a process with one thread can enter.
    """
    libc, user, group = ctypes.CDLL(None, use_errno=True), os.getuid(), os.getgid()
    if libc.unshare(CLONE_NEWNET):
        if libc.unshare(CLONE_NEWUSER | CLONE_NEWNET):
            raise OSError(
                ctypes.get_errno(),
                f"cannot create a network namespace: {os.strerror(ctypes.get_errno())}",
            )
        for name, text in (
            ("setgroups", "deny"),
            ("uid_map", f"0 {user} 1"),
            ("gid_map", f"0 {group} 1"),
        ):
            Path("/proc/self", name).write_text(text, encoding="ascii")
    with socket.socket() as control:
        fcntl.ioctl(control, SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", IFF_UP | IFF_LOOPBACK))
