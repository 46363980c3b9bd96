"""Gives a process a private view of the disk, so that no case finds the files of another.

A connector may write from native code too. So the folders that it may write to get overlays in a
mount namespace, whose changes are kept in memory. They vanish with the process.
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import os
import sys
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

CLONE_NEWNS, MS_BIND, MS_REC, MS_PRIVATE, MNT_DETACH = 0x20000, 0x1000, 0x4000, 0x40000, 2
USUAL: Final = ("/tmp", "/var/tmp", "/dev/shm", "~/.cache", ".")
_libc: Final = ctypes.CDLL(None, use_errno=True)


class Disk:
    """The overlays of this process and its forks. If the kernel allows none, the disk is shared,
    with a warning.

    named: the paths that the tested code may write to, besides the ``USUAL`` ones. They need not
    exist.
    """

    def __init__(self, named: Iterable[str] = ()) -> None:
        self._store = Path(tempfile.mkdtemp(prefix="disk-"))
        self._folders = _outermost([*USUAL, tempfile.gettempdir(), *named])
        self._covered: list[Path] = []
        self._depth = 0
        # logs
        self._inherited = {
            int(each.name) for each in list(Path("/proc/self/fd").iterdir()) if each.is_file()
        }
        with self.scratch():
            self._folders, is_private = (
                list(self._covered),
                any(map(self._store.is_relative_to, self._covered)),
            )
        if not is_private:
            print(
                "kvpoll: cannot mount an overlay here, so cases share the files that they write",
                file=sys.stderr,
            )

    def branch(self, kept: str = "") -> None:
        """From now on, no other process sees what this one writes. It still sees what it or its
        parent has written.

        kept: a folder that stays shared.
        """
        if (
            not self._folders
            or _libc.unshare(CLONE_NEWNS)
            or not _mount("none", "/", "", MS_REC | MS_PRIVATE)
        ):
            return
        here, files = Path.cwd(), list(self._written_files())
        self._uncover()  # the kernel stacks only two overlays, and a container's root is one
        if not self._depth and not _mount("tmpfs", self._store, "tmpfs"):
            return
        self._depth += 1
        (layer := self._store / str(self._depth)).mkdir(exist_ok=True)
        _mount("tmpfs", layer, "tmpfs")
        os.chdir(self._store)  # an overlay is about to hide this path
        if kept:
            Path("kept").mkdir()
            _mount(kept, "kept", "", MS_BIND)
        for number, folder in enumerate(self._folders):
            upper, *lower = (f"{depth}/{number}" for depth in range(self._depth, 0, -1))
            Path(upper).mkdir()
            Path(f"{upper}-work").mkdir()
            layers = ":".join([*lower, str(folder)])
            options = f"lowerdir={layers},upperdir={upper},workdir={upper}-work,userxattr"
            if _mount("overlay", folder, "overlay", 0, options):
                self._covered.append(folder)
        if kept:
            _mount("kept", kept, "", MS_BIND)
        os.chdir(here)
        for descriptor, path in files:
            _reopen(descriptor, path)

    @contextlib.contextmanager
    def scratch(self) -> Iterator[None]:
        """Discard what this block writes, except in a new temporary folder, whose files cached
        objects may need.
        """
        before, here, kept = tempfile.tempdir, Path.cwd(), tempfile.mkdtemp()
        try:
            self.branch(kept)
            tempfile.tempdir = kept
            yield
        finally:
            self._uncover()
            if self._depth:
                _libc.umount2(bytes(self._store), MNT_DETACH)
            tempfile.tempdir, self._depth = before, 0
            os.chdir(here)

    def _uncover(self) -> None:
        while self._covered:
            _libc.umount2(bytes(self._covered.pop()), MNT_DETACH)

    def _written_files(self) -> Iterator[tuple[int, Path]]:
        """The files that have been opened for writing under the present overlays."""
        for link in list(Path("/proc/self/fd").iterdir()) if self._covered else ():
            with contextlib.suppress(OSError):
                path, descriptor = link.readlink(), int(link.name)
                is_covered = path.is_file() and any(map(path.is_relative_to, self._covered))
                is_written = is_covered and fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE
                if is_written and descriptor not in self._inherited:
                    yield descriptor, path


def _outermost(paths: Iterable[str]) -> list[Path]:
    """Existing folders that contain these paths. None contains another, or a mount, which an
    overlay would hide.
    """
    mounts = Path("/proc/self/mounts").read_text(encoding="utf-8", errors="replace").splitlines()
    resolved = [Path(os.path.expanduser(each)).resolve() for each in paths]  # noqa: PTH111  # there may be no home
    found = {next(filter(os.path.isdir, (each, *each.parents))) for each in resolved}
    found -= {parent for line in mounts for parent in Path(line.split()[1]).parents}
    return sorted(each for each in found if found.isdisjoint(each.parents))


def _mount(source: str, target: Path | str, kind: str, flags: int = 0, options: str = "") -> bool:
    return not _libc.mount(
        *map(os.fsencode, (source, target, kind)), ctypes.c_ulong(flags), os.fsencode(options)
    )


def _reopen(descriptor: int, path: Path) -> None:
    """Make an open file refer to the copy in the newest overlay."""
    copy = os.open(path, fcntl.fcntl(descriptor, fcntl.F_GETFL))
    os.lseek(copy, os.lseek(descriptor, 0, os.SEEK_CUR), os.SEEK_SET)
    os.dup2(copy, descriptor)
    os.close(copy)
