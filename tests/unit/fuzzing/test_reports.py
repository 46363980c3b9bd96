"""The bug reports of a search: one for each cause, with commands that work."""

import contextlib
import re
import shutil
import socket
import subprocess
from dataclasses import replace

import pytest
import toy_engines

from kvpoll.fuzzing.case import Case, Fault, Request, Wait
from kvpoll.fuzzing.checks.evidence import Evidence
from kvpoll.fuzzing.checks.sources import Raised
from kvpoll.fuzzing.findings.causes import FAILED, Cause
from kvpoll.fuzzing.findings.markdown import report
from kvpoll.fuzzing.searching.grouping import causes_as_variant, reading_order
from kvpoll.fuzzing.system.namespace import isolated
from kvpoll.testing import replay

FAILED_READ = Case(steps=(Fault("transfer_fail", "decode", 0), Request()))
POISONED = Cause("R1", "P: _deferred_ack_poisoned_rooms", (FAILED, "transfer_fail"), code="")


@pytest.fixture
def caused_by(fuzzer):
    """Return a function that makes a finding with the given causes."""
    finding = fuzzer.replay(toy_engines.Leaks, FAILED_READ)
    return lambda *causes: replace(finding, causes=causes)


def is_variant(new, earlier):
    return bool(causes_as_variant(new, new.causes[0], earlier, earlier.causes[0]))


def test_wrong_kv_names_the_line_that_posted_its_transfer(fuzzer):
    found = fuzzer.replay(toy_engines.IgnoresErrors, FAILED_READ)
    for text in (repr(found), report(found, "")):
        assert re.search(r"its transfer was posted by decode \(\S+toy_engines.py:\d+\)", text)


def test_a_post_that_the_fuzzer_blocks_is_no_blocked_step():
    class Checked(toy_engines.Correct):
        invariants = ("L6",)

    steps = (Fault("transfer_block", "decode", 8), Request(), Wait(for_s=12))
    found = replay(Checked, Case(steps=steps))
    assert found.unfired == []
    assert found.broken == []


def test_wrong_kv_comes_first_and_intended_behaviour_last(caused_by):
    bugs = [caused_by(Cause(invariant, "D")) for invariant in ("S5", "S10", "L1", "S3")]
    intended = caused_by(POISONED)
    assert sorted([intended, *reversed(bugs)], key=reading_order) == [*bugs, intended]


def test_intended_behaviour_hides_no_bug(caused_by):
    intended = caused_by(POISONED)
    without_failure = caused_by(Cause(*POISONED.key, code=""))
    assert "This is intended" in report(intended, "")
    assert not without_failure.intended
    assert not is_variant(without_failure, intended)
    assert not caused_by(POISONED, Cause("L1", "D")).intended
    assert not replace(intended, held_before=True).intended


def test_a_room_that_comes_back_joins_the_leak_of_the_same_tables(caused_by):
    def leaks(trigger, *tables):
        return [Cause("R1", f"P: {table}", (trigger,), code="") for table in tables]

    orphan = caused_by(*leaks("prefill_lost", "request_status", "transfer_infos"))
    returned = Cause("S4", "P: a room is back", ("prefill abort",), code="store")
    whole_room = caused_by(returned, *leaks("prefill abort", "request_status", "transfer_infos"))
    only_status = caused_by(returned, *leaks("prefill abort", "request_status"))
    assert is_variant(whole_room, orphan)
    assert not is_variant(only_status, orphan)


@pytest.mark.slow
def test_a_symptom_that_needs_an_earlier_violation_joins_its_report(fuzzer, tmp_path):
    words = [f"{toy_engines.__file__}:ReportsEarly", "--sweep", f"--out={tmp_path}"]
    status, printed = fuzzer.command(*words)
    assert status == 1
    (path,) = tmp_path.glob("*.md")
    first, _, others = path.read_text().partition("## Other symptoms")
    assert (
        "reporting a load that has not ended in decode (toy.py) on decode after an abort"
        in first.partition("\n")[0]
    )
    assert "KV memory that has been freed" in others and "it also breaks S1" in printed


def _as_vllm(fuzzer, engine, *steps):
    found = fuzzer.replay(engine, Case(steps=steps))
    found.evidence.commands["decode"] = ["vllm", "serve"]
    return report(found, "")


def _outcomes(commands):
    """What becomes of a byte on an open connection, after each command."""
    with socket.create_server(("127.0.0.2", 0)) as listener:
        sender = socket.create_connection(listener.getsockname(), source_address=("127.0.0.1", 0))
        receiver = listener.accept()[0]
        for command, wait_s in zip(commands, (0.3, 20), strict=True):
            subprocess.run(command.replace("PEER", "127.0.0.2"), shell=True, check=True)
            receiver.settimeout(wait_s)
            try:
                sender.send(b"x")
                with contextlib.suppress(TimeoutError):
                    receiver.recv(1)
                    yield "arrives"
                    continue
                sender.send(b"x")
                yield "waits"
            except ConnectionError:
                yield "fails"


@pytest.mark.skipif(not shutil.which("nft"), reason="install nftables")
@pytest.mark.parametrize(
    ("kind", "outcomes"),
    [("transfer_slow", ["waits", "arrives"]), ("transfer_fail", ["fails"] * 2)],
)
def test_the_commands_for_a_fault_of_a_transfer_have_that_effect_on_tcp(fuzzer, kind, outcomes):
    text = _as_vllm(
        fuzzer,
        toy_engines.Leaks,
        Fault(kind, "decode", 0.1),
        Request(1),
        Fault("transfer_fail", "decode", 0),
        Request(2),
    )
    commands = re.findall(r"`(nft [^`]+)`", text)[:2]
    assert list(isolated(lambda: _outcomes(commands))) == outcomes


def test_a_crash_is_not_blamed_on_an_earlier_exception_whose_text_begins_alike():
    earlier = Raised("KeyError in poll (toy/conn.py:7): 1")
    fatal = Raised("KeyError in poll (toy/conn.py:7): 12")
    evidence = Evidence(raised=[earlier, fatal])

    assert evidence.exception_behind(str(fatal)) is fatal
    assert evidence.exception_behind(str(earlier)) is earlier
    assert evidence.exception_behind("native code has ended the process") is None
