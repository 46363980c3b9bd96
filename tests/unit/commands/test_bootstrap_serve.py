"""``kvpoll serve`` as a user meets it: one line when it listens, one line when it cannot, and a
clean end.
"""

from __future__ import annotations

import json
import os
import re
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from http.client import HTTPConnection
from pathlib import Path

import pytest
import requests
from support import processes
from support.bootstrap_stage import WAIT_S, rank, server

from kvpoll.commands import verbs
from kvpoll.commands.screen import BAD_INPUT


@contextmanager
def serving(*options: str) -> Iterator[tuple[processes.Process, str]]:
    """The running command and the first line that it printed."""
    with processes.Process(
        processes.kvpoll("serve", "--port", "0", *options), forked=True
    ) as process:
        yield process, process.read_line()


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_it_says_where_it_listens_and_ends_when_told(number: int) -> None:
    with serving() as (process, line):
        found = re.fullmatch(
            r"bootstrap server at (http://127\.0\.0\.1:\d+), profile reference, epoch \d+", line
        )
        assert found, line
        assert requests.get(f"{found[1]}/health", timeout=WAIT_S).text == "OK"
        process.send_signal(number)
        done = process.finish()
        assert (done.stdout, done.stderr) == ("", "")


def test_options_reach_the_server(tmp_path: Path) -> None:
    token = tmp_path / "token"
    token.write_text("secret\n", encoding="utf-8")
    with serving("--json", "--profile", "sglang-0.5.23", "--token-file", str(token)) as (_, line):
        told = json.loads(line)
        assert (told["host"], told["profile"]) == ("127.0.0.1", "sglang-0.5.23")
        url = f"http://127.0.0.1:{told['port']}/route"
        answers = [
            requests.put(url, json=rank(0, 2).as_json(), headers=headers, timeout=WAIT_S)
            for headers in ({}, {"Authorization": "Bearer secret"})
        ]
        assert [answer.status_code for answer in answers] == [401, 200]
        assert answers[1].headers["X-Kvpoll-Epoch"] == str(told["epoch"])


def test_a_server_that_takes_ranks_from_anyone_says_so() -> None:
    with serving("--host", "0.0.0.0", "--open") as (_, line):
        assert line.endswith("; registration is not authenticated")


def test_a_taken_port_is_one_line(capsys: pytest.CaptureFixture[str]) -> None:
    with server() as taken:
        assert verbs.perform(["serve", "--port", str(taken.port)]) == BAD_INPUT
    told = capsys.readouterr()
    assert told.out == ""
    mend = "Address already in use; choose another port, or stop the process that uses it"
    assert told.err == f"kvpoll: 127.0.0.1:{taken.port}: cannot listen: {mend}\n"


@pytest.mark.parametrize(
    ("options", "told"),
    [
        (("--host", "0.0.0.0"), "other hosts could register ranks; set a token"),
        (("--host", "192.0.2.1", "--open"), "cannot listen"),
        (("--host", "no such host", "--open"), "is not a host name or address"),
        (("--port", "70000"), "port 70000 is not between 0 and 65535"),
        (("--port", "http"), "must be an integer"),
        (("--profile", "referense"), "did you mean 'reference'?"),
        (("--token-file", "gone"), "gone: cannot be read: No such file or directory"),
        (("--token-file", os.devnull), "the token must be printable ASCII"),
    ],
)
def test_bad_input_is_one_line(
    options: tuple[str, ...], told: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert verbs.perform(["serve", *options]) == BAD_INPUT
    said = capsys.readouterr()
    assert said.out == "" and said.err.count("\n") == 1 and told in said.err


def test_without_aiohttp_it_says_what_to_install() -> None:
    """In a process of its own: importing the package a second time would break other tests."""
    program = "import sys; sys.modules['aiohttp'] = None; from kvpoll.cli import main; sys.exit(main(['serve']))"
    done = processes.run(processes.python("-c", program), status=BAD_INPUT)
    assert (
        done.stderr
        == "kvpoll: `kvpoll serve` needs aiohttp, which is not installed: pip install '/path/to/kvpoll'\n"
    )


def test_serve_enforces_the_limits_of_its_flags():
    command = processes.kvpoll(
        "serve", "--port", 0, "--json", "--max-query-rooms", 2, "--max-body-bytes", 99
    )
    statuses = []
    with processes.Process(command, forked=True) as server:
        connection = HTTPConnection("127.0.0.1", json.loads(server.read_line())["port"])
        for rooms in ([1, 2], [1, 2, 3], [10**17] * 9):
            connection.request("POST", "/query_dp_ranks", json.dumps({"bootstrap_rooms": rooms}))
            answer = connection.getresponse()
            statuses.append((answer.status, b"99 bytes" in answer.read()))
    assert statuses == [(200, False), (413, False), (413, True)]
