"""Runs a Python command in a copy of a process that has already imported kvpoll.

``support.processes`` uses this for ``forked=True``.

The copy has its own streams, environment, folder and process group. It ends as Python does, after
its threads and its ``atexit`` functions. It differs from a new interpreter in three ways:

- ``PRELOAD`` is imported already, so it cannot show what a program imports, or hide a module from
  kvpoll.
- Python has read its own variables. Only ``STARTUP_VARIABLES`` and ``PYTHONPATH`` have an effect,
  and the latter cannot replace kvpoll with another release.
- It is not a child of the test's process.

A test process starts a server on first use, which costs more than one new interpreter. It has one
for each combination of ``STARTUP_VARIABLES``. The server forks a monitor for each command, and the
monitor forks the command and reports its id and exit status. When the test process ends, however it
ends, so do all of them.
"""

import atexit
import contextlib
import ctypes
import functools
import gc
import importlib
import json
import os
import runpy
import signal
import socket
import subprocess
import sys
import types
from pathlib import Path

PRELOAD = [
    "kvpoll.commands.verbs",
    "kvpoll.commands.run",
    "kvpoll.commands.serve",
    "kvpoll.runtime.api.endpoint",
    "kvpoll.runtime.transports.shm",
    "kvpoll.runtime.transports.tcp",
    "kvpoll.harness.cluster.preload",
]

STARTUP_VARIABLES = ("LC_ALL", "PYTHONUTF8", "PYTHONCOERCECLOCALE", "PYTHONHASHSEED")

PR_SET_PDEATHSIG = 1
START_LIMIT_S = 120.0
MESSAGE_BYTES = 1 << 20

_ENVIRONMENT = dict(os.environ)
"""The server's variables, from before any test.

The first test that forks must not pass its own variables on to all later ones.
"""


class Child:
    """A forked command, with the ``pid`` and the ``poll`` of ``subprocess.Popen``."""

    def __init__(self, command, *, env, cwd, stdin, stdout, stderr):
        if not _can_fork(command):
            raise ValueError(
                f"only a script, -c or -m after processes.python() can be forked, not {command}"
            )
        self._status = None
        self._monitor, far_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
        # The server may decode the arguments with another locale.
        arguments = [os.fsencode(word).hex() for word in command[2:]]
        request = {
            "arguments": arguments,
            "environment": env,
            "folder": str(Path(cwd or ".").resolve()),
        }
        startup = tuple((name, env[name]) for name in STARTUP_VARIABLES if name in env)
        with far_end:
            files = [file.fileno() for file in (far_end, stdin, stdout, stderr)]
            socket.send_fds(_server(os.getpid(), startup), [json.dumps(request).encode()], files)
        self._monitor.settimeout(START_LIMIT_S)
        self.pid = int(self._monitor.recv(MESSAGE_BYTES))
        self._monitor.setblocking(False)

    def poll(self):
        if self._status is None:
            with contextlib.suppress(BlockingIOError):
                self._status = int(self._monitor.recv(MESSAGE_BYTES))
                self._monitor.close()
        return self._status


def _can_fork(command):
    """Return whether a command runs this Python with a script, -c or -m, and no other option."""
    if command[:2] != [sys.executable, "-P"]:
        return False
    first_argument = command[2]
    return first_argument in ("-c", "-m") or not first_argument.startswith("-")


@functools.cache
def _server(owner_pid, startup):
    """Start the fork server of a test process, and return the connection to it.

    ``owner_pid`` is part of the cache's key, so a fork of the test process gets another server.
    """
    connection, far_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
    environment = {
        name: value for name, value in _ENVIRONMENT.items() if name not in STARTUP_VARIABLES
    }
    environment.update(startup)
    with far_end:
        command = [sys.executable, "-P", __file__]
        server = subprocess.Popen(
            command, stdin=far_end, stdout=subprocess.DEVNULL, env=environment, process_group=0
        )

    @atexit.register
    def stop():
        if os.getpid() == owner_pid:
            # Unlike close(), this reaches the server even if a fork of this process still has the
            # socket.
            connection.shutdown(socket.SHUT_RDWR)
            server.wait(START_LIMIT_S)
            connection.close()

    return connection


def _serve():
    """Fork for each request until the test process ends.

    This returns only in the process of a command, and gives it the request.
    """
    for name in PRELOAD:
        importlib.import_module(name)
    # Otherwise each copy would visit, and so copy, all of these objects when it collects garbage.
    gc.freeze()
    connection = socket.socket(fileno=os.dup(0))
    while True:
        message, files, _, _ = socket.recv_fds(connection, MESSAGE_BYTES, 4)
        _reap_monitors()
        if not message:
            os._exit(0)
        if os.fork() == 0:
            connection.close()
            _fork_and_monitor(*files)
            return json.loads(message)
        for file in files:
            os.close(file)


def _reap_monitors():
    """Collect the monitors that have exited, so that no zombies pile up."""
    with contextlib.suppress(ChildProcessError):
        while True:
            pid, _ = os.waitpid(-1, os.WNOHANG)
            if not pid:
                return


def _fork_and_monitor(report, *streams):
    """Fork, and return in the child. The parent waits, reports the child's exit status and exits.

    The child reports its own id first.
    """
    _end_with_parent()
    pid = os.fork()
    if pid == 0:
        _end_with_parent()
        os.setpgid(0, 0)
        os.write(report, str(os.getpid()).encode())
        for number, stream in enumerate(streams):
            os.dup2(stream, number)
        for file in (report, *streams):
            os.close(file)
        return
    try:
        for stream in streams:
            os.close(stream)
        _, status = os.waitpid(pid, 0)
        os.write(report, str(os.waitstatus_to_exitcode(status)).encode())
    finally:
        os._exit(0)


def _end_with_parent():
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)


def _run(arguments, environment, folder):
    """Do what ``python -P`` does with the arguments."""
    arguments = [os.fsdecode(bytes.fromhex(word)) for word in arguments]
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(environment)
    sys.path[:0] = [
        str(Path(path).resolve())
        for path in environment.get("PYTHONPATH", "").split(os.pathsep)
        if path
    ]
    sys.orig_argv = [sys.executable, "-P", *arguments]
    # Python remembers whether it could seek in the server's streams, and whether they were
    # terminals.
    sys.stdout = sys.__stdout__ = _reopened(sys.stdout, buffering=-1)
    sys.stderr = sys.__stderr__ = _reopened(sys.stderr, buffering=1)
    if arguments[0] == "-c":
        sys.argv = ["-c", *arguments[2:]]
        main = sys.modules["__main__"] = types.ModuleType("__main__")
        exec(compile(arguments[1], "<string>", "exec", dont_inherit=True), vars(main))
    elif arguments[0] == "-m":
        sys.argv = arguments[1:]
        runpy.run_module(arguments[1], run_name="__main__", alter_sys=True)
    else:
        sys.argv = arguments
        runpy.run_path(arguments[0], run_name="__main__")


def _reopened(stream, buffering):
    return os.fdopen(stream.fileno(), "w", buffering, stream.encoding, stream.errors, closefd=False)


if __name__ == "__main__":
    _run(**_serve())
