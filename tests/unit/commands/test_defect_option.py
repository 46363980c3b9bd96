"""``--defect`` in the errors and the repeat lines of other subcommands."""

import shlex
from pathlib import Path

from kvpoll.cli import main


def test_shrink_names_the_flag_that_it_refuses(capsys):
    assert main(["shrink", "kvpoll run happy", "--defect", "abort-undoes-success"]) == 2
    assert "--defect cannot be combined" in capsys.readouterr().err


def test_the_repeat_line_of_validate_keeps_a_defect_file(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    Path("mine.toml").write_text(
        'title = "mine"\n[receiver]\nSetupFinished = ["+ Failed -> WaitingForInput"]\n'
    )
    assert main(["run", "happy", "--defect", "mine.toml", "--record", "trace.jsonl"]) == 4
    assert main(["validate", "trace.jsonl", "--defect", "mine.toml"]) == 4
    repeat = shlex.split(capsys.readouterr().out.splitlines()[-1])
    assert repeat[-2:] == ["--defect", "mine.toml"] and main(repeat[1:]) == 4
