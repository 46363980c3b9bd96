"""Values that a scenario or a command line should not have get a clear error, and do no harm."""

import pytest

from kvpoll.cli import main

WORKLOAD = 'workload = { kind = "requests", requests = [{ at_s = 1, input_tokens = 9, output_tokens = 2 }] }'


@pytest.fixture
def run(tmp_path):
    def with_lines(lines, *options):
        path = tmp_path / "mine.toml"
        path.write_text(f"format = 6\n{WORKLOAD}\n{lines}\n")
        return main(["run", str(path), *options])

    return with_lines


@pytest.mark.parametrize(
    ("lines", "options", "remedy"),
    [
        ('fault = [{ kind = "late_start", target = "B0" }]', [], "use 'bootstrap_late'"),
        ("topology.router.check_interval_s = 1e-9", [], "must be at least 0.001"),
        ("topology.router.join_interval_s = 1e-9", [], "must be at least 0.001"),
        ("", ["--seeds", "99999999999"], "at most 1,000,000"),
        ("", ["--swarm", "--first", "--seeds", "9" * 30], "at most 1,000,000"),
    ],
)
def test_it_is_refused_with_a_remedy(run, capsys, lines, options, remedy):
    assert run(f'title = "t"\n{lines}', *options) == 2
    assert remedy in capsys.readouterr().err


def test_a_title_cannot_steer_the_terminal(run, capsys):
    assert run('title = "a\\u001b[2J\\u009bé"') == 0
    assert "a\\x1b[2J\\x9bé" in capsys.readouterr().out
