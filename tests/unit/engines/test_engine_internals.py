"""The start-up check of an engine's internals, on a small package that stands for the engine."""

import logging
import sys

import pytest

from kvpoll.engines.internals import Feature, Internals
from kvpoll.engines.uses import Mention, Use, forget_sources
from kvpoll.spec.source import BadInput

CORE = """
class Request:
    declared: int

    def __init__(self):
        self.assigned: list[int] = []

    def step(self, count, more=None): ...
"""


@pytest.fixture(autouse=True)
def engine(tmp_path, monkeypatch):
    (tmp_path / "toy").mkdir()
    for name, text in {
        "__init__": "",
        "core": CORE,
        "broken": "import a_missing_dependency",
        "bad": "1 / 0",
    }.items():
        (tmp_path / "toy" / f"{name}.py").write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    yield
    forget_sources()
    for name in [name for name in sys.modules if name.partition(".")[0] == "toy"]:
        del sys.modules[name]


def check(version, members, step):
    internals = Internals(
        "Toy", "toy", ("0.3", "1.0.1"), members, signatures={"core.Request": [step]}
    )
    internals.check(version, logging.getLogger("toy"))


@pytest.mark.parametrize(
    ("version", "is_tested"),
    [("0.3.2+cpu", True), ("1.0.1.post1", True), ("0.31.0", False), ("1.0.10", False)],
)
def test_a_release_with_every_internal_is_accepted_and_named_if_untested(
    version, is_tested, caplog
):
    members = [
        "toy:core",
        "toy.core:Request.declared",
        "toy.core:Request.assigned",
        "toy.old:Gone|toy.core:Request",
    ]
    check(version, [*members, "toy.core:Request.step"], "step(self, count)")
    assert (f"has not been tested with Toy {version}" in caplog.text) != is_tested


def test_everything_that_is_missing_is_named_in_one_error():
    members = ["toy.old:Gone", "toy.core:Request.assign", "toy.broken:Thing"]
    with pytest.raises(BadInput) as error:
        check("2.0", [*members, "toy.core:Request.step"], "step(self, request, *rest)")
    assert str(error.value).split("; ") == [
        "kvpoll cannot run in Toy 2.0: toy.old.Gone is missing",
        "toy.core.Request.assign is missing",
        "toy.broken.Thing cannot be imported (No module named 'a_missing_dependency')",
        "toy.core.Request.step takes (self, count, more), not (self, request, ...)",
        "install Toy 0.3 or 1.0.1",
    ]


def test_the_imports_of_an_adapter_are_read_from_its_source():
    assert "vllm.v1.request:RequestStatus" in set(Internals("vLLM", "vllm", ()).imports())


def test_members_of_a_newer_release_are_needed_only_where_it_is_installed():
    needs = {
        "toy.core:Request.step": ["toy.core:Request.steps"],
        "toy.core:Newer": ["toy.core:Newer.field"],
    }
    with pytest.raises(BadInput, match=r"Toy 1\.0: toy\.core\.Request\.steps is missing; install"):
        Internals("Toy", "toy", ("0.3", "1.0"), if_present=needs).check(
            "1.0", logging.getLogger("toy")
        )


STEPS = Feature("steps", "drop --steps", ["toy.core:Request.step"])
IMAGES = Feature("images", "drop --images", ["toy.core:Request.images"])
DRAFTS = Feature("drafts", "drop --draft", [], {"toy.core:Request": ["toy.bad:Draft"]})


def test_a_missing_internal_turns_off_only_the_feature_that_needs_it(caplog):
    internals = Internals("Toy", "toy", ("0.3", "1.0"), features=(STEPS, IMAGES, DRAFTS))
    internals.check("2.0.dev7", logging.getLogger("toy"))
    assert [internals.has(each) for each in internals.features] == [True, False, False]
    assert (
        "without support for images in Toy 2.0.dev7: toy.core.Request.images is missing"
        in caplog.text
    )
    assert "steps" not in caplog.text
    internals.require("2.0.dev7", [STEPS])
    with pytest.raises(BadInput) as error:
        internals.require("2.0.dev7", internals.features)
    assert str(error.value) == (
        "kvpoll cannot run in Toy 2.0.dev7 with images, because toy.core.Request.images is missing (drop --images), "
        "or with drafts, because toy.bad.Draft cannot be imported (ZeroDivisionError: division by zero) "
        "(drop --draft); install Toy 0.3 or 1.0"
    )


def test_an_import_that_a_feature_lists_does_not_refuse_the_release(monkeypatch):
    monkeypatch.setattr(
        Internals, "imports", lambda self: iter(["toy.core:Request.images", "toy.core:Gone"])
    )
    with pytest.raises(BadInput, match=r"Toy 1\.0: toy\.core\.Gone is missing; install"):
        Internals("Toy", "toy", ("0.3", "1.0"), features=[IMAGES]).check(
            "1.0", logging.getLogger("toy")
        )


@pytest.mark.parametrize(
    ("version", "missing"),
    [
        ("0.3.2+cpu", "older"),
        ("0.4", "older"),
        ("1.0", "newer"),
        ("2.0rc1", "newer"),
        ("0.1.dev7", "newer"),
    ],
)
def test_a_used_name_gives_a_warning_only_in_a_release_that_should_have_it(
    version, missing, caplog
):
    rows = [
        Use("core:Request", "declared assigned step"),
        Use("core:Request", "older", until="0.3"),
        Use("core:Request", "newer", since="1.0"),
        Mention("core", "count"),
    ]
    Internals("Toy", "toy", ("0.3", "1.0"), uses={"stepping": rows}, harmless=["stepping"]).check(
        version, logging.getLogger("toy")
    )
    expected = f"kvpoll has found that in Toy {version}, toy.core.Request.{missing} is missing, so this may not work: stepping"
    assert caplog.messages[0] == expected and "found every internal" not in caplog.text
    assert "toy.core" not in sys.modules


def test_a_missing_name_refuses_the_release_unless_it_is_declared_harmless():
    uses = {"following updates": [Use("core:Request", "step gone")]}
    with pytest.raises(BadInput, match=r"Request\.gone is missing, for following updates; install"):
        Internals("Toy", "toy", ("0.3", "1.0"), uses=uses).check("2.0", logging.getLogger("toy"))


def test_a_missing_name_of_a_feature_refuses_only_a_server_that_uses_it(caplog):
    lora = Feature("adapters", "drop --lora", purposes=("comparing adapters",))
    uses = {"comparing adapters": [Use("core:Request", "gone")]}
    internals = Internals("Toy", "toy", ("0.3", "1.0"), features=[lora], uses=uses)
    internals.check("2.0", logging.getLogger("toy"))
    assert "runs without support for adapters" in caplog.text
    with pytest.raises(BadInput, match=r"gone is missing, for comparing adapters \(drop --lora"):
        internals.require("2.0", [lora])
