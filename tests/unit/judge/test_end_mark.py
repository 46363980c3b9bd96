"""A trace of the simulator has a verdict only if it is whole."""

import io
import json

import pytest

from kvpoll import sim
from kvpoll.cli import main


def recorded(scenario, **options):
    file = io.StringIO()
    sim.run(scenario, record=file, **options)
    return file.getvalue().splitlines(keepends=True)


@pytest.fixture
def status(tmp_path):
    def of(lines, command="validate"):
        path = tmp_path / "trace.jsonl"
        path.write_text("".join(lines))
        return main([command, str(path)])

    return of


def test_a_cut_anywhere_leaves_no_verdict(status, capsys):
    lines = recorded("happy")
    assert status(lines) == status([*lines, "\n"]) == 0
    for cut in (lines[:1], lines[:100], lines[:-1], [*lines[:100], lines[100][:20]]):
        assert status(cut) == 4
        assert "lacks the end mark" in capsys.readouterr().err


def test_a_violation_before_the_cut_still_counts(status):
    assert status(recorded("sglang-24772", profile="before-sglang-24772")[:-1]) == 1


def test_a_trace_of_an_earlier_format_needs_none(status):
    header, *events, _ = recorded("happy")
    earlier = json.dumps(json.loads(header) | {"kvpoll_trace": 1}, sort_keys=True) + "\n"
    assert status([earlier, *events]) == status([earlier, *events], "replay") == 0
    assert status([earlier, *events[:100]]) == 0
    assert status([earlier, *events[:-1]], "replay") == 1
