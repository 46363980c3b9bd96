"""No command overwrites its input, and an output whose name ends in .gz is gzipped."""

import gzip
import json
import shlex
from pathlib import Path

import pytest

from kvpoll.cli import main
from kvpoll.commands.fuzz_files import plain_log
from kvpoll.fuzzing.findings.known import add_known, read_known
from kvpoll.fuzzing.guidance.corpus_file import load_corpus, save_corpus

ONE = '{ kind = "requests", requests = [{ at_s = 1, input_tokens = 512, output_tokens = 2 }] }'
FILES = {
    "mine.toml": f'format = 3\ntitle = "mine"\nworkload = {ONE}\n',
    "of-file.toml": 'format = 3\ntitle = "x"\nworkload = { kind = "file", path = "load.jsonl" }\n',
    # Without its line end, a store would take this for half a line, and cut it off.
    "load.jsonl": '{"timestamp": 1000, "input_length": 512, "output_length": 2}',
    "slower.toml": 'title = "slower"\nnumbers = { waiting_timeout_s = 30 }\n',
    "limits_of_mine.py": "LIMIT_S = 2\n",
    "checks.py": (
        "import limits_of_mine\nfrom kvpoll.testing import invariant\n"
        "@invariant('Any.')\ndef fine(event: 'Resulted'): pass\n"
    ),
    "known.json": "",
    "secret": "0123456789abcdef0123456789abcdef\n",
}


@pytest.fixture(autouse=True)
def _files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, text in FILES.items():
        Path(name).write_text(text)
    Path("symbolic").symlink_to("mine.toml")
    Path("hard").hardlink_to("mine.toml")


def kvpoll(command):
    return main(shlex.split(command))


@pytest.mark.parametrize(
    "command",
    [
        "run ./mine.toml --record mine.toml",
        "run ./mine.toml --record symbolic",
        "run ./mine.toml --record hard",
        "run ./mine.toml --real --record mine.toml",
        "run happy --trace load.jsonl --record load.jsonl",
        "run happy --trace load.jsonl --seeds 1 --store load.jsonl",
        "run ./of-file.toml --record load.jsonl",
        "run ./mine.toml --defect slower.toml --record slower.toml",
        "run ./mine.toml --profile reference+slower --record slower.toml",
        "run ./mine.toml --check checks.py:fine --record checks.py",
        "up ./mine.toml --record mine.toml",
        "up ./mine.toml --picture mine.toml",
        "view ./of-file.toml --perfetto load.jsonl",
        "shrink ./mine.toml --defect slower.toml --out slower.toml",
        "shrink 'kvpoll run ./mine.toml' --out mine.toml",
        "fuzz mooncake --known known.json --corpus known.json",
        "fuzz mooncake --replay load.jsonl --log load.jsonl",
        "doctor tcp --hosts 127.0.0.1 127.0.0.1 --secret-file secret --report secret",
        "bench steps --trace load.jsonl --out load.jsonl",
    ],
)
def test_an_output_that_is_an_input_is_refused(command, capsys):
    assert kvpoll(command) == 2
    assert "is an input of this command" in capsys.readouterr().err
    assert {name: Path(name).read_text() for name in FILES} == FILES


def test_a_module_that_a_users_file_imports_is_an_input():
    module = Path("imported_only_here.py")
    module.write_text("LIMIT_S = 2\n")
    Path("checks.py").write_text(FILES["checks.py"].replace("limits_of_mine", module.stem))
    assert kvpoll(f"run ./mine.toml --check checks.py --record {module}") == 2
    assert module.read_text() == "LIMIT_S = 2\n"


def test_what_an_earlier_command_has_read_can_be_written():
    assert kvpoll("run ./mine.toml --record trace.jsonl") == 0
    assert kvpoll("validate trace.jsonl") == 0
    assert kvpoll("run ./mine.toml --record trace.jsonl") == 0


def test_a_gzipped_trace_is_read_by_every_command():
    run = "run sglang-24772 --profile before-sglang-24772"
    assert kvpoll(f"{run} --record plain.jsonl") == kvpoll(f"{run} --record trace.jsonl.gz") == 1
    assert gzip.decompress(Path("trace.jsonl.gz").read_bytes()) == Path("plain.jsonl").read_bytes()
    # Earlier releases wrote plain text under such a name.
    Path("plain.jsonl").rename("old.jsonl.gz")
    for name in ("trace.jsonl.gz", "old.jsonl.gz"):
        assert kvpoll(f"validate {name}") == 1
        assert kvpoll(f"replay {name}") == 0
        assert kvpoll(f"shrink {name} --budget 0.1") == 0
        assert kvpoll(f"view {name} --perfetto run.pftrace.gz") == 0
    assert gzip.decompress(Path("run.pftrace.gz").read_bytes())


def test_a_shrunk_scenario_and_its_page_and_figure_are_gzipped():
    profile = "--profile before-sglang-24772"
    assert kvpoll(f"shrink sglang-24772 {profile} --budget 0.1 --out small.toml.gz") == 0
    assert kvpoll("reproduce small.toml.gz") == 0
    assert kvpoll(f"run small.toml.gz {profile} --record trace.jsonl") == 1
    assert kvpoll("replay trace.jsonl") == 0
    for name in ("page.html.gz", "figure.svg.gz"):
        assert kvpoll(f"view small.toml.gz --out {name}") == 0
    for name, part in {
        "small.toml": b"[[expect]]",
        "page.html": b"<html",
        "figure.svg": b"<svg",
    }.items():
        assert part in gzip.decompress(Path(f"{name}.gz").read_bytes())


def test_a_truncated_gzipped_trace_is_bad_input(capsys):
    kvpoll("run ./mine.toml --record trace.gz")
    Path("trace.gz").write_bytes(Path("trace.gz").read_bytes()[:-100])
    assert kvpoll("replay trace.gz") == 2
    assert "truncated" in capsys.readouterr().err


def test_a_gzipped_store_resumes_after_a_crash(capsys):
    store = Path("seeds.jsonl.gz")
    assert kvpoll(f"run ./mine.toml --seeds 2 --jobs 1 --store {store}") == 0
    store.write_bytes(store.read_bytes()[:-50])
    assert kvpoll(f"run ./mine.toml --seeds 3 --jobs 1 --store {store}") == 0
    assert "1 seed already in" in capsys.readouterr().out
    _header, *records = map(json.loads, gzip.decompress(store.read_bytes()).splitlines())
    assert [record["seed"] for record in records] == [0, 1, 2]


def test_the_files_of_the_fuzzer_are_gzipped():
    known, corpus, log = map(Path, ("known.json.gz", "corpus.json.gz", "engine.log.gz"))
    add_known(known, [])
    assert read_known(known) == []
    save_corpus(corpus, "mooncake", [])
    assert not load_corpus(corpus).cases
    with plain_log(log) as plain:
        plain.write_text("started\n")
    assert all(gzip.decompress(path.read_bytes()) for path in (known, corpus, log))
