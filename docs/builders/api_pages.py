"""Writes the API reference in docs/api from the docstrings, so that it can be read in a checkout.

``make docs`` runs this file. On each page, it replaces everything after the line ``MARK``.
"""

from __future__ import annotations

import ast
import inspect
import re
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any, Final

from kvpoll.reports.pages.invariant_names import named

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
            run explore shrink Options RunResult ExploreResult ShrinkResult Violation
            Counterexample Outcome Scenario load_scenario find names_available Run
        """
    },
    "testing.md": {
        "kvpoll.testing": """
            assert_holds InvariantViolated invariant UncheckedWarning PartialDefectWarning fuzz
            replay TransportConformance BackendConformance BackendClasses NotConforming
        """,
        "kvpoll.testing.strategies": "topologies workloads faults scenarios",
    },
    "fuzzing.md": {
        "kvpoll.fuzzing.api": """
            configured vllm_connector Connector Cache Proxy Call Site Port Transfer OwnEngine
            Server Memory EngineCluster
        """
    },
}
"""For each page, its modules and their names, in the order in which they are shown."""

INTERNAL: Final = {
    "Endpoint": "health_changed last_status status",
    "PrefillEndpoint": "pages_taken",
    "Transfer": "__init__ call_back give_back move pages_out refuse show",
    "DecodeTransfer": "has_expected_payload",
    "Layout": "geometry groups outline page_list_of rank_groups short_rows_bytes with_payload_room",
    "KVPool": "all_on_device beside_model",
}
"""By class, the methods that only kvpoll itself calls."""

OLDER_NAMES: Final = {
    "Transfer": (
        "pages_free wait_pages_free pages_returned pages_held is_released is_finished is_over"
    )
}
"""By class, the methods that are listed apart, because a new program should not need them."""

Function = ast.FunctionDef | ast.AsyncFunctionDef


def refreshed(page: str) -> str:
    """Return the text of a page, with its generated part written anew."""
    introduction = (FOLDER / page).read_text(encoding="utf-8").partition(MARK)[0]
    blocks: list[str] = []
    for module, names in CONTENTS[page].items():
        blocks.append(f"## Names in `{module}`")
        for name in names.split():
            blocks += _section(name, getattr(import_module(module), name))
    generated = named("\n\n".join(filter(None, blocks)))
    return f"{introduction}{MARK}\n{generated}\n"


def _section(name: str, thing: Any) -> Iterator[str]:
    yield f"### `{name}`"
    if thing.__module__ == "builtins":
        yield f"This is another name for `{thing.__name__}`."
        return
    # The source has annotations and defaults as they were written, which `inspect.signature` loses.
    module = ast.parse(inspect.getsource(import_module(thing.__module__)))
    node = [each for each in module.body if getattr(each, "name", None) == thing.__name__][-1]
    if isinstance(node, Function):
        yield from _function(node, name)
    elif isinstance(node, ast.ClassDef):
        yield from _class(node)


def _class(node: ast.ClassDef) -> Iterator[str]:
    bases = ", ".join(ast.unparse(base) for base in node.bases)
    lines = [f"class {node.name}({bases})" if bases else f"class {node.name}"]
    fields = [
        ast.unparse(each) for each in node.body if isinstance(each, ast.AnnAssign | ast.Assign)
    ]
    lines += [f"    {field}" for field in fields if not field.startswith("_")]
    yield _code("\n".join(lines))
    yield _docstring(node)

    methods = [
        each for each in node.body if isinstance(each, Function) and _is_shown(each, node.name)
    ]
    older_names = OLDER_NAMES.get(node.name, "").split()
    older = [each for each in methods if each.name in older_names]
    for method in methods:
        if method not in older:
            yield from _function(method, f"{node.name}.{method.name}".removesuffix(".__init__"))
    if older:
        yield f"### Older names of `{node.name}`"
        yield (
            "These keep working, but none of them shows that pages can be freed. "
            "Use `pages_reusable`."
        )
    for method in older:
        yield from _function(method, f"{node.name}.{method.name}")


def _is_shown(method: Function, owner: str) -> bool:
    if method.name in INTERNAL.get(owner, "").split():
        return False
    if any(ast.unparse(each).endswith(".setter") for each in method.decorator_list):
        return False
    return method.name == "__init__" or not method.name.startswith(("_", "test_"))


def _function(node: Function, name: str) -> Iterator[str]:
    yield _code(_signature(node, name))
    yield _docstring(node)


def _signature(node: Function, name: str) -> str:
    result = ast.unparse(node.returns) if node.returns else "None"
    if any(ast.unparse(each).endswith("property") for each in node.decorator_list):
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
    for each_page in CONTENTS:
        (FOLDER / each_page).write_text(refreshed(each_page), encoding="utf-8")
