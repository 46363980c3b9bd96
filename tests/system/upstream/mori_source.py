"""Compares the stand-in for mori with a released wheel, which ships its Python layer and its C++
headers.
"""

import ast
import inspect
import os
import re
import zipfile
from pathlib import Path

import pytest

from kvpoll.fuzzing.libraries import mori


def source(name):
    (wheel,) = Path(os.environ["MORI_WHEELS"]).glob("*.whl")
    return zipfile.ZipFile(wheel).read(f"mori/{name}").decode()


def declared(header, start):
    return re.search(
        rf"^{start} [^;]*?{{(.*?)(^| )}};$",
        source(f"_jit-sources/include/mori/io/{header}"),
        re.S | re.M,
    )[1]


@pytest.mark.parametrize(
    "kind", [mori.StatusCode, mori.BackendType, mori.MemoryLocationType, mori.PollCqMode]
)
def test_enums_have_the_same_members(kind):
    theirs = dict(
        re.findall(
            r"\b(?!ERR_BEGIN)(\w+) = (\d+)", declared("enum.hpp", f"enum class {kind.__name__}")
        )
    )
    assert {each.name: str(each.value) for each in kind} == theirs


@pytest.mark.parametrize("kind", [mori.IOEngine, mori.IOEngineSession])
def test_methods_exist_with_the_same_parameters(kind):
    (found,) = (
        each
        for each in ast.parse(source("io/engine.py")).body
        if getattr(each, "name", "") == kind.__name__
    )
    theirs = {each.name: each.args for each in found.body}
    for name in (each for each in vars(kind) if each[0] != "_"):
        ours = list(inspect.signature(getattr(kind, name)).parameters)
        assert theirs[name].vararg or ours == [each.arg for each in theirs[name].args]


@pytest.mark.parametrize("kind", [mori.TransferStatus, mori.EngineDesc, mori.MemoryDesc])
def test_members_exist(kind):
    theirs = set(re.findall(r"\w+", declared("common.hpp", f"struct {kind.__name__}").lower()))
    assert {each.replace("_", "").lower() for each in vars(kind) if each[0] != "_"} <= theirs
