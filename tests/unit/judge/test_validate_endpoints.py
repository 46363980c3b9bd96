"""`kvpoll validate` reads what prefill's and decode's endpoints have written as one trace."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from support.endpoint_stage import Stage, over

from kvpoll.cli import main
from kvpoll.runtime import KVPoll


def test_both_sides_are_judged_together_over_two_lives_of_prefill(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    traces = [tmp_path / "prefill.jsonl", tmp_path / "prefill.1.jsonl", tmp_path / "decode.jsonl"]
    with Stage(prefill={"trace": traces[0]}, decode={"trace": traces[2]}) as stage:
        stage.served()
        source, target = stage.ready()
        target.abort("the client left")
        assert source.wait(timeout_s=30) == KVPoll.Failed
        over(source, target)
        stage.restart_prefill()
        stage.served()
    names = [str(path) for path in traces]
    assert main(["validate", *names]) == 0
    assert "explained by reference; no invariant broke" in capsys.readouterr().out

    # the control: prefill's first write ends after decode has given its pages to others, which no
    # side sees alone
    events = [json.loads(line) for line in traces[0].read_text().splitlines()]
    late = [
        event | {"t": events[-1]["t"]}
        for event in events
        if event.get("write") == 1 and event["event"] != "WritePosted"
    ]
    events = [
        event for event in events if event.get("write") != 1 or event["event"] == "WritePosted"
    ] + late
    traces[0].write_text("".join(json.dumps(event) + "\n" for event in events))
    assert main(["validate", names[0]]) == 0
    assert main(["validate", *names]) == 1
    assert ": S1 breaks on " in capsys.readouterr().out


def test_traces_without_a_common_clock_are_not_read_together(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    header = {
        "kvpoll_trace": 1,
        "profile": "reference",
        "node": "P",
        "epoch": 0,
        "origin": 5.0,
        "clock": "here",
    }
    names = [tmp_path / "a.jsonl", tmp_path / "b.jsonl"]
    for path, more, told in (
        (names[1], {"clock": "there"}, "another machine"),
        (names[0], {"origin": None}, "has no start time"),
    ):
        for each in names:
            each.write_text(json.dumps(header) + "\n")
        path.write_text(
            json.dumps({key: value for key, value in (header | more).items() if value is not None})
            + "\n"
        )
        assert main(["validate", *map(str, names)]) == 2
        assert told in capsys.readouterr().err
