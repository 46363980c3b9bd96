"""Every reader refuses a file that is too large, before it parses it."""

import os
import re
from pathlib import Path

import pytest
from support import processes

from kvpoll.cli import main
from kvpoll.engines import options
from kvpoll.fuzzing.findings.known import load_known
from kvpoll.fuzzing.guidance.corpus_file import load_corpus
from kvpoll.runtime.transports.agents import nics
from kvpoll.runtime.transports.interface import TransportError
from kvpoll.sim.inputs.scenario import load_scenario
from kvpoll.spec import file_limits
from kvpoll.spec.protocol import load
from kvpoll.spec.source import BadInput, Source

DOTTED = ".".join("a" * 20_000)


def huge(name):
    """Make a file of 2 GiB without a line end, which takes no space."""
    Path(name).write_text("{")
    os.truncate(name, 2 << 30)
    return Path(name)


@pytest.mark.parametrize(
    "command",
    [
        "run huge.toml",
        "explore huge.toml",
        "run happy --defect huge.toml",
        "run happy --hooks huge.py",
        "run happy --seeds 1 --store huge.jsonl",
        "validate huge.jsonl",
        "replay huge.jsonl",
        "shrink huge.jsonl",
        "view huge.jsonl",
        "serve --port 0 --token-file huge",
        pytest.param("run happy --trace huge.jsonl", marks=pytest.mark.slow),
    ],
)
def test_a_command_refuses_a_huge_file(command, capsys, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    arguments = command.split()
    huge(arguments[-1])
    assert main(arguments) == 2
    error = capsys.readouterr().err
    assert re.search(r"huge\S* is over [\d,]+ MiB, the limit of .*_SCALE=\d", error)


@pytest.mark.parametrize(
    "read",
    [
        load_known,
        load_corpus,
        lambda path: options.read({"secret_file": path}, "secret"),
        lambda path: nics.of_gpu(str(path), 0),
    ],
)
def test_a_reader_refuses_a_huge_file(read, tmp_path):
    with pytest.raises((BadInput, TransportError), match=r"MiB, the limit of .*_SCALE=\d"):
        read(huge(tmp_path / "huge.json"))


def test_a_file_without_an_end_is_refused():
    with pytest.raises(BadInput, match="is over 16 MiB"):
        Source("/dev/zero")


COSTLY = {
    "key": (f"\n{DOTTED} = 1", ":2: a dotted key has over 16 parts"),
    "header": (f"[[{DOTTED}]]", ":1: a dotted key"),
    "quoted": ("x = {" + " . ".join(['"#"', "'='"] * 9) + " = 1}", ":1: a dotted key"),
    "after strings": (f'x = ["""\n\\""""", \'\'\'"\'\'\'\', {{{DOTTED} = 1}}]', ":2: a dotted key"),
    "number": ("x = " + "9" * 5000, ":1: a key or number has over 256 characters"),
    "tables": ("".join(f"k{n}{'.a' * 15} = 1\n" for n in range(7000)), "over 100,000 tables"),
}


@pytest.mark.parametrize(("text", "error"), COSTLY.values(), ids=COSTLY)
def test_a_small_toml_file_of_a_costly_shape_is_refused(text, error):
    with pytest.raises(BadInput, match=error):
        Source("costly.toml", text)


def test_strings_comments_and_numbers_are_not_keys():
    story = f"[{DOTTED}]\n[{' ' * 20_000}\n"
    numbers = [0.5] * 100
    text = f'# {DOTTED}\nstory = """\n{story}"""\ntitle = "{DOTTED}"\nnumbers = {numbers}'
    assert Source("fine.toml", text).data == {"story": story, "title": DOTTED, "numbers": numbers}


def test_the_manual_states_the_limits():
    manual = (Path(__file__).parents[3] / "docs/limits.md").read_text(encoding="utf-8")
    for limit in vars(file_limits).values():
        if isinstance(limit, file_limits.Limit):
            assert re.search(rf"\| {limit.mib:,} \| .*{limit.what}", manual)


BEYOND_A_LIMIT = {
    "size": lambda: "x = 1 #" + " " * (33 << 20),
    "word": lambda: f"x.{'a' * 600} = 1",
    "key": lambda: f"x{'.a' * 48} = 1",
    "tables": lambda: f"x = [{'[],' * 100_001}]",
}


@pytest.mark.parametrize("limit", BEYOND_A_LIMIT)
def test_the_proposed_setting_raises_the_limit(limit, monkeypatch, tmp_path):
    path = tmp_path / "large.toml"
    path.write_text(BEYOND_A_LIMIT[limit]())
    with pytest.raises(BadInput) as refused:
        Source(path)
    proposed_setting = str(refused.value).split()[-1]
    variable, value = proposed_setting.split("=")
    monkeypatch.setenv(variable, value)
    assert list(Source(path).data) == ["x"]


@pytest.mark.parametrize("value", ["0", "-1", "64MiB", "nan"])
def test_a_wrong_setting_is_named(value, monkeypatch):
    monkeypatch.setenv("KVPOLL_LIMIT_SCALE", value)
    with pytest.raises(BadInput, match="KVPOLL_LIMIT_SCALE must be a whole number"):
        Source("small.toml", "x = 1")


def test_the_command_line_names_a_wrong_setting_in_one_line():
    command = processes.kvpoll("run", "happy")
    done = processes.run(command, variables={"KVPOLL_LIMIT_SCALE": "x"}, status=2)
    [line] = done.stderr.splitlines()
    assert line.startswith("kvpoll: KVPOLL_LIMIT_SCALE must be a whole number")


@pytest.mark.slow
def test_a_scenario_of_75000_requests_opens(tmp_path):
    request = "[[workload.requests]]\nat_s = 1.5\ninput_tokens = 2000\noutput_tokens = 200\n"
    path = tmp_path / "long.toml"
    path.write_text(
        'format = 3\ntitle = "long"\n[workload]\nkind = "requests"\n' + request * 75_000
    )
    assert len(load_scenario(path, load()).requests) == 75_000
