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

# From <sched.h> and <sys/mount.h>.
CLONE_NEWNS: Final = 0x20000
MS_BIND: Final = 0x1000
MS_REC: Final = 0x4000
MS_PRIVATE: Final = 0x40000
MNT_DETACH: Final = 2

USUAL: Final = ("/tmp", "/var/tmp", "/dev/shm", "~/.cache", ".")
"""The folders that any connector may write to."""

OPEN_FILES: Final = Path("/proc/self/fd")

_libc: Final = ctypes.CDLL(None, use_errno=True)


class Disk:
    """The overlays of this process and its forks.

    If the kernel allows no overlay, the disk is shared, with a warning.

    named: the paths that the tested code may write to, besides the ``USUAL`` ones. They need not
    exist.
    """

    def __init__(self, named: Iterable[str] = ()) -> None:
        self._store = Path(tempfile.mkdtemp(prefix="disk-"))  # Where the layers are mounted.
        self._folders = _outermost([*USUAL, tempfile.gettempdir(), *named])
        self._covered: list[Path] = []  # The folders that have an overlay now.
        self._depth = 0  # How many layers each overlay has above the real folder.
        # Files that are already open, such as logs, stay shared.
        self._inherited = {int(link.name) for link in list(OPEN_FILES.iterdir()) if link.is_file()}
        with self.scratch():
            # A trial shows which folders can have an overlay.
            self._folders = list(self._covered)
            is_private = self._is_covered(self._store)
        if not is_private:
            print(
                "kvpoll: cannot mount an overlay here, so cases share the files that they write",
                file=sys.stderr,
            )

    def branch(self, kept: str = "") -> None:
        """Hide from other processes what this one writes from now on.

        It still sees what it or its parent has written. kept: a folder that stays shared.
        """
        if not self._folders or not _enter_mount_namespace():
            return
        working_folder = Path.cwd()
        written_files = list(self._written_files())
        # The kernel stacks only two overlays, and a container's root is one. So replace ours by
        # one with more layers.
        self._uncover()
        if not self._depth and not _mount("tmpfs", self._store, "tmpfs"):
            return
        self._depth += 1
        layer = self._store / str(self._depth)
        layer.mkdir(exist_ok=True)
        _mount("tmpfs", layer, "tmpfs")
        # An overlay is about to hide the store's path, so the paths below are relative to it.
        os.chdir(self._store)
        if kept:
            Path("kept").mkdir()
            _mount(kept, "kept", flags=MS_BIND)
        for number, folder in enumerate(self._folders):
            self._cover(number, folder)
        if kept:
            _mount("kept", kept, flags=MS_BIND)
        os.chdir(working_folder)
        for descriptor, path in written_files:
            _reopen(descriptor, path)

    @contextlib.contextmanager
    def scratch(self) -> Iterator[None]:
        """Discard what this block writes, except in a new temporary folder.

        Objects that the block caches may need the files in that folder later.
        """
        former_tempdir = tempfile.tempdir
        working_folder = Path.cwd()
        kept = tempfile.mkdtemp()
        try:
            self.branch(kept)
            tempfile.tempdir = kept
            yield
        finally:
            self._uncover()
            if self._depth:
                _libc.umount2(bytes(self._store), MNT_DETACH)
            self._depth = 0
            tempfile.tempdir = former_tempdir
            os.chdir(working_folder)

    def _cover(self, number: int, folder: Path) -> None:
        """Mount an overlay that writes to the newest layer, and reads the earlier ones too."""
        upper, *earlier = [f"{depth}/{number}" for depth in range(self._depth, 0, -1)]
        work = f"{upper}-work"
        Path(upper).mkdir()
        Path(work).mkdir()
        lower = ":".join([*earlier, str(folder)])
        options = f"lowerdir={lower},upperdir={upper},workdir={work},userxattr"
        if _mount("overlay", folder, "overlay", options=options):
            self._covered.append(folder)

    def _uncover(self) -> None:
        while self._covered:
            _libc.umount2(bytes(self._covered.pop()), MNT_DETACH)

    def _is_covered(self, path: Path) -> bool:
        return any(path.is_relative_to(folder) for folder in self._covered)

    def _written_files(self) -> Iterator[tuple[int, Path]]:
        """Yield the files that have been opened for writing under the present overlays."""
        if not self._covered:
            return
        for link in list(OPEN_FILES.iterdir()):
            descriptor = int(link.name)
            with contextlib.suppress(OSError):  # The listing's own descriptor is closed by now.
                path = link.readlink()
                if descriptor in self._inherited or not (path.is_file() and self._is_covered(path)):
                    continue
                access_mode = fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE
                if access_mode != os.O_RDONLY:
                    yield descriptor, path


def _outermost(paths: Iterable[str]) -> list[Path]:
    """Return existing folders that contain these paths, and of which none contains another."""
    folders = {_nearest_folder(path) for path in paths}
    # An overlay would hide the mounts inside its folder.
    mounts = Path("/proc/self/mounts").read_text(encoding="utf-8", errors="replace")
    for line in mounts.splitlines():
        mount_point = Path(line.split()[1])
        folders.difference_update(mount_point.parents)
    return sorted(folder for folder in folders if folders.isdisjoint(folder.parents))


def _nearest_folder(path: str) -> Path:
    # ``Path.expanduser`` would raise if there is no home.
    resolved = Path(os.path.expanduser(path)).resolve()  # noqa: PTH111
    return next(filter(os.path.isdir, (resolved, *resolved.parents)))


def _enter_mount_namespace() -> bool:
    """Give this process mounts of its own, and return whether that has worked."""
    return _libc.unshare(CLONE_NEWNS) == 0 and _mount("none", "/", flags=MS_REC | MS_PRIVATE)


def _mount(
    source: str, target: Path | str, kind: str = "", flags: int = 0, options: str = ""
) -> bool:
    """Call mount(2), and return whether it has succeeded."""
    names = map(os.fsencode, (source, target, kind))
    status: int = _libc.mount(*names, ctypes.c_ulong(flags), os.fsencode(options))
    return status == 0


def _reopen(descriptor: int, path: Path) -> None:
    """Make an open file refer to the copy in the newest overlay."""
    copy = os.open(path, fcntl.fcntl(descriptor, fcntl.F_GETFL))
    os.lseek(copy, os.lseek(descriptor, 0, os.SEEK_CUR), os.SEEK_SET)
    os.dup2(copy, descriptor)
    os.close(copy)
