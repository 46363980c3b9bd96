"""The bug reports of a search: one for each cause, with commands that work."""

import contextlib
import re
import shutil
import socket
import subprocess

import pytest
import toy_engines

from kvpoll.fuzzing.case import Case, Fault, Request
from kvpoll.fuzzing.findings.markdown import report
from kvpoll.fuzzing.system.namespace import isolated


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
