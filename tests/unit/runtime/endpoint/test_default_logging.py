"""Warnings reach standard error unless the program has configured logging."""

import pytest
from support import processes

PROGRAM = """
import logging
from kvpoll.runtime import DecodeEndpoint, Layout, Settings
{configuration}
layout = Layout((0,), pages=4, page_tokens=4, heads=1, head_dim=8, rows=2, weights="test")
with DecodeEndpoint(Settings(layout)) as decode:
    {body}
"""
FAILS = "decode.note_failure('no such model')"


@pytest.mark.parametrize(
    ("configuration", "body", "lines"),
    [
        ("", FAILS, 1),
        ("", "pass", 0),
        ("logging.basicConfig()", FAILS, 1),
        ("logging.basicConfig(filename='log')", FAILS, 0),
        ("logging.getLogger('kvpoll').addHandler(logging.NullHandler())", FAILS, 0),
        ("from kvpoll.runtime import logs; logs.stop(logs.to_json())", FAILS, 1),
    ],
)
def test_standard_error(configuration, body, lines, tmp_path):
    program = PROGRAM.format(configuration=configuration, body=body)
    printed = processes.run(processes.python("-c", program), cwd=tmp_path).stderr
    assert len(printed.splitlines()) == printed.count("cause=no such model") == lines
