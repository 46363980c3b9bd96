"""Calls the fuzzer from a process that has imported little else.

The fuzzer searches the whole heap when it starts, and forks for each case. In the test's process,
which has imported torch and every test, that takes about twice as long. Arguments and results are
pickled, so a driver must be a class at the top level of a module.
"""

import contextlib
import io
from typing import NamedTuple

from kvpoll.commands.verbs import perform
from kvpoll.fuzzing import api
from kvpoll.harness.workers.worker import Worker
from kvpoll.spec.source import BadInput

LIMIT_S = 600.0


class Printed(NamedTuple):
    """The exit status and the output of a command."""

    status: int
    out: str


class Fuzzer:
    """The functions of ``kvpoll.fuzzing.api`` and the command, in one small process."""

    def __init__(self):
        self._worker = Worker("fuzzer", limit_s=LIMIT_S)
        self._worker.start(_Served)

    def fuzz(self, driver, **options):
        return self._call(api.fuzz, driver, **options)

    def replay(self, driver, case):
        return self._call(api.replay, driver, case)

    def replay_all(self, driver, cases):
        return self._call(_replay_all, driver, cases)

    def command(self, *words):
        """Run ``kvpoll fuzz`` with these words, and return what it has ``Printed``."""
        return self._call(_command, ["fuzz", *map(str, words)])

    def close(self):
        self._worker.kill()

    def _call(self, function, *arguments, **options):
        result, error = self._worker.call("call", function, arguments, options)
        if error is not None:
            raise BadInput(error)
        return result


class _Served:
    def __init__(self, _report):
        pass

    def call(self, function, arguments, options):
        try:
            return function(*arguments, **options), None
        except BadInput as error:
            return None, str(error)


def _replay_all(driver, cases):
    return list(api.replay_all(driver, cases))


def _command(words):
    with contextlib.redirect_stdout(io.StringIO()) as out:
        status = perform(words)
    return Printed(status, out.getvalue())
