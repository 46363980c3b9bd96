"""The runtime's READMEs name only functions that exist, and every thread of a transport."""

import functools
import posixpath
import re
from importlib import import_module
from pathlib import Path

import pytest

from kvpoll.runtime import transports

FOLDER = Path(transports.__file__).parent
PAGE = (FOLDER / "README.md").read_text(encoding="utf-8")


@pytest.mark.parametrize(("folder", "count_min"), [(".", 40), ("..", 10)])
def test_the_functions_that_a_page_names_exist(folder: str, count_min: int) -> None:
    page = (FOLDER / folder / "README.md").read_text(encoding="utf-8")
    functions = []
    for file, names in re.findall(r"`([\w./]+)\.py`((?:,? `[\w.]+`)+)", page):
        path = posixpath.normpath(f"kvpoll/runtime/transports/{folder}/{file}")
        module = import_module(path.replace("/", "."))
        for name in re.findall(r"[\w.]+", names):
            functions.append(functools.reduce(getattr, name.split("."), module))
    assert len(functions) > count_min and all(map(callable, functions))


def test_the_page_names_every_thread() -> None:
    source = "".join(file.read_text(encoding="utf-8") for file in FOLDER.rglob("*.py"))
    threads = re.findall(r'(?:Thread\(\s*|name=f)"(kvpoll-[\w-]+)', source)
    assert len(threads) >= 8
    assert [name for name in threads if f"`{name}" not in PAGE] == []
