"""Starts ranks in processes of their own, calls their methods, and ends them all."""

from __future__ import annotations

import json
import os
import sys
from contextlib import ExitStack
from pathlib import Path
from types import TracebackType
from typing import Any

from support import processes

HERE = Path(__file__).parent
SOURCE = HERE.parents[2] / "src"
PATH = os.pathsep.join((str(SOURCE), str(HERE.parents[1])))
LIMIT_S = 60.0


class Rank(processes.Process):
    """One child process, as ``rank.py`` describes it."""

    def send(self, method: str, **arguments: Any) -> None:
        self.write_line(json.dumps({"do": method, **arguments}))

    def answer(self) -> dict[str, Any]:
        answer: dict[str, Any] = json.loads(self.read_line())
        return answer

    def ask(self, method: str, **arguments: Any) -> dict[str, Any]:
        self.send(method, **arguments)
        return self.answer()


class Stage:
    """All ranks of one story. isolated: in a network namespace with lo and nothing else."""

    def __init__(self, isolated: bool, **environment: str) -> None:
        self._processes = ExitStack()
        self.environment = {
            **os.environ,
            "PYTHONPATH": PATH,
            "PYTHONDONTWRITEBYTECODE": "1",
            **environment,
        }
        self.command = [sys.executable, "-P"]
        if isolated:
            self._isolate()

    def _isolate(self) -> None:
        """Start a process that holds a namespace open, which the ranks then enter."""
        script = "ip link set lo up && echo up && exec sleep 600"
        holder = self._processes.enter_context(
            processes.Process(["unshare", "-rn", "sh", "-c", script])
        )
        assert holder.read_line() == "up"
        enter = ["nsenter", "--preserve-credentials", "-U", "-n", "-t", str(holder.pid)]
        self.command = [*enter, *self.command]

    def __enter__(self) -> Stage:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._processes.close()

    def rank(self) -> Rank:
        return self._processes.enter_context(
            Rank([*self.command, HERE / "rank.py"], env=self.environment)
        )
