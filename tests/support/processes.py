"""How a test starts a process.

Every wait has a limit, every error shows the output, and nothing is left running.

    done = processes.run(processes.kvpoll("run", "happy"))
    assert "holds" in done.stdout

    with processes.Process(processes.kvpoll("serve", "--port", 0, "--json")) as server:
        port = json.loads(server.read_line())["port"]
        server.terminate()
        server.finish(status=0)

A new interpreter spends about half a second on importing kvpoll. With ``forked=True``, a Python
command runs in a copy of a server that has done so already. See ``support.fork_server`` for the
tests that must not use it.

This module imports only the standard library, so that a script in any environment can use it.
"""

import contextlib
import os
import select
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

from support import fork_server, waiting

LIMIT_S = 120.0
"""Only a failing test waits this long, so the limit leaves room for a busy machine."""

QUOTED_CHARACTERS = 6000
"""How much of the end of each stream an error shows."""

TESTS = Path(__file__).resolve().parents[1]

WITH_SUPPORT = {
    "PYTHONPATH": os.pathsep.join(filter(None, [str(TESTS), os.environ.get("PYTHONPATH")]))
}
"""The ``variables`` of a process that imports ``support``."""


def python(*arguments):
    """Return the command that runs this Python, with no script's or current folder on its path."""
    return [sys.executable, "-P", *arguments]


def kvpoll(*arguments):
    """Return the command that runs ``kvpoll`` with the arguments."""
    return python("-m", "kvpoll", *arguments)


def run(command, *, status=0, input="", limit_s=LIMIT_S, **options):
    """Run a command to its end, and return a ``subprocess.CompletedProcess``.

    See ``Process.finish`` for ``status``, ``input`` and ``limit_s``, and ``Process`` for the other
    options.
    """
    with Process(command, **options) as process:
        return process.finish(status=status, input=input, limit_s=limit_s)


class Process:
    """A running command. ``close``, or leaving its ``with`` block, kills it and its descendants.

    The process leads a new process group. Its input and output are pipes, which carry UTF-8 text.
    Its standard error goes to a file, so that it never blocks on it.

    command: the words, each of which may be a path or a number.
    variables: changes to this process's environment. The value None removes a variable.
    env: the whole environment, instead of this process's.
    terminal: a file, such as one end of a pseudo-terminal, that gets standard output instead of the
        pipe.
    merge_stderr: sends standard error to standard output.
    forked: runs a command of ``python`` or ``kvpoll`` in a copy of the fork server.
    """

    def __init__(
        self,
        command,
        *,
        variables=None,
        env=None,
        cwd=None,
        terminal=None,
        merge_stderr=False,
        forked=False,
    ):
        self.command = [word if isinstance(word, bytes) else str(word) for word in command]
        environment = {**(os.environ if env is None else env), **(variables or {})}
        environment = {name: str(value) for name, value in environment.items() if value is not None}
        self._output = bytearray()
        self._bytes_returned = 0
        self._is_output_closed = False
        self._is_closed = False
        with contextlib.ExitStack() as files, contextlib.ExitStack() as child_files:
            stdin, self._stdin = _pipe(child_files, files)
            self._stdout, stdout = _pipe(files, child_files)
            stdout = terminal or stdout
            self._stderr = files.enter_context(tempfile.TemporaryFile("a+b", buffering=0))
            streams = {
                "stdin": stdin,
                "stdout": stdout,
                "stderr": stdout if merge_stderr else self._stderr,
            }
            if forked:
                self._child = fork_server.Child(self.command, env=environment, cwd=cwd, **streams)
            else:
                self._child = subprocess.Popen(
                    self.command, env=environment, cwd=cwd, process_group=0, **streams
                )
            self._files = files.pop_all()
        os.set_blocking(self._stdin.fileno(), False)
        self.pid = self._child.pid

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    @property
    def stdout(self):
        """All standard output so far, including the lines that ``read_line`` has returned."""
        while not self._is_closed and self._receive(0):
            pass
        return _text(self._output)

    @property
    def stderr(self):
        """All standard error so far."""
        if self._is_closed:
            return self._final_stderr
        file = self._stderr.fileno()
        return _text(os.pread(file, os.fstat(file).st_size, 0))

    def poll(self):
        """Return the exit status, which is negative after a signal, or None while it runs."""
        return self._child.poll()

    def read_line(self, limit_s=LIMIT_S):
        """Return the next line of output without its newline. Raises EOFError or TimeoutError."""
        deadline_s = time.monotonic() + limit_s
        while (end := self._output.find(b"\n", self._bytes_returned)) < 0:
            if self._is_output_closed:
                raise EOFError(self.describe("closed its output before the next line"))
            self._receive(self._time_left_s(deadline_s, f"printed no line within {limit_s:g} s"))
        line = self._output[self._bytes_returned : end]
        self._bytes_returned = end + 1
        return _text(line)

    def read_until(self, is_wanted, limit_s=LIMIT_S):
        """Return the next line for which ``is_wanted`` is true. Raises EOFError or TimeoutError."""
        deadline_s = time.monotonic() + limit_s
        while not is_wanted(line := self.read_line(deadline_s - time.monotonic())):
            pass
        return line

    def write_line(self, line="", limit_s=LIMIT_S):
        """Send a line to standard input. Raises BrokenPipeError or TimeoutError."""
        self._send(f"{line}\n", time.monotonic() + limit_s)

    def send_signal(self, number):
        """Send a signal to the process alone, unless it has ended.

        ``os.killpg(process.pid)`` reaches its group.
        """
        if self.poll() is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def pause(self, limit_s=LIMIT_S):
        """Send SIGSTOP, and wait until every thread has stopped.

        The threads keep running until one of them has seen the signal.
        """
        self.send_signal(signal.SIGSTOP)
        waiting.until(
            lambda: _thread_states(self.pid) <= set("TtZX"), f"process {self.pid} stops", limit_s
        )

    def resume(self):
        """Send SIGCONT."""
        self.send_signal(signal.SIGCONT)

    def terminate(self):
        """Send SIGTERM to the process alone."""
        self.send_signal(signal.SIGTERM)

    def kill(self):
        """Kill the process and wait until it is gone. Its children keep running until ``close``."""
        self.send_signal(signal.SIGKILL)
        self.wait()

    def wait(self, limit_s=LIMIT_S):
        """Wait until the process has ended, and return its exit status. Raises TimeoutError."""
        deadline_s = time.monotonic() + limit_s
        pause_s = 0.0005
        while (status := self.poll()) is None:
            self._time_left_s(deadline_s, f"did not end within {limit_s:g} s")
            if not self._receive(pause_s):
                pause_s = min(pause_s * 1.5, 0.02)
        return status

    def finish(self, *, status=0, input="", limit_s=LIMIT_S):
        """Send the input and close it, then wait for the end of the output and of the process.

        status: the exit status to assert. None accepts any.
        Returns a ``subprocess.CompletedProcess``, whose ``stdout`` is what ``read_line`` has not
        returned. Raises TimeoutError.
        """
        deadline_s = time.monotonic() + limit_s
        with contextlib.suppress(BrokenPipeError):
            self._send(input, deadline_s)
        self._stdin.close()
        while not self._is_output_closed:
            self._receive(
                self._time_left_s(deadline_s, f"did not close its output within {limit_s:g} s")
            )
        actual = self.wait(max(0, deadline_s - time.monotonic()))
        if status is not None and actual != status:
            raise AssertionError(self.describe(f"was expected to end with status {status}"))
        unread = _text(self._output[self._bytes_returned :])
        return subprocess.CompletedProcess(self.command, actual, unread, self.stderr)

    def close(self):
        """Kill the process, its group and its descendants in other groups. Safe to call twice."""
        if self._is_closed:
            return
        with self._files:
            children = descendants(self.pid) if self.poll() is None else []
            group = -self.pid
            for pid in [*children, group]:
                with contextlib.suppress(ProcessLookupError, PermissionError):
                    os.kill(pid, signal.SIGKILL)
            self.kill()
            while self._receive(0):
                pass
            self._final_stderr = self.stderr
            self._is_closed = True

    def describe(self, problem="did not do what was expected"):
        """Return an error message with the command, its state and the end of its output."""
        state = "is still running" if self.poll() is None else f"ended with status {self.poll()}"
        return (
            f"{str(self.command)[:500]} {problem}, and {state}\n"
            f"--- standard output\n{self.stdout[-QUOTED_CHARACTERS:]}\n"
            f"--- standard error\n{self.stderr[-QUOTED_CHARACTERS:]}"
        )

    def _time_left_s(self, deadline_s, problem):
        left_s = deadline_s - time.monotonic()
        if left_s <= 0:
            raise TimeoutError(self.describe(problem))
        return left_s

    def _receive(self, limit_s):
        """Wait at most ``limit_s`` for output and store it. Returns whether there was any."""
        # Unlike select(), poll() accepts descriptors above 1023.
        poller = select.poll()
        if not self._is_output_closed:
            poller.register(self._stdout, select.POLLIN)
        if not poller.poll(limit_s * 1000):
            return False
        chunk = self._stdout.read(65536)
        self._output += chunk
        self._is_output_closed = not chunk
        return bool(chunk)

    def _send(self, text, deadline_s):
        unsent = text.encode(errors="surrogateescape")
        while unsent:
            sent = self._stdin.write(unsent) or 0
            unsent = unsent[sent:]
            if not sent:
                self._time_left_s(deadline_s, "did not read its input")
                # The process may be blocked on its own output.
                self._receive(0.001)


def descendants(pid):
    """Return the ids of a process's descendants, each parent before its children."""
    found = []
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        for thread in list(Path(f"/proc/{pid}/task").iterdir()):
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                for child in map(int, (thread / "children").read_text().split()):
                    found += [child, *descendants(child)]
    return found


def has_ended(pid):
    """Return whether all threads of a process have ended, even if it has not been reaped yet."""
    return _thread_states(pid) <= set("ZX")


def is_paused(pid):
    """Return whether a signal has stopped all threads of a process. False if it has ended."""
    return _thread_states(pid) - set("ZX") == {"T"}


def parent_of(pid):
    """Return the id of a process's parent."""
    return _status(pid, "PPid")


class Usage(NamedTuple):
    """What a process holds."""

    resident_bytes: int
    files: int
    threads: int


def usage(pid):
    """Return the ``Usage`` of a running process."""
    return Usage(
        resident_bytes=_status(pid, "VmRSS") * 1024,
        files=len(list(Path(f"/proc/{pid}/fd").iterdir())),
        threads=_status(pid, "Threads"),
    )


def _status(pid, field):
    """Return a number from the kernel's status of a process."""
    lines = _text(Path(f"/proc/{pid}/status").read_bytes()).splitlines()
    values = dict(line.split(":", 1) for line in lines)
    return int(values[field].split()[0])


def _thread_states(pid):
    """Return the kernel's letters for the states of a process's threads."""
    states = set()
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        for thread in list(Path(f"/proc/{pid}/task").iterdir()):
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                # The state follows the thread's name, which may itself contain parentheses.
                _, _, after_name = _text((thread / "stat").read_bytes()).rpartition(")")
                states.add(after_name.split()[0])
    return states


def _pipe(reader_owner, writer_owner):
    """Return both ends of a new pipe as files, each of which its ``ExitStack`` closes."""
    reader, writer = os.pipe()
    return (
        reader_owner.enter_context(os.fdopen(reader, "rb", buffering=0)),
        writer_owner.enter_context(os.fdopen(writer, "wb", buffering=0)),
    )


def _text(data):
    return data.decode(errors="surrogateescape")
