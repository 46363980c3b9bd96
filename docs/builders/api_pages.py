"""Writes the API reference in docs/api from the docstrings, so that it can be read in a checkout.

    python -m builders.api_pages

On each page, it replaces everything after the line ``MARK``.
"""

from __future__ import annotations

import ast
import inspect
import re
from collections.abc import Callable, Iterator
from importlib import import_module
from pathlib import Path
from typing import Final, cast

from builders.invariant_names import named

FOLDER: Final = Path(__file__).resolve().parents[1] / "api"
MARK: Final = "<!-- The rest is generated from the docstrings by `make docs`. -->\n"
WIDTH: Final = 100

CONTENTS: Final = {
    "runtime.md": {
        "kvpoll.runtime": """
            Settings Sizes Layout KVPool Endpoint PrefillEndpoint DecodeEndpoint Health KVPoll
            Transfer PrefillTransfer DecodeTransfer AuxRow Stamp RankGroup GroupEvent
            BootstrapServer BadInput TransferError
        """
    },
    "sim.md": {
        "kvpoll.sim": """
            run compare hunt explore shrink Options RunResult ExploreResult ShrinkResult HuntResult
            Comparison Violation Counterexample Outcome Scenario load_scenario find names_available
            Run
        """
    },
    "testing.md": {
        "kvpoll.testing": """
            assert_holds InvariantViolated invariant UncheckedWarning PartialDefectWarning fuzz
            replay compare TransportConformance BackendConformance BackendClasses NotConforming
        """,
        "kvpoll.testing.strategies": "topologies workloads faults scenarios",
    },
    "fuzzing.md": {
        "kvpoll.fuzzing.api": """
            configured vllm_connector Connector Cache Proxy Call Site Port Transfer OwnEngine
            Server Memory EngineCluster Comparison Difference
        """
    },
}
"""For each page, its modules and their names, in the order in which they are shown."""

INTERNAL: Final = {
    "Endpoint": "do last_status status",
    "Transfer": "__init__ call_back give_back move pages_out refuse show",
    "DecodeTransfer": "has_expected_payload",
    "Layout": "geometry groups outline page_list_of rank_groups with_payload_room",
    "KVPool": "all_on_device beside_model",
}
"""By class, the methods that only kvpoll itself calls."""

WITH_BASE: Final = {"BackendConformance"}
"""The classes whose base has no page, and is shown as a part of them."""

LOW_LEVEL: Final = {
    "Transfer": (
        "has_returned_pages wait_pages_returned pages_returned pages_held "
        "is_released is_finished is_over"
    )
}
"""By class, the methods that are listed apart, because an engine should not need them."""

Function = ast.FunctionDef | ast.AsyncFunctionDef


def refreshed(page: str) -> str:
    """Return the text of a page, with its generated part written anew."""
    introduction, _, _ = (FOLDER / page).read_text(encoding="utf-8").partition(MARK)
    blocks: list[str] = []
    for module, names in CONTENTS[page].items():
        blocks.append(f"## Names in `{module}`")
        for name in names.split():
            blocks += _section(name, getattr(import_module(module), name))
    generated = named("\n\n".join(block for block in blocks if block))
    return f"{introduction}{MARK}\n{generated}\n"


def _section(name: str, exported: type | Callable[..., object]) -> Iterator[str]:
    yield f"### `{name}`"
    if exported.__module__ == "builtins":
        yield f"This is another name for `{exported.__name__}`."
        return
    node = _definition(exported)
    if isinstance(node, Function):
        yield from _function(node, name)
    elif isinstance(node, ast.ClassDef):
        if name in WITH_BASE and isinstance(exported, type):
            node.body[1:1] = cast(ast.ClassDef, _definition(exported.__bases__[0])).body
            node.bases = []
        yield _code(_declaration(node))
        yield _docstring(node)
        yield from _methods(node)


def _definition(exported: type | Callable[..., object]) -> ast.stmt:
    # The source has annotations and defaults as they were written, which `inspect.signature` loses.
    module = ast.parse(inspect.getsource(import_module(exported.__module__)))
    definitions = [node for node in module.body if getattr(node, "name", None) == exported.__name__]
    return definitions[-1]  # Any earlier ones are overloads.


def _declaration(node: ast.ClassDef) -> str:
    """Return a class's first line and its public fields."""
    bases = ", ".join(ast.unparse(base) for base in node.bases)
    lines = [f"class {node.name}({bases})" if bases else f"class {node.name}"]
    for statement in node.body:
        if isinstance(statement, ast.AnnAssign | ast.Assign):
            field = ast.unparse(statement)
            if not field.startswith("_"):
                lines.append(f"    {field}")
    return "\n".join(lines)


def _methods(node: ast.ClassDef) -> Iterator[str]:
    methods = [statement for statement in node.body if isinstance(statement, Function)]
    shown = [method for method in methods if _is_shown(method, node.name)]
    low_level_names = LOW_LEVEL.get(node.name, "").split()
    low_level = [method for method in shown if method.name in low_level_names]
    for method in shown:
        if method not in low_level:
            yield from _function(method, f"{node.name}.{method.name}".removesuffix(".__init__"))
    if not low_level:
        return
    yield f"### Low-level state of `{node.name}`"
    yield ("None of these shows that pages can be freed. Use `pages_reusable` for that.")
    for method in low_level:
        yield from _function(method, f"{node.name}.{method.name}")


def _is_shown(method: Function, owner: str) -> bool:
    if method.name in INTERNAL.get(owner, "").split() or _has_decorator(method, ".setter"):
        return False
    return method.name == "__init__" or not method.name.startswith(("_", "test_"))


def _has_decorator(node: Function, suffix: str) -> bool:
    return any(ast.unparse(decorator).endswith(suffix) for decorator in node.decorator_list)


def _function(node: Function, name: str) -> Iterator[str]:
    yield _code(_signature(node, name))
    yield _docstring(node)


def _signature(node: Function, name: str) -> str:
    result = ast.unparse(node.returns) if node.returns else "None"
    if _has_decorator(node, "property"):
        return f"{name}: {result}"
    prefix = "async " if isinstance(node, ast.AsyncFunctionDef) else ""
    suffix = "" if result == "None" else f" -> {result}"
    # The caller passes none of these. Hypothesis passes `draw`.
    parameters = re.sub(r"^(self|cls|draw)\b[^,]*(, )?", "", ast.unparse(node.args))
    signature = f"{prefix}{name}({parameters}){suffix}"
    if len(signature) <= WIDTH:
        return signature
    parameters = re.sub(r", (?=\*|\w+: )", ",\n    ", parameters)
    return f"{prefix}{name}(\n    {parameters},\n){suffix}"


def _code(text: str) -> str:
    return f"```pyi\n{text}\n```"


def _docstring(node: Function | ast.ClassDef) -> str:
    text = (ast.get_docstring(node) or "").replace("``", "`")
    # A line that describes an argument or a field becomes an item of a list.
    text = re.sub(
        r"^(?:\* |(?<=[.\n]\n))([a-z_][\w, ()]*): ", r"* `\1`: ", text, flags=re.MULTILINE
    )
    # Markdown needs a blank line before a list.
    return re.sub(r"^([^*\s].*\n)(?=\* )", r"\1\n", text, flags=re.MULTILINE)


if __name__ == "__main__":
    for page_name in CONTENTS:
        (FOLDER / page_name).write_text(refreshed(page_name), encoding="utf-8")
