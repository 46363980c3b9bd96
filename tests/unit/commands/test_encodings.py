"""Every reader of a user's file takes UTF-8 with a byte order mark, and names any other encoding."""

import json
import shutil
from pathlib import Path

import pytest
from support.release_source import CHECKOUT, LAST_COMMIT

from kvpoll.cli import main
from kvpoll.fuzzing.findings.finding import read_case
from kvpoll.fuzzing.findings.known import read_known
from kvpoll.fuzzing.guidance.corpus_file import load_corpus
from kvpoll.sim.inputs.scenario import find
from kvpoll.spec.source import BadInput

STORED = CHECKOUT / "tests/compat" / LAST_COMMIT
MANIFEST = json.loads((STORED / "manifest.json").read_text(encoding="utf-8"))

WIDE = ["utf-16", "utf-16-le", "utf-16-be", "utf-32"]
REFUSAL = "is not UTF-8 text; save it as UTF-8"
WORKLOAD = "time_s,input_tokens,output_tokens,name\n0,600,5,Zoë\n1,700,5,Zoë\n"
LOG = "[2026-01-02 10:00:00 TP0] Zoë\nValueError: Unexpected poll case: 4\n"
SEEDS = "run happy --seeds 1 --jobs 1 --store"


def written_by(line):
    assert main([*line.split(), "written"]) == 0
    return Path("written").read_text(encoding="utf-8")


COMMANDS = {
    "run": lambda: find("happy").read_text(encoding="utf-8"),
    "run happy --trace": lambda: WORKLOAD,
    "list races": lambda: LOG,
    "validate": lambda: written_by("run happy --record"),
    "replay": lambda: written_by("run happy --record"),
    SEEDS: lambda: written_by(SEEDS),
}
"""A command, and the text of a file that it takes as its last word."""


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def answer(capsys):
    def on_file(line, text, encoding):
        Path("given.txt").write_text(text, encoding=encoding)
        capsys.readouterr()
        status = main([*line.split(), "./given.txt"])
        return status, *capsys.readouterr()

    return on_file


@pytest.mark.parametrize("line", COMMANDS)
def test_a_command_reads_utf8_and_refuses_wide_text(line, answer):
    text = COMMANDS[line]()
    assert answer(line, text, "utf-8-sig")[0] == 0
    for encoding in WIDE:
        status, _, error = answer(line, text, encoding)
        assert status == 2 and REFUSAL in error, encoding


@pytest.mark.parametrize(
    ("read", "name"),
    [
        (read_case, f"{LAST_COMMIT}/files/finding-vllm-pull-partner.jsonl"),
        (read_known, "2c7cb269/files/known-nixl.json"),
        (load_corpus, "2c7cb269/files/corpus-nixl.json"),
    ],
)
def test_the_fuzzer_reads_utf8_and_refuses_wide_text(read, name):
    path = Path(shutil.copy(STORED.parent / name, "given"))
    text = path.read_text(encoding="utf-8")
    plain = read(path)
    path.write_text(text, encoding="utf-8-sig")
    assert read(path) == plain
    for encoding in WIDE:
        path.write_text(text, encoding=encoding)
        with pytest.raises(BadInput, match=REFUSAL):
            read(path)


def test_only_a_log_may_have_a_byte_that_is_not_utf8(answer):
    status, _, error = answer("run happy --trace", WORKLOAD, "cp1252")
    assert status == 2 and REFUSAL in error
    status, printed, _ = answer("list races", LOG, "cp1252")
    assert status == 0 and "Unexpected poll case" in printed


def test_a_wide_log_in_a_folder_is_not_left_out_in_silence(capsys):
    Path("logs").mkdir()
    Path("logs/quiet.log").write_text("started\n")
    Path("logs/crashed.log").write_text(LOG, encoding="utf-16")
    assert main(["list", "races", "logs"]) == 0
    assert "only UTF-8 text" in capsys.readouterr().err


def test_one_wide_recording_among_others_is_not_left_out_in_silence(capsys):
    case = MANIFEST["recordings"][0]
    shutil.copytree(STORED / "files" / case["folder"], case["folder"])
    last = Path(case["files"][-1])
    last.write_text(last.read_text(encoding="utf-8"), encoding="utf-16")
    assert main(["validate", case["folder"]]) == 2
    assert REFUSAL in capsys.readouterr().err
