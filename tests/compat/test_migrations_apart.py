"""Today's formats are read without any migration, and an older file loads only its own."""

from pathlib import Path

import pytest
from support import processes
from support.release_source import LAST_COMMIT

LAST = Path(__file__).with_name(LAST_COMMIT) / "files"
FIRST = Path(__file__).with_name("324105f") / "files"

PROGRAM = """
import contextlib, io, shlex, sys
from kvpoll.cli import main
with contextlib.redirect_stdout(io.StringIO()):
    for line in sys.argv[1:]:
        assert main(shlex.split(line)) in (0, 1, 4), line
print(*sorted(name for name in sys.modules if name.startswith("kvpoll.") and ".migrations" in name))
"""


def migrations_of(folder: Path, *lines: str) -> set[str]:
    return set(processes.run(processes.python("-c", PROGRAM, *lines), cwd=folder).stdout.split())


def test_todays_formats_import_no_migration(tmp_path: Path) -> None:
    seeds = "run happy --seeds 1 --jobs 1 --store seeds.jsonl"
    lines = [
        "list scenarios",
        "run sglang-24772 --profile before-sglang-24772 --set waiting_timeout_s=100 --record a.jsonl",
        "validate a.jsonl",
        "replay a.jsonl",
        "shrink a.jsonl --out shrunk.toml",
        "run ./shrunk.toml",
        f"run happy --defect {LAST / 'needs-another.toml'}",
        f"view {LAST / 'finding-vllm-pull-partner.jsonl'} --out finding.html",
        seeds,
        seeds,
    ]
    assert migrations_of(tmp_path, *lines) == set()


@pytest.mark.parametrize(
    ("line", "module"),
    [
        (f"validate {FIRST / 'holds.jsonl'}", "kvpoll.spec.migrations.traces"),
        (f"run {FIRST / 'late.toml'}", "kvpoll.sim.migrations.scenarios"),
    ],
    ids=["trace", "scenario"],
)
def test_an_older_file_imports_its_migration(line: str, module: str, tmp_path: Path) -> None:
    assert migrations_of(tmp_path, line) == {module, module.rpartition(".")[0]}
