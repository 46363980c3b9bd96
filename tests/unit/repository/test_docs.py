"""The manual matches the product: links resolve, examples run, and every failure cause has a
troubleshooting row.

``test_conventions.py`` checks that linked files exist; this file checks the anchors.
"""

from __future__ import annotations

import ast
import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from builders.invariant_names import named
from support import processes

from kvpoll.engines import options, recipes
from kvpoll.runtime import DecodeEndpoint, Layout, Settings
from kvpoll.sim.simulator.collector import collecting_rarely
from kvpoll.spec.vocabulary import REFUSALS
from kvpoll.statemachine.decisions import MISMATCH

ROOT = Path(__file__).resolve().parents[3]
FOLDERS = ("docs", "tests", "spec", "statemachine", "reports")
PAGES = sorted(
    [*ROOT.glob("*.md"), *(page for folder in FOLDERS for page in (ROOT / folder).rglob("*.md"))]
)
FENCE = re.compile(r"^```.*?^```$", re.MULTILINE | re.DOTALL)


def read(page: str | Path) -> str:
    return (ROOT / page).read_text(encoding="utf-8")


def blocks(page: str, language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```$", read(page), re.MULTILINE | re.DOTALL)


def first_column(text: str) -> set[str]:
    """The code spans in the first column of all tables."""
    cells = re.findall(r"^\| (.*?) \|", text, re.MULTILINE)
    return {name for cell in cells for name in re.findall(r"`([^`]+)`", cell)}


# --- links ----------------------------------------------------------------------------------------


def links(page: Path) -> Iterator[tuple[Path, str]]:
    """(file, anchor) of each relative link."""
    for target in re.findall(r"\]\(([^):\s]+)\)", FENCE.sub("", read(page))):
        name, _, anchor = target.partition("#")
        yield (page.parent / name).resolve() if name else page, anchor


def anchors(page: Path) -> set[str]:
    headings = re.findall(r"^#+ (.*)$", FENCE.sub("", read(page)), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def test_every_link_to_a_section_resolves() -> None:
    found = [(page, file, anchor) for page in PAGES for file, anchor in links(page) if anchor]
    assert len(found) > 30
    assert [
        f"{page}: {file.name}#{anchor}"
        for page, file, anchor in found
        if anchor not in anchors(file)
    ] == []


@pytest.mark.parametrize(
    ("index", "folder"),
    [
        ("docs/README.md", "docs"),
        ("docs/README.md", "reports/results"),
        ("docs/decisions/README.md", "docs/decisions"),
    ],
)
def test_every_page_is_listed_in_its_index(index: str, folder: str) -> None:
    listed = {file for file, _ in links(ROOT / index)}
    assert set((ROOT / folder).glob("*.md")) - listed - {ROOT / index} == set()


def test_no_page_or_message_installs_kvpoll_from_a_package_index() -> None:
    by_name = re.compile(r"""pip install ['"]?kvpoll(?![\w\[\],-]* @|-)""")
    assert by_name.search("pip install 'kvpoll[sim]'") and not by_name.search(
        'pip install "kvpoll[sim] @ git+ssh://x"'
    )
    packages = ("spec", "statemachine", "sim", "runtime", "reports", "src")
    sources = [path for package in packages for path in (ROOT / package).rglob("*.py")]
    assert [path for path in (*PAGES, *sources) if by_name.search(read(path))] == []


def test_every_target_of_make_that_a_page_names_exists() -> None:
    makefiles = [ROOT / "Makefile", *(ROOT / "tests").rglob("*.mk")]
    targets = re.findall(r"^## ([\w-]+):", "\n".join(map(read, makefiles)), re.MULTILINE)
    named_on = {
        target: page.name
        for page in PAGES
        for target in re.findall(r"(?:`|^)make ([a-z][\w-]+)", read(page), re.MULTILINE)
    }
    assert len(named_on) > 40
    assert {each: named_on[each] for each in named_on.keys() - {*targets, "help", "help-all"}} == {}


def test_every_code_of_an_invariant_comes_with_its_name() -> None:
    assert (
        named("S1 fails (S10, L1).")
        == "S1 (page-lifetime) fails (S10 containment, L1 bounded-end)."
    )
    assert named(text := "no-stall (L9), `S1`, DeepSeek-R1") == text
    texts = {page: read(page) for page in PAGES if page.name != "CHANGELOG.md"}
    lines = (
        (page, line)
        for page, text in texts.items()
        for line in named(text).splitlines()
        if line not in text
    )
    assert [f"{page.name} should have: {line}" for page, line in lines] == []


# --- examples -------------------------------------------------------------------------------------


@pytest.mark.parametrize("page", ["README.md", "docs/architecture.md"])
def test_the_python_examples_run(page: str, tmp_path: Path) -> None:
    examples = blocks(page, "python")
    assert examples
    for example in examples:
        calls = [f"{name}()" for name in re.findall(r"^def (test_\w+)", example, re.MULTILINE)]
        (tmp_path / "example.py").write_text("\n".join([example, *calls]), encoding="utf-8")
        ran = processes.run(processes.python("example.py"), cwd=tmp_path, status=None)
        assert ran.returncode == 0, ran.stderr


def test_the_smallest_example_moves_a_request() -> None:
    ran = processes.run(processes.python(str(ROOT / "examples/one_request.py")))
    assert ran.stdout == "The KV has arrived, with first token 42\n"


def test_the_readme_shows_the_current_machine() -> None:
    assert blocks("README.md", "mermaid") == [read("docs/diagrams/overview.mmd")]
    [rows] = blocks("README.md", "text")
    receiver = read("spec/protocol.toml").partition("[role.receiver]")[2]
    assert set(rows.splitlines()) <= set(re.findall(r'^  "(.*?)(?:  #|")', receiver, re.MULTILINE))


def test_the_readme_shows_the_example_of_a_lease() -> None:
    assert blocks("README.md", "toml") == [read("examples/changes/lease.toml")]


def test_every_engine_option_is_documented() -> None:
    table = read("docs/engine-options.md").partition("\n## ")[0]
    assert first_column(table) == {*options.OPTIONS, *recipes.VLLM_ONLY}


def test_the_suggested_timeouts_are_accepted_and_every_metric_is_documented() -> None:
    (example,) = blocks("docs/engine-options.md", "json")
    layout = Layout(
        layers=(0,), pages=4, page_tokens=4, heads=1, head_dim=8, rows=2, weights="test"
    )
    with DecodeEndpoint(Settings(layout, **json.loads(example))) as endpoint:
        metrics = set(
            re.findall(
                r"^# TYPE (\S+)(?<!_created) ", endpoint.metrics.text().decode(), re.MULTILINE
            )
        )
        keys = set(endpoint.health())
    alerts = set(re.findall(r"alert: (\w+)", read("examples/prometheus-alerts.yml")))
    documented = first_column(read("docs/monitoring.md"))
    assert {name.partition("{")[0] for name in documented} == metrics | keys | alerts


FIRST_TOKEN = "vLLM 0.36.0, steps of 30 ms: first token, beside NixlConnector"
GIL_SHARE = "{engine}, NIXL, 512 tokens, 20 a second: GIL share of the busier side"


def test_each_headline_figure_is_that_of_its_benchmark() -> None:
    measured = {
        row[0]: row[1]
        for part in json.loads(read("reports/results/bench.json")).values()
        for row in part["rows"]
    }
    headlines = read("README.md").partition("## Headline")[2]
    assert re.findall(r"\d[\d.,]*x\b", headlines) == [f"{measured[FIRST_TOKEN]:#.2g}x"]
    for engine in ("vLLM", "SGLang"):
        assert f"{measured[GIL_SHARE.format(engine=engine)]:.2g}% in {engine}" in headlines


# --- failure causes -------------------------------------------------------------------------------

TAKES_A_CAUSE = {"_refuse",
    "abort", "give_up", "refuse", "move", "_fail", "_drop", "_reject", "cancel", "_cancel", "leg_answered", "Report",
    "Problem",
}  # fmt: skip
"""Functions whose last argument is a failure cause."""

EXPLAINS_A_CAUSE = {"fail"}
"""Functions whose last two arguments are a failure cause and its details."""

CARRIES_A_CAUSE = {"AbortRequested", "RouteUnavailable", "Status Failed", "leg_answered"}
"""Facts, messages and callbacks that make the last argument of any call a failure cause."""

RETURNS_A_CAUSE = {"_unknown", "conflict"}

LOOKALIKES = {"announced", "first token", "revoked by its owner"}
"""Found by the search, but a timer's name, the label of an explorer step and the refusal of an
offer.
"""


def name_of(node: ast.AST) -> object:
    return getattr(node, "id", None) or getattr(node, "attr", None) or getattr(node, "value", None)


def cause_expressions(tree: ast.AST) -> Iterator[ast.AST | None]:
    """The expressions that a module uses as failure causes."""
    for node in ast.walk(tree):
        match node:
            case ast.Call(func=function, args=[*_, cause, _]) if (
                name_of(function) in EXPLAINS_A_CAUSE
            ):
                yield cause
            case ast.Call(func=function, args=[*before, last]):
                if name_of(function) in TAKES_A_CAUSE or CARRIES_A_CAUSE & set(
                    map(name_of, before)
                ):
                    yield last
            case ast.BoolOp(op=ast.Or(), values=[first, *_, default]) if name_of(
                getattr(first, "func", first)
            ) in (
                "cause",
                "shared_cause",
            ):
                yield default
            case ast.FunctionDef(name=name) if name in RETURNS_A_CAUSE:
                yield from (
                    inner.value for inner in ast.walk(node) if isinstance(inner, ast.Return)
                )
            case ast.Call(func=function, keywords=keywords) if name_of(function) in TAKES_A_CAUSE:
                yield from (keyword.value for keyword in keywords if keyword.arg == "cause")
            case ast.FunctionDef(name="abort"):
                yield from node.args.defaults


def texts(node: ast.AST | None, constants: dict[object, ast.AST | None]) -> list[str]:
    """The strings that an expression can be. A placeholder of an f-string becomes ``<name>``."""
    match node:
        case ast.Constant(value=str(text)):
            return [text]
        case ast.JoinedStr(values=parts):
            return ["".join(text for part in parts for text in texts(part, constants))]
        case ast.FormattedValue(value=value):
            return ["<exception>" if name_of(value) == "__name__" else f"<{name_of(value)}>"]
        case ast.IfExp(body=one, orelse=other):
            return texts(one, constants) + texts(other, constants)
        case ast.Name() | ast.Attribute() if str(name_of(node)).isupper():
            return texts(constants.get(name_of(node)), constants)
    return []


@collecting_rarely()
def causes_in(sources: list[str]) -> set[str]:
    """Causes without their details, which follow a colon."""
    trees = [ast.parse(source) for source in sources]
    assigned = (node for tree in trees for node in tree.body if isinstance(node, ast.AnnAssign))
    constants = {name_of(node.target): node.value for node in assigned}
    found = (
        text
        for tree in trees
        for node in cause_expressions(tree)
        for text in texts(node, constants)
    )
    return {text.partition(":")[0] for text in found if text}


def test_the_search_finds_a_new_cause() -> None:
    source = """
LATE: Final = "too_late"
rank.deliver("AbortRequested", own, "one" if flag else f"two_{status}: details")
transfer.abort(LATE)
rank.fail(own, "three", "its details")
print("not_a_cause")
"""
    assert causes_in([source]) == {"one", "two_<status>", "three", "too_late"}


def test_troubleshooting_has_one_row_for_every_failure_cause() -> None:
    folders = ("spec", "statemachine", "runtime", "sim", "src/kvpoll/engines")
    in_code = causes_in(
        [read(path) for folder in folders for path in (ROOT / folder).rglob("*.py")]
    )
    tables = "\n".join(read(path) for path in (ROOT / "spec").rglob("*.toml"))
    in_spec = set(re.findall(r"(?:-> \w+|\"\w+(?:, \w+)*) because (\w+)", tables)) - {"detail"}
    section = (
        read("docs/troubleshooting.md").partition("## Failure causes")[2].partition("\n## ")[0]
    )
    assert first_column(section) == (in_code - LOOKALIKES) | in_spec | {
        f"topology_{MISMATCH}",
        *REFUSALS,
    }
