"""The harness of real servers, with small stand-ins in place of an engine."""

import json
import os
import subprocess
import sys
import time
from contextlib import closing
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
import requests

from kvpoll.harness.servers.failure import NotStarted, first_exception
from kvpoll.harness.servers.server import (
    Command,
    Launch,
    Server,
    ServerGroup,
    flag,
    run_python,
    running,
)
from kvpoll.harness.workers.ports import free_port

IDLE_S = 300
"""The tests kill their processes long before this."""


def serve(arguments):
    """Answer every GET with the environment. One child has its own process group, and another its
    own session.
    """
    idle = [sys.executable, "-S", "-c", f"import time; time.sleep({IDLE_S})"]
    children = [
        subprocess.Popen(idle, process_group=0),
        subprocess.Popen(idle, start_new_session=True),
    ]
    body = json.dumps(
        {"children": [each.pid for each in children], "variables": dict(os.environ)}
    ).encode()

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200)
            self.end_headers()
            self.wfile.write(body)

    HTTPServer(("127.0.0.1", flag(arguments, "--port")), Handler).serve_forever()


def fail(arguments):
    """Fail as an engine does: a worker raises, and much later the main process reports only that it
    has.
    """
    subprocess.run([sys.executable, "-S", "-c", f"raise ValueError({arguments[0]!r})"], check=False)
    print("shutting down\n" * 100, flush=True)
    raise RuntimeError("a worker has failed")


def idle(arguments):
    time.sleep(IDLE_S)


def is_running(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


def failure_of(server):
    with closing(server), pytest.raises(NotStarted) as raised:
        server.wait_ready()
    return str(raised.value)


def test_a_group_is_stopped_with_all_children_and_each_server_has_its_variables(tmp_path):
    launch = Launch(serve, {"ADDED": "1", "PATH": None}, name="second")
    first = Command("first", tmp_path, serve, ["--port", str(free_port())])
    second = Command("unnamed", tmp_path, idle, ["--port", str(free_port())], launch=launch)
    with running(ServerGroup(first, second)):
        reports = [requests.get(each.url, timeout=30).json() for each in (first, second)]
        pids = [first.pid, second.pid, *reports[0]["children"], *reports[1]["children"]]
        assert all(map(is_running, pids))
    assert [pid for pid in pids if is_running(pid)] == []
    assert [{"ADDED", "PATH"} & each["variables"].keys() for each in reports] == [
        {"PATH"},
        {"ADDED"},
    ]
    assert second.log == tmp_path / "second.log"


def test_a_server_can_be_closed_before_it_has_a_session(tmp_path):
    server = Command("early", tmp_path, idle, [])
    server.close()
    assert server.has_ended()


def test_a_server_that_does_not_start_shows_its_own_first_exception_and_its_log(tmp_path):
    for cause in ("no float32", "no memory"):  # the second server appends to the log of the first
        summary, rest = failure_of(Command("decode", tmp_path, fail, [cause])).split("\n", 1)
        first, end = rest.split("The end of the log:\n")
        assert summary.startswith("decode did not start: it exited with status 1 after")
        assert summary.endswith(f"Its whole log is {tmp_path / 'decode.log'}")
        assert first.endswith(f"ValueError: {cause}\n")
        assert end.endswith("RuntimeError: a worker has failed") and cause not in end


def test_a_command_that_exits_without_an_exception_shows_the_end_of_its_log(tmp_path):
    server = Server("router", tmp_path)
    server.start(run_python, ["-S", "-c", "import sys; sys.exit('unknown flag')"], {})
    assert failure_of(server).splitlines()[1:] == ["The end of the log:", "unknown flag"]


def test_a_server_that_never_answers_times_out(tmp_path, monkeypatch):
    monkeypatch.setattr("kvpoll.harness.servers.server.START_S", 0.0)
    assert failure_of(Command("prefill", tmp_path, idle, [])).startswith(
        "prefill did not start within 0 s."
    )


HEADING = "Traceback (most recent call last):"
FRAME = '  File "worker.py", line 1, in load'


def logged(process, level, *lines):
    """These lines as a process of vLLM logs them."""
    return [
        f"\x1b[0;36m({process} pid=7)\x1b[0;0m {level} 01-02 03:04:05 [core.py:9] {line}"
        for line in lines
    ]


def test_warnings_and_the_lines_of_another_rank_are_left_out():
    warning = logged("EngineCore", "WARNING", HEADING, FRAME, "ImportError: no GPU")
    ignored = ["Exception ignored in: <function close>", HEADING, FRAME, "OSError: closed"]
    ranks = [
        logged(f"Worker_TP{rank}", "ERROR", HEADING, FRAME, f"ValueError: rank {rank}")
        for rank in (0, 1)
    ]
    alternating = [line for both in zip(*ranks, strict=True) for line in both]
    log = [*warning, *ignored, "one", "two", "three", *alternating]
    assert first_exception("\n".join(log)).splitlines() == [
        "one",
        "two",
        "three",
        HEADING,
        FRAME,
        "ValueError: rank 0",
    ]


def test_a_chain_is_shown_with_whole_messages_and_short_stacks():
    start = f"[2026-01-02 03:04:05] Scheduler hit an exception: {HEADING}"
    link = ["", "During handling of the above exception, another exception occurred:", ""]
    rest = [
        "KeyError: 'a'",
        *link,
        HEADING,
        FRAME,
        "ValidationError: 1 error",
        "  Value error, too long",
    ]
    log = [
        start,
        *[FRAME] * 40,
        *rest,
        "Received sigquit from a child process",
        HEADING,
        FRAME,
        "EOFError",
    ]
    assert first_exception("\n".join(log)).splitlines() == [start, "  ...", *[FRAME] * 12, *rest]


def test_a_crash_in_native_code_is_a_cause():
    crash = [
        "Fatal Python error: Illegal instruction",
        "",
        "Current thread 0x7f (most recent call first):",
        FRAME,
    ]
    assert first_exception("\n".join([*crash, HEADING, FRAME, "EOFError"])).splitlines() == crash


CLAIMS_AMX = """
import torch
torch.cpu.get_capabilities = lambda: dict.fromkeys(("amx_tile", "amx_fp16", "avx512_bf16", "avx512_f"), True)
def features():
    return [getattr(torch.cpu, f"_is_{name}_supported")() for name in ("amx_tile", "amx_fp16", "avx512_bf16", "avx512")]
assert features() == [True, True, True, True]
import kvpoll.harness.servers.plain_cpu
print(features())
"""


@pytest.mark.slow
def test_an_engine_is_not_told_of_amx():
    pytest.importorskip("torch")
    done = subprocess.run(
        [sys.executable, "-P", "-c", CLAIMS_AMX], capture_output=True, text=True, check=False
    )
    assert done.stdout == "[False, False, False, True]\n", done.stderr
