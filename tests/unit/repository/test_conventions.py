"""The repository's own conventions that no linter checks: size limits, names and links.

Each rule is a function that returns a list of complaints. It is applied to the repository, which
must give none, and to a bad example, which must give the expected one.
"""

from __future__ import annotations

import ast
import functools
import re
from collections.abc import Callable, Iterator
from graphlib import TopologicalSorter
from pathlib import Path, PurePosixPath
from urllib.parse import unquote

import pytest

from kvpoll.sim.simulator.collector import collecting_rarely

ROOT = Path(__file__).resolve().parents[3]
PACKAGES = ("spec", "statemachine", "sim", "runtime", "reports")
FUNCTION_LINES_MAX = 70
FILE_LINES_MAX = 700
EMPTY_NAMES = {"utils", "util", "helpers", "helper", "common", "base"}


# --- what the repository contains -----------------------------------------------------------------


def python_files(*folders: str) -> list[PurePosixPath]:
    """Python files below these folders of the repository, as paths from its top, each under its
    real name only.
    """
    found = (
        path
        for folder in folders
        for path in (ROOT / folder).rglob("*.py")
        if path.resolve() == path
    )
    return sorted(PurePosixPath(path.relative_to(ROOT).as_posix()) for path in found)


@functools.cache
def statements(text: str) -> list[ast.AST]:
    """A file's module and all of its statements. Several rules look at every file, and few need its
    expressions.
    """
    found: list[ast.AST] = [ast.parse(text)]
    for node in found:
        for block in ("body", "orelse", "handlers", "finalbody", "cases"):
            found += getattr(node, block, ())
    return found


def nodes(text: str) -> Iterator[ast.AST]:
    """Every node of a file."""
    return ast.walk(statements(text)[0])


@pytest.fixture(scope="module", autouse=True)
def _forget_nodes() -> Iterator[None]:
    """The garbage collector would look through a million nodes, here and in every later test."""
    with collecting_rarely():
        yield
        statements.cache_clear()


SOURCES = python_files(*PACKAGES, "src/kvpoll", "docs/builders")
TESTS = python_files("tests")
TEST_FILES = [path for path in TESTS if path.name.startswith("test_")]


def module_of(path: PurePosixPath) -> str:
    """Dotted name under which a source file is imported: spec/trace.py is kvpoll.spec.trace."""
    parts = path.parts[1:] if path.parts[0] == "src" else ("kvpoll", *path.parts)
    return ".".join(parts).removesuffix(".py").removesuffix(".__init__")


# --- rule: no import cycle between modules --------------------------------------------------------


def imports(path: PurePosixPath, text: str) -> Iterator[tuple[int, str]]:
    """(line, dotted name) of everything a file imports; relative and importlib imports are spelled
    out.
    """
    package = module_of(path) if path.name == "__init__.py" else module_of(path).rpartition(".")[0]
    imports_by_call = "import_module" in text or "__import__" in text
    searched = nodes(text) if imports_by_call else statements(text)
    for node in searched:
        match node:
            case ast.Import(names=names):
                yield from ((node.lineno, name.name) for name in names)
            case ast.ImportFrom(module=module, names=names, level=level):
                above = (
                    ".".join(package.split(".")[: len(package.split(".")) - level + 1])
                    if level
                    else ""
                )
                source = ".".join(filter(None, (above, module)))
                yield from ((node.lineno, f"{source}.{name.name}") for name in names)
            case ast.Call(args=[ast.Constant(value=str(name)), *_]) if call_name(node) in (
                "import_module",
                "__import__",
            ):
                yield node.lineno, name


def call_name(node: ast.Call) -> str:
    """Last word of what is called: ``pytest.raises(...)`` is raises."""
    match node.func:
        case ast.Name(id=name) | ast.Attribute(attr=name):
            return name
    return ""


# --- rules: sizes and names -----------------------------------------------------------------------


def long_functions(path: PurePosixPath, text: str) -> list[str]:
    """Functions longer than a screen, by name, with their length."""
    complaints = []
    for node in statements(text):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            lines = (node.end_lineno or node.lineno) - node.lineno + 1
            if lines > FUNCTION_LINES_MAX:
                complaints.append(
                    f"{path}:{node.lineno}: {node.name} has {lines} lines, over {FUNCTION_LINES_MAX}"
                )
    return complaints


def long_file(path: PurePosixPath, text: str) -> list[str]:
    lines = text.count("\n")
    return [f"{path}: {lines} lines, over {FILE_LINES_MAX}"] if lines > FILE_LINES_MAX else []


def empty_name(path: PurePosixPath, text: str) -> list[str]:
    """A file or folder whose name says nothing about what is inside."""
    del text
    empty = [word for word in (*path.parts[:-1], path.stem) if word in EMPTY_NAMES]
    return [f"{path}: the name {word} says nothing: name the idea inside" for word in empty]


# --- rule: the runtime starts threads in one way --------------------------------------------------

STARTS_THREADS = {
    "Timer",
    "ThreadPoolExecutor",
    "ProcessPoolExecutor",
    "to_thread",
    "run_in_executor",
    "start_http_server",
}


def unwatched_threads(path: PurePosixPath, text: str) -> list[str]:
    """Threads other than those of ``runtime/system/threads.py``, whose exceptions would not reach
    the endpoint's health.
    """
    lines = [line for line, name in imports(path, text) if name.startswith("threading.")]
    for node in nodes(text):
        if isinstance(node, ast.Call) and (
            call_name(node) in STARTS_THREADS or ast.unparse(node.func) == "threading.Thread"
        ):
            lines.append(node.lineno)
    return [f"{path}:{line}: use kvpoll.runtime.system.threads.Thread" for line in lines]


# --- rule: tests start processes and wait in one way ----------------------------------------------

OWN_HELPER = re.compile(
    r"subprocess\.Popen\(|^def (?:_?until|eventually|wait_until)\(", re.MULTILINE
)
MAY_HAVE_OWN_HELPERS = {
    "tests/support/": "It holds the helpers.",
    "tests/tools/bench/": "`kvpoll bench` runs it without tests/ on the path.",
    "tests/tools/pythons/byte_transfer.py": "It runs where only the wheel is installed.",
    "tests/integration/conformance/test_stand_ins.py": "It runs on the fuzzer's virtual clock and sockets.",
    "tests/unit/harness/test_servers.py": "It needs children that nothing but the code under test ends.",
}


def own_helpers(path: PurePosixPath, text: str) -> list[str]:
    """Places that start a process or define a wait without the shared helpers, which bound waits
    and clean up.
    """
    is_of_a_release = "programs" in path.parts
    if is_of_a_release or str(path).startswith(tuple(MAY_HAVE_OWN_HELPERS)):
        return []
    lines = [text.count("\n", 0, found.start()) + 1 for found in OWN_HELPER.finditer(text)]
    return [f"{path}:{line}: use support.processes or support.waiting" for line in lines]


# --- rule: every test can fail --------------------------------------------------------------------

CHECKING_CALLS = {"raises", "warns", "fail", "RaisesGroup", "assert_step", "assert_refuses"}


def checks_something(node: ast.AST) -> bool:
    """An assert about something that is not a constant, or a call like pytest.raises, anywhere
    below node.
    """
    for inner in ast.walk(node):
        if isinstance(inner, ast.Assert) and not isinstance(inner.test, ast.Constant):
            return True
        if isinstance(inner, ast.Call) and call_name(inner) in CHECKING_CALLS:
            return True
    return False


def toothless_tests(path: PurePosixPath, text: str) -> list[str]:
    """Test files and tests that assert nothing, themselves or through a function of the
    same file.
    """
    if not checks_something(statements(text)[0]):
        return [f"{path}: asserts nothing"]
    functions = [
        node
        for node in statements(text)
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    ]
    checkers = {function.name for function in functions if checks_something(function)}
    return [
        f"{path}:{function.lineno}: {function.name} asserts nothing"
        for function in functions
        if function.name.startswith("test_")
        and not checks_something(function)
        and not any(
            isinstance(node, ast.Call) and call_name(node) in checkers
            for node in ast.walk(function)
        )
    ]


# --- rule: one relative link per package ----------------------------------------------------------


def bad_package_links(root: Path) -> list[str]:
    """src/kvpoll holds one link for each package and no other, relative so that a checkout can be
    moved.
    """
    inner = root / "src" / "kvpoll"
    complaints = []
    for package in PACKAGES:
        link = inner / package
        if not link.is_symlink():
            complaints.append(f"src/kvpoll/{package} is not a symbolic link")
        elif (target := str(link.readlink())) != f"../../{package}":
            complaints.append(f"src/kvpoll/{package} points to {target}, not to ../../{package}")
    others = sorted(
        path.name for path in inner.rglob("*") if path.is_symlink() and path.name not in PACKAGES
    )
    return complaints + [f"src/kvpoll/{name} is a link to no package" for name in others]


# --- rule: links in pages lead somewhere ----------------------------------------------------------

FENCE = re.compile(r"^ *(```|~~~).*?^ *\1 *$", re.MULTILINE | re.DOTALL)
CODE = re.compile(r"`[^`\n]*`")
LINKS = (
    re.compile(r"\]\(\s*<?([^)>\s]+)>?[^)]*\)"),  # [text](target "title") and ![alt](target)
    re.compile(r"^ {0,3}\[[^\]]+\]:\s*<?([^>\s]+)>?", re.MULTILINE),  # [name]: target
    re.compile(r"""\b(?:src|href|srcset)=["']([^"']+)["']"""),  # <img src="target">
)


def broken_links(root: Path, page: Path) -> list[str]:
    """Links of one Markdown page to files that are not there. Web addresses and anchors are not
    followed.
    """
    text = CODE.sub("", FENCE.sub("", page.read_text(encoding="utf-8")))
    complaints = []
    for target in (found for pattern in LINKS for found in pattern.findall(text)):
        name = unquote(re.split(r"[#?]", target)[0])
        if not name or re.match(r"[a-z][a-z0-9+.-]*:|//", target, re.IGNORECASE):
            continue
        start = root / name.lstrip("/") if name.startswith("/") else page.parent / name
        if not start.exists():
            complaints.append(f"{page.relative_to(root)}: links to {target}, which does not exist")
    return complaints


def pages() -> list[Path]:
    below = [
        page for folder in ("docs", "tests", *PACKAGES) for page in (ROOT / folder).rglob("*.md")
    ]
    return sorted([*ROOT.glob("*.md"), *below])


# --- the rules, applied to the repository ---------------------------------------------------------

Rule = Callable[[PurePosixPath, str], list[str]]


def complaints_of(rule: Rule, paths: list[PurePosixPath]) -> list[str]:
    return [
        line for path in paths for line in rule(path, (ROOT / path).read_text(encoding="utf-8"))
    ]


def assert_none(complaints: list[str]) -> None:
    """All complaints, one a line: a bare comparison with [] would show the first and hide
    the rest.
    """
    assert not complaints, "\n" + "\n".join(complaints)


def test_there_is_a_repository_to_check() -> None:
    """Without this, a moved folder would make every rule below hold because nothing is read."""
    assert {path.parts[0] for path in SOURCES} >= set(PACKAGES)
    assert PurePosixPath("tests/unit/repository/test_conventions.py") in TEST_FILES


def test_there_is_no_import_cycle() -> None:
    """Between modules, where import-linter checks packages. Imports inside functions and for type
    checking count too.
    """
    paths = {module_of(path): path for path in SOURCES}

    def module_with(name: str) -> str:
        return name if name in paths or not name else module_with(name.rpartition(".")[0])

    graph = {
        module: {module_with(name) for _, name in imports(path, (ROOT / path).read_text("utf-8"))}
        - {module, ""}
        for module, path in paths.items()
    }
    assert "kvpoll.statemachine.ranks.rank" in graph["kvpoll.statemachine.prefill.sender"]
    TopologicalSorter(graph).prepare()  # raises CycleError


def test_functions_fit_on_a_screen() -> None:
    assert_none(complaints_of(long_functions, SOURCES + TESTS))


def test_files_hold_one_idea() -> None:
    assert_none(complaints_of(long_file, SOURCES + TESTS))


def test_names_say_what_is_inside() -> None:
    assert_none(complaints_of(empty_name, SOURCES + TESTS))


def test_the_runtime_starts_threads_in_one_way_only() -> None:
    assert_none(complaints_of(unwatched_threads, python_files("runtime")))


def test_tests_start_processes_and_wait_through_the_shared_helpers() -> None:
    assert_none(complaints_of(own_helpers, TESTS))


def test_every_test_can_fail() -> None:
    assert_none(complaints_of(toothless_tests, TEST_FILES))


def test_each_package_has_one_relative_link() -> None:
    assert_none(bad_package_links(ROOT))


def test_links_in_pages_lead_to_files() -> None:
    assert_none([line for page in pages() for line in broken_links(ROOT, page)])


# --- the rules, seen to fail ----------------------------------------------------------------------


def test_a_long_function_is_named_with_its_length() -> None:
    text = "class Rank:\n    async def drain(self):\n" + "        pass\n" * 70
    assert long_functions(PurePosixPath("sim/a.py"), text) == [
        "sim/a.py:2: drain has 71 lines, over 70"
    ]
    assert long_functions(PurePosixPath("sim/a.py"), "def f():\n" + "    pass\n" * 69) == []


@pytest.mark.parametrize(
    "text", ["threading.Thread(target=f)", "from threading import Thread", "asyncio.to_thread(f)"]
)
def test_an_unwatched_thread_is_named(text: str) -> None:
    path = PurePosixPath("runtime/a.py")
    assert unwatched_threads(path, text) == [
        "runtime/a.py:1: use kvpoll.runtime.system.threads.Thread"
    ]
    assert unwatched_threads(path, "threads.Thread('name', f)") == []


@pytest.mark.parametrize("text", ["subprocess." + "Popen(command)", "def until(holds): ..."])
def test_an_own_helper_is_named(text: str) -> None:
    complaint = "tests/a.py:2: use support.processes or support.waiting"
    assert own_helpers(PurePosixPath("tests/a.py"), f"import subprocess\n{text}") == [complaint]
    assert own_helpers(PurePosixPath("tests/support/a.py"), text) == []


def test_a_long_file_is_named_with_its_length() -> None:
    assert long_file(PurePosixPath("sim/a.py"), "pass\n" * 701) == ["sim/a.py: 701 lines, over 700"]
    assert long_file(PurePosixPath("sim/a.py"), "pass\n" * 700) == []


@pytest.mark.parametrize(
    "path", ["sim/utils.py", "runtime/common/tcp.py", "tests/unit/helpers.py", "spec/base.py"]
)
def test_an_empty_name_is_named(path: str) -> None:
    assert len(empty_name(PurePosixPath(path), "")) == 1
    assert empty_name(PurePosixPath("sim/baseline.py"), "") == []


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("def test_a():\n    run()\n", "a.py: asserts nothing"),
        ("def test_a():\n    assert True\n", "a.py: asserts nothing"),
        (
            "def test_a():\n    assert f()\ndef test_b():\n    f()\n",
            "a.py:3: test_b asserts nothing",
        ),
        (
            "class TestA:\n    async def test_a(self):\n        with open(x):\n            f()\nassert x\n",
            "a.py:2: test_a asserts nothing",
        ),
    ],
)
def test_a_toothless_test_is_named(text: str, complaint: str) -> None:
    assert toothless_tests(PurePosixPath("a.py"), text) == [complaint]


@pytest.mark.parametrize(
    "body",
    [
        "assert f() == 1",
        "with pytest.raises(ValueError):\n        f()",
        "pytest.fail('no')",
        "judge(f())",
    ],
)
def test_a_test_with_teeth_is_left_alone(body: str) -> None:
    text = f"def judge(x):\n    assert x == 1\n\ndef test_a():\n    {body}\n"
    assert toothless_tests(PurePosixPath("a.py"), text) == []


def test_a_bad_package_link_is_named(tmp_path: Path) -> None:
    inner = tmp_path / "src" / "kvpoll"
    inner.mkdir(parents=True)
    for package in PACKAGES:
        (tmp_path / package).mkdir()
        (inner / package).symlink_to(f"../../{package}")
    assert bad_package_links(tmp_path) == []

    (inner / "sim").unlink()
    (inner / "sim").mkdir()
    (inner / "spec").unlink()
    (inner / "spec").symlink_to(tmp_path / "spec")
    (inner / "cellar").symlink_to("../../sim")
    assert bad_package_links(tmp_path) == [
        f"src/kvpoll/spec points to {tmp_path}/spec, not to ../../spec",
        "src/kvpoll/sim is not a symbolic link",
        "src/kvpoll/cellar is a link to no package",
    ]


def test_a_broken_link_is_named(tmp_path: Path) -> None:
    (tmp_path / "docs").mkdir()
    (tmp_path / "docs" / "two words.md").touch()
    page = tmp_path / "docs" / "page.md"
    good = '[a](two%20words.md#x "title") [b](#here) [c](https://example.org/x) [d](/docs/page.md) `[e](gone)`\n'
    page.write_text(good + "```\n[f](gone)\n```\n", encoding="utf-8")
    assert broken_links(tmp_path, page) == []

    bad = '[a](gone.md#x)\n![b](<gone.png>)\n<img src="../gone.svg">\n\n[c]: gone.txt\n'
    page.write_text(bad, encoding="utf-8")
    gone = ["gone.md#x", "gone.png", "gone.txt", "../gone.svg"]
    assert broken_links(tmp_path, page) == [
        f"docs/page.md: links to {x}, which does not exist" for x in gone
    ]
