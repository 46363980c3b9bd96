"""A wheel, installed outside the checkout, is a working kvpoll, and its types reach the user."""

from __future__ import annotations

import json
import re
import shutil
import sys
import sysconfig
from pathlib import Path

import pytest
from snapshot import ATTRIBUTES
from support import processes
from support.release_source import LAST_COMMIT
from support.wheel import wheel
from test_released_interface import INTENDED

CHECKOUT = Path(__file__).resolve().parents[2]


def run(*words: str | Path, cwd: Path, status: int = 0) -> str:
    return processes.run(
        words, cwd=cwd, status=status, variables={"PYTHONPATH": None}, limit_s=600
    ).stdout


@pytest.fixture(scope="module")
def venv(tmp_path_factory: pytest.TempPathFactory) -> Path:
    tmp_path = tmp_path_factory.mktemp("installed")
    venv = tmp_path / "venv"
    run(sys.executable, "-m", "venv", "--without-pip", venv, cwd=tmp_path)
    python = venv / "bin" / "python"
    pip = (sys.executable, "-m", "pip", "--disable-pip-version-check", "--python", python)
    run(*pip, "install", "--no-deps", "--no-index", "--no-compile", wheel(), cwd=tmp_path)
    # Dependencies come from this environment. Its own .pth files are not processed, so the checkout
    # stays invisible.
    [packages] = venv.glob("lib/*/site-packages")
    (packages / "dependencies.pth").write_text(sysconfig.get_path("purelib"), encoding="utf-8")

    assert run(
        python, "-c", "import kvpoll.sim; print(kvpoll.sim.__file__)", cwd=tmp_path
    ).startswith(str(packages))
    return venv


@pytest.mark.slow
def test_an_installed_wheel_reproduces_the_races(venv: Path, tmp_path: Path) -> None:
    rows = json.loads(run(venv / "bin" / "kvpoll", "reproduce", "--json", cwd=tmp_path))["rows"]
    assert {row["verdict"] for row in rows if row["scenario"] == "sglang-24772"} == {
        "breaks",
        "holds",
    }


@pytest.mark.slow
def test_the_extensions_use_the_functions_that_every_python_has_for_sizes(venv: Path) -> None:
    extensions = list(venv.glob("lib/*/site-packages/kvpoll/**/*.abi3.so"))
    assert len(extensions) == 3
    for extension in extensions:
        assert not re.findall(rb"\0(PyArg_ParseTuple|Py_BuildValue)\0", extension.read_bytes())


MYPY_CONFIG = """
[mypy]
strict = true
[mypy-torch.*,transformers.*]
follow_imports = skip
ignore_missing_imports = true
# vLLM is not installed here, and fastlink is the library for which that example has a stand-in.
[mypy-vllm.*,fastlink]
ignore_missing_imports = true
[mypy-ticket_connector]
disallow_subclassing_any = false
"""
"""transformers is not installed here, and checking torch would take most of the time."""

TYPED = re.compile(
    r"kvpoll\.(runtime|sim)\.(\w*Endpoint|\w*Transfer|\w+Result|Outcome|Violation|Counterexample|run|explore|shrink)"
)
INSTANCES = {
    "endpoint": "runtime.DecodeEndpoint",
    "transfer": "runtime.DecodeTransfer",
    "outcome": "sim.Outcome",
}


GONE = INTENDED.get("python_api", [])


def released_names() -> str:
    """A program that reveals the type of every released name, and of each member of an endpoint,
    transfer or result.
    """
    pinned = Path(__file__).with_name(LAST_COMMIT) / "interface.json"
    names = json.loads(pinned.read_text(encoding="utf-8"))["python_api"]
    lines = []
    for number, (name, found) in enumerate(sorted(names.items())):
        if f"/{name} is gone" in GONE:
            continue
        module, _, last = name.rpartition(".")
        lines += [
            f"from {module} import {last} as name_{number}",
            f"reveal_type(name_{number})  # {name}",
        ]
        members = {*found.get("members", ())} if TYPED.fullmatch(name) else set()
        members.update(
            *(
                ATTRIBUTES[kind].split()
                for kind, own in INSTANCES.items()
                if name == f"kvpoll.{own}"
            )
        )
        members -= {each for each in members if f"/{name}/members/{each} is gone" in GONE}
        if members:
            lines.append(f"def members_{number}(own: name_{number}) -> None:")
            lines += [f"    reveal_type(own.{member})  # {name}" for member in sorted(members)]
    return "\n".join(lines)


@pytest.mark.slow
def test_mypy_accepts_the_examples_rejects_mistakes_and_knows_every_released_name(
    venv: Path, tmp_path: Path
) -> None:
    examples = [shutil.copy(path, tmp_path) for path in (CHECKOUT / "examples").rglob("*.py")]
    mistakes = Path(shutil.copy(Path(__file__).with_name("typed_use.py"), tmp_path)).read_text(
        encoding="utf-8"
    )
    (tmp_path / "released.py").write_text(released := released_names(), encoding="utf-8")
    (tmp_path / "mypy.ini").write_text(MYPY_CONFIG, encoding="utf-8")
    report = run(
        venv / "bin" / "python",
        "-m",
        "mypy",
        *examples,
        "typed_use.py",
        "released.py",
        cwd=tmp_path,
        status=1,
    )

    planted = enumerate((line.partition("  # ")[2] for line in mistakes.splitlines()), 1)
    errors = set(re.findall(r"^(\S+:\d+): error: .*\[(.*)\]$", report, re.MULTILINE))
    expected = {(f"typed_use.py:{number}", code) for number, code in planted if code}
    assert errors == expected, "\n".join(line for line in report.splitlines() if ": error" in line)
    revealed = re.findall(
        r'^released.py:(\d+): note: Revealed type is "(.*)"$', report, re.MULTILINE
    )
    untyped = [
        released.splitlines()[int(at) - 1]
        for at, found in revealed
        if re.search(r"(^|-> )Any$", found)
    ]
    # A tensor, because torch is skipped, and an event of any class.
    assert len(revealed) > 200 and [line.rpartition(".")[2] for line in untyped] == [
        "as_tensor",
        "decode",
    ]
