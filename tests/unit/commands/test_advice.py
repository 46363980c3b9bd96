"""What an error or a warning tells the user to do works."""

import re
import tomllib
from importlib.metadata import packages_distributions
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from support import processes
from support.markers import in_ci

from kvpoll.cli import main
from kvpoll.spec.extras import MODULES, how_to_install

ROOT = Path(__file__).parents[3]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
EXTRA = re.compile(r"kvpoll\[([\w,-]+)\]")

HIDE_MODULES = """
import sys
sys.modules.update(dict.fromkeys(sys.argv[1].split()))
"""


def command(line):
    return f"from kvpoll.cli import main; sys.exit(main({line.split()}))"


ONLY_LOOPBACK = ["unshare", "-rn", "sh", "-ec", 'ip link set lo up; exec "$@"', "-"]
"""Ray listens on all interfaces."""

TOY_ENGINE = ROOT / "tests/unit/fuzzing/toy_engines.py"
PROGRAMS = {
    "bench": command("bench --help"),
    "view": command("view happy --out a.png --perfetto a.pftrace"),
    "reproduce": command("reproduce sglang-24772"),
    "prove": command("prove"),
    "demo": command("demo"),
    "fuzz": command(f"fuzz {TOY_ENGINE}:Correct --cases 2 --no-sweep"),
    "ray": command("run happy --seeds 2 --backend ray"),
    "figures": "from kvpoll.reports import draw",
    "transitions": "from kvpoll.statemachine import view; view._library_machine()",
}
"""One program for each place that advises an extra."""


@pytest.fixture(scope="module")
def installs():
    """Return a function that gives the modules of an advice's extra, by pyproject.toml."""
    providers = packages_distributions()

    def modules(advice):
        lines = list(PROJECT["dependencies"])
        for extra in EXTRA.findall(advice):
            lines += PROJECT["optional-dependencies"][extra]
        names = {canonicalize_name(Requirement(line).name) for line in lines}
        return names | {
            module
            for module, found in providers.items()
            if names & set(map(canonicalize_name, found))
        }

    return modules


def test_each_advised_extra_has_its_module(installs):
    for modules in MODULES.values():
        for module in modules:
            assert module in installs(how_to_install(f"{module}.part"))
    assert "kvpoll" not in how_to_install("vllm")


def test_no_message_chooses_an_extra_by_itself():
    for folder in ("src", "spec", "sim", "runtime", "reports"):
        for path in (ROOT / folder).rglob("*.py"):
            assert "/kvpoll[" not in path.read_text(encoding="utf-8"), path


@pytest.mark.slow
@pytest.mark.parametrize("name", in_ci(PROGRAMS, "bench"))
def test_following_the_advice_from_a_bare_installation_ends_in_success(name, installs, tmp_path):
    installed = installs("")
    missing = {module for modules in MODULES.values() for module in modules} - installed
    followed = 0
    while True:
        line = processes.python("-c", HIDE_MODULES + PROGRAMS[name], " ".join(missing))
        ran = processes.run([*ONLY_LOOPBACK, *line], status=None, cwd=tmp_path, limit_s=600)
        printed = ran.stdout + ran.stderr
        if ran.returncode == 0 and "pip install" not in printed:
            break
        assert missing & installs(printed), printed
        missing -= installs(printed)
        followed += 1
    assert followed > 0


def test_a_value_that_a_repeated_option_replaces_is_named(capsys, tmp_path):
    path = tmp_path / "second.csv"
    path.write_text("time_s,isl,osl\n1,100,2\n")
    line = ["run", "happy", "--trace", "first.csv", "--trace", str(path), "--seed=1", "--seed=1"]
    assert main(line) == 0
    warnings = capsys.readouterr().err
    assert "--trace first.csv is ignored" in warnings
    assert "--seed" not in warnings
    assert main([*line, "--require-checked"]) == 2


@pytest.mark.slow
def test_a_cluster_that_exceeds_the_memory_is_no_internal_error(tmp_path):
    path = tmp_path / "large.toml"
    path.write_text(
        'format = 3\ntitle = "large"\nworkload = { kind = "synthetic" }\n'
        "topology.decode = { tp = 512, kv_pages = 65536 }\n"
    )
    line = ["prlimit", f"--as={700 << 20}", *processes.kvpoll("run", path)]
    ran = processes.run(line, status=2, variables={"OPENBLAS_NUM_THREADS": "1"})
    assert re.fullmatch(r"kvpoll: out of memory; .*kv_pages.*\n", ran.stderr)
