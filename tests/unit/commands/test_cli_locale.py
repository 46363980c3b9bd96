"""Non-ASCII titles, paths and arguments crash no subcommand under an ASCII locale."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from support import processes

from kvpoll.cli import main
from kvpoll.sim.inputs.scenario import find

C_LOCALE = {"LC_ALL": "C"}
"""Python switches to its UTF-8 mode there."""

ASCII = C_LOCALE | {"PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
TITLE = "Zoë 预填充"
BUG = "--profile before-sglang-24772"


@pytest.fixture(autouse=True)
def _files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name, bundled in (("é.toml", "sglang-24772"), ("ü.toml", "one-room-small")):
        body = find(bundled).read_text(encoding="utf-8").partition("\n")[2]
        Path(name).write_text(f'title = "{TITLE}"\n{body}', encoding="utf-8")
    Path("mine.toml").write_text(f'title = "{TITLE}"\n', encoding="utf-8")


def run(line: str, locale: dict[str, str] = C_LOCALE) -> tuple[int, bytes, bytes]:
    done = processes.run(processes.kvpoll(*line.split()), status=None, variables=locale)
    return done.returncode, done.stdout.encode(), done.stderr.encode()


@pytest.mark.parametrize("line", ["run é.toml", "list defects --defect mine.toml"])
def test_a_title_is_printed(line: str) -> None:
    status, out, err = run(line)
    assert (status, err) == (0, b"") and TITLE.encode() in out


@pytest.mark.parametrize("terminal", [{}, {"FORCE_COLOR": "1"}])
def test_without_utf8_mode_a_title_is_escaped(
    terminal: dict[str, str],
) -> None:
    status, out, _ = run("run é.toml", ASCII | terminal)
    assert status == 0 and rb"Zo\xeb \u9884" in out


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "status"),
    [
        (f"shrink é.toml {BUG} --budget 0.1 --out ö/ß.toml", 0),
        ("explore ü.toml --profile reference+abort-undoes-success --out ö", 1),
    ],
)
def test_a_written_scenario_can_be_read_back(line: str, status: int) -> None:
    assert run(line)[::2] == (status, b"")
    assert main(["run", str(next(Path("ö").iterdir()))]) == 1


def test_files_of_a_utf8_locale_replay_validate_and_resume() -> None:
    seeds = "run é.toml --seeds 1 --store ß.jsonl"
    assert main(["run", "é.toml", "--record", "ö.jsonl"]) == main(seeds.split()) == 0
    assert run("replay ö.jsonl")[::2] == run("validate ö.jsonl")[::2] == (0, b"")
    assert run(seeds)[1].startswith("1 seed already in ß.jsonl".encode())


def test_a_path_inside_a_scenario_is_found() -> None:
    request = {"timestamp": 0, "input_length": 600, "output_length": 5, "hash_ids": [0, 1]}
    Path("é.jsonl").write_text(json.dumps(request) + "\n")
    Path("load.toml").write_text(
        'title = "x"\n[workload]\nkind = "mooncake"\npath = "é.jsonl"\n', encoding="utf-8"
    )
    assert run("run load.toml")[::2] == (0, b"")


def test_without_utf8_mode_the_error_says_how_to_open_such_a_path() -> None:
    assert main(["run", "é.toml", "--record", "trace.jsonl"]) == 0
    status, _, err = run("replay trace.jsonl", ASCII)
    assert status == 2 and err.endswith(b"set PYTHONUTF8=1\n")


@pytest.mark.parametrize("line", ["é", "serve --token-file é"])
def test_a_bad_argument_is_quoted_as_it_was_typed(line: str) -> None:
    status, _, err = run(line)
    assert (status, err.count(b"\n")) == (2, 1) and "é".encode() in err
