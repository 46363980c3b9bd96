"""What a command prints can be read in a pipe, and pasted."""

from kvpoll.cli import main
from kvpoll.commands.screen import WIDTH


def test_a_piped_list_is_wrapped(capsys):
    assert main(["list", "faults"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert max(map(len, lines)) <= WIDTH
    assert any(line.startswith("rank_crash ") for line in lines)


def test_a_comma_may_follow_the_name_of_a_profile(capsys):
    assert main(["list", "numbers", "--profile", "reference,waiting_timeout_s=30"]) == 0
    assert capsys.readouterr().out.endswith("--profile reference+waiting_timeout_s=30\n")


def test_view_ends_with_the_whole_command(capsys, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    assert main(["view", "sglang-24772", "--out", "mine.html"]) == 0
    *_, label, command = capsys.readouterr().out.splitlines()
    assert label == "to repeat:" and command.endswith(" --out mine.html")
