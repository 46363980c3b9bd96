"""SGLang's calls of a backend are recorded and checked, here with mori over its stand-in."""

import contextlib

import pytest

from kvpoll.fuzzing.api import replay_all
from kvpoll.fuzzing.case import Case, Fault, Request
from kvpoll.fuzzing.findings.markdown import report
from kvpoll.testing.sglang_backends import Mori

pytestmark = pytest.mark.engines


class Silent(Mori):
    def classes(self):
        found = super().classes()

        class Receiver(found.receiver):
            def failure_exception(self):
                with contextlib.suppress(*[Exception] * (self.bootstrap_room == 7002)):
                    super().failure_exception()

        return found._replace(receiver=Receiver)


def test_only_a_failure_without_an_exception_breaks_the_contract():
    failing = [Case(steps=(Fault("write_fail", "prefill", 0), Request(room))) for room in (1, 2)]
    served, failed, silent = replay_all(Silent, [Case(steps=(Request(tokens=70),)), *failing])
    assert not served.broken and "S10" not in failed.broken
    assert silent.causes[0].symptom == "D: returning from failure_exception without an exception"
    shown = (
        "--disaggregation-transfer-backend=mori",
        "MoriKVSender.send([",
        "Receiver.poll() → Failed",
    )
    assert [each for each in shown if each not in report(silent, "mori")] == []
