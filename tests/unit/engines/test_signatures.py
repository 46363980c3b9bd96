"""A changed signature counts as a missing name, on a small package that stands for the engine."""

import logging
import sys
import textwrap

import pytest

from kvpoll.engines import signatures, uses
from kvpoll.engines.internals import Feature, Internals
from kvpoll.engines.uses import Use
from kvpoll.spec.source import BadInput

DECLARED = {"core.Queue": ["add(self, req, *rest) -> Verdict"]}
CHANGED = "def add(self, req) -> Outcome: ..."
PROBLEM = "toy.core.Queue.add returns Outcome, not Verdict"


@pytest.fixture
def install(tmp_path, monkeypatch):
    """Return a function that writes the engine, given the body of its class, and other modules."""

    def write(body, imports="", **modules):
        core = f"from __future__ import annotations\n{imports}\n\nclass Queue:\n"
        core += "".join(f"    {line}\n" for line in body.splitlines())
        (tmp_path / "toy").mkdir()
        for name, text in {"__init__": "", "core": core, **modules}.items():
            (tmp_path / "toy" / f"{name}.py").write_text(text)

    monkeypatch.syspath_prepend(tmp_path)
    yield write
    uses.forget_sources()
    for name in [name for name in sys.modules if name.partition(".")[0] == "toy"]:
        del sys.modules[name]


@pytest.mark.parametrize(
    ("declared", "found", "difference"),
    [
        ("(self, req)", "(self, req, limit=0, *, block=None)", None),
        ("(self, req)", "(self, req, limit)", "takes (self, req, limit), not (self, req)"),
        ("(self, req)", "(self, req, *, block)", "takes (self, req, block), not (self, req)"),
        ("(self, req, *rest)", "(self, req, limit, *, block)", None),
        ("(self, req, *rest)", "(self, cache, req)", "takes (self, cache, req), not (self, req, ...)"),
        ("(self, req, *rest)", "(self, *, req)", "takes (self, req), not (self, req, ...)"),
        ("(self, *rest, block)", "(self, req, block=None)", None),
        ("(self, *rest, block)", "(self, req)", "takes (self, req), not (self, ..., block)"),
        ("(self, req, /)", "(self, req)", None),
        ("(self, req, /)", "(self, req, limit=0)", "takes (self, req, limit), not (self, req)"),
        ("(self)", "(self) -> Outcome", None),
        ("(self) -> Verdict", "(self)", None),
        ("(self) -> Verdict", "(self) -> Any", None),
        ("(self) -> Verdict", "(self) -> Outcome", "returns Outcome, not Verdict"),
        ("(self) -> list | None", "(self) -> Optional[List['core.Req']]", None),
        ("(self) -> list", "(self) -> 'list | None'", "returns 'list | None', not list"),
        ("(self) -> list", "(self) -> Union[list, dict]", "returns Union[list, dict], not list"),
        ("(self) -> tuple[bool, object]", "(self) -> Tuple[bool, dict | None]", None),
        ("(self) -> tuple[int, int]", "(self) -> tuple[int]", "returns tuple[int], not tuple[int, int]"),
        ("(self) -> list[int]", "(self) -> list[str]", "returns list[str], not list[int]"),
        ("(self) -> Coroutine", "(self)", "is no coroutine"),
    ],
)  # fmt: skip
def test_only_what_is_relied_on_must_stay(install, declared, found, difference):
    install(f"def add{found}:\n    pass")
    expected = difference and f"toy.core.Queue.add {difference}"
    assert signatures.mismatch("toy.core.Queue.add", [f"add{declared}"]) == expected


@pytest.mark.parametrize(
    ("body", "difference"),
    [
        ("async def add(self, req): ...", "is a coroutine"),
        ("@property\ndef add(self, req=None): ...", "is a property"),
        ("@traced\ndef add(\n    self,  # either:\n    req: dict = {1: 2},\n) -> Verdict:\n    pass", None),
        (f"@overload\n{CHANGED}\ndef add(self, req) -> Verdict: ...", None),
        ("def add_all(self): ...", None),
    ],
)  # fmt: skip
def test_each_form_of_a_definition_is_read(install, body, difference):
    install(body)
    expected = difference and f"toy.core.Queue.add {difference}"
    assert signatures.mismatch("toy.core.Queue.add", DECLARED["core.Queue"]) == expected


KINDS = "class Verdict(Enum): ...\n\nclass Final(Verdict): ...\n\nclass Outcome(Enum): ..."
HELPERS = "def kept(self) -> Verdict | Outcome: ...\ndef wrapped(self):\n    return Outcome()\n"


@pytest.mark.parametrize(
    ("declared", "body", "found"),
    [
        ("Verdict", "return Verdict.NO_TOKEN", None),
        ("Verdict", "return Final()", None),
        ("Verdict", "return self.kept()", None),
        ("Verdict", "return req.verdict", None),
        ("Verdict", "return self.add(req)", None),
        ("Verdict", "raise NotImplementedError", None),
        ("Verdict", "def key():\n    return 1\nreturn Verdict()", None),
        ("Verdict", "found = None\nfound = Verdict()\nreturn found", None),
        ("Verdict", "found = None\nfor found in req:\n    return found", None),
        ("Verdict", "if not req:\n    req = None\nreturn req", None),
        ("Verdict", "if req:\n    return Verdict()\nreturn Outcome.NO_TOKEN", "Outcome"),
        ("Verdict", "found = Outcome()\nreturn found", "Outcome"),
        ("Verdict", "return self.wrapped()", "Outcome"),
        ("Verdict", "return False, 'why'", "tuple[bool, str]"),
        ("Verdict", "req.append(1)", "None"),
        ("tuple[list, list]", "work = []\nreturn work, [x for x in req]", None),
        ("tuple[list, list]", "return [], *req", None),
        ("tuple[list, list]", "return [], [], req", "tuple[list, list, Any]"),
        ("tuple[list, list]", "return {}, list(req)", "tuple[dict, list]"),
        ("list | None", "if req:\n    return\nreturn {x for x in req}", "set"),
        ("None", "req.append(1)", None),
        ("None", "return True", "bool"),
    ],
)
@pytest.mark.parametrize("annotation", ["", " -> Any"])
def test_a_result_without_an_annotation_is_inferred(install, annotation, declared, body, found):
    add = f"def add(self, req){annotation}:\n{textwrap.indent(body, '    ')}"
    install(f"{add}\n{HELPERS}", imports="from toy.kinds import *", kinds=KINDS)
    expected = found and f"toy.core.Queue.add returns {found}, not {declared}"
    assert signatures.mismatch("toy.core.Queue.add", [f"add(self, req) -> {declared}"]) == expected


def test_any_of_the_signatures_of_several_releases_may_fit(install):
    install(CHANGED)
    declared = ["add(self, req) -> Outcome", *DECLARED["core.Queue"]]
    assert signatures.mismatch("toy.core.Queue.add", declared) is None


def test_imports_and_bases_are_followed_without_running_them(install):
    install(
        CHANGED,
        api="from .core import (\n    Other,\n    Queue,\n)\n1 / 0",
        star="from os import *\nfrom toy.loop import *\nfrom toy.api import *",
        loop="from toy.star import *",
        derived="from toy.star import Queue\n\nclass Mixin: ...\n\nclass Decode(Mixin, Queue): ...",
    )
    problem = signatures.mismatch("toy.derived.Decode.add", DECLARED["core.Queue"])
    assert problem == "toy.derived.Decode.add returns Outcome, not Verdict"
    assert "toy.api" not in sys.modules


def check(caplog, **table):
    internals = Internals("Toy", "toy", ("0.3", "1.0"), signatures=DECLARED, **table)
    with caplog.at_level(logging.WARNING):
        internals.check("1.0", logging.getLogger("toy"))
    return internals


MEMBER = ["toy.core:Queue.add"]
USES = {"admission": [Use("core:Queue", "add")]}


@pytest.mark.parametrize("table", [{"members": MEMBER}, {"uses": USES}], ids=["member", "use"])
def test_a_change_in_what_every_server_needs_refuses_the_release(install, caplog, table):
    install(CHANGED)
    with pytest.raises(BadInput, match=f"cannot run in Toy 1.0: {PROBLEM}"):
        check(caplog, **table)


@pytest.mark.parametrize("part", [{"members": MEMBER}, {"purposes": ("admission",)}], ids=str)
def test_a_change_in_a_feature_turns_only_that_off(install, caplog, part):
    install(CHANGED)
    feature = Feature("queues", "drop --queues", **part)
    internals = check(caplog, features=[feature], uses=USES if feature.purposes else {})
    assert f"runs without support for queues in Toy 1.0: {PROBLEM}" in caplog.text
    with pytest.raises(BadInput, match=f"because {PROBLEM}.*drop --queues"):
        internals.require("1.0", [feature])


def test_a_harmless_change_gives_a_warning(install, caplog):
    install(CHANGED)
    check(caplog, uses=USES, harmless=["admission"])
    [warning] = caplog.messages
    assert warning.endswith(f"{PROBLEM}, so this may not work: admission")


def test_the_wrapper_of_another_plugin_refuses_nothing(install, caplog):
    install("def add(self, req) -> Verdict: ...")
    from toy.core import Queue

    Queue.add = lambda *arguments, **keywords: None
    check(caplog, members=MEMBER, uses=USES)
    assert caplog.messages == []
