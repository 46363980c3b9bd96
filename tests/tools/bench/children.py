"""Runs a module of the benchmarks in a child process, which may use an engine's Python.

A child prints its results as JSON. Engines and their libraries print too, so the parent either
reads only the last line (``run``), or the child keeps its output clean (``reserve_stdout``).
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final, NoReturn, TextIO

from kvpoll.spec.source import BadInput

ROOT: Final = Path(__file__).resolve().parents[3]

PRIVATE_NETWORK: Final = ("unshare", "-rn", "sh", "-c", 'ip link set lo up; exec "$@"', "-")
"""A prefix that runs a command in a network namespace with only loopback.

Mooncake and the engines' built-in connectors need it, because they listen on all interfaces.
"""

# -- in the parent


def command(python: Path | str, module: str, *arguments: object) -> list[str]:
    """Return the command that runs a module of this package, such as "servers.speed"."""
    return [str(python), "-P", "-m", f"tools.bench.{module}", *map(str, arguments)]


def environment(*folders: Path) -> dict[str, str]:
    """Return the variables under which a child imports this checkout, and then these folders."""
    paths = [ROOT / "src", ROOT / "tests", *folders, os.environ.get("PYTHONPATH")]
    return os.environ | {"PYTHONPATH": os.pathsep.join(str(path) for path in paths if path)}


def run(arguments: Sequence[str], variables: Mapping[str, str] | None = None) -> Any:
    """Run a command to its end, and return its result. Raises CalledProcessError.

    variables: by default, those of ``environment()``.
    """
    process = subprocess.run(
        arguments, env=variables or environment(), stdout=subprocess.PIPE, text=True, check=True
    )
    return result_in(process.stdout)


def result_in(output: str) -> Any:
    """Return the JSON value on the last line of a child's output."""
    return json.loads(output.splitlines()[-1])


class Child:
    """A running child that exchanges lines of JSON with this process.

    When the stack unwinds, it closes the child's input and waits for its exit.

    name: what an error calls it.
    """

    def __init__(
        self, stack: ExitStack, arguments: Sequence[str], name: str = "a process of the benchmark"
    ) -> None:
        self._name = name
        self._process = subprocess.Popen(
            arguments, env=environment(), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        stack.enter_context(self._process)
        stack.callback(self._process.stdin.close)

    def send(self, message: object) -> None:
        print_json(message, self._process.stdin)

    def receive(self) -> Any:
        """Wait for the next message. Raises BadInput if the child has exited."""
        line = self._process.stdout.readline()
        if not line:
            raise BadInput(f"{self._name} has ended; its last words are above")
        return json.loads(line)

    def kill(self) -> None:
        self._process.kill()


# -- in the child


def print_json(message: object, file: TextIO | None = None) -> None:
    """Write one line of JSON at once. A ``NamedTuple`` becomes a list."""
    print(json.dumps(message), file=file, flush=True)


def reserve_stdout() -> TextIO:
    """Return a file for the parent's pipe, and send all other output to standard error."""
    to_parent = os.fdopen(os.dup(1), "w", buffering=1)
    os.dup2(2, 1)
    return to_parent


def exit_at_once() -> NoReturn:
    """Exit without Python's cleanup: engines leave threads that never end, and NIXL can crash."""
    sys.stdout.flush()
    os._exit(0)
