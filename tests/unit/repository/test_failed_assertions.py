"""An assertion that fails in a module which tests share shows what differed."""

import sys
from pathlib import Path

import pytest
from unit.statemachine.room_stories import opened_sender

from kvpoll.testing import conformance

TESTS = Path(__file__).parents[2]


def test_a_failed_story_shows_the_actions_that_differ():
    with pytest.raises(AssertionError, match="CancelDeadline"):
        opened_sender().assert_step(
            "AbortRequested", "why", "NotifyDecode", poll="Failed", lease="Released", cause="why"
        )


def test_pytest_has_rewritten_every_imported_module_of_the_tests():
    files = {name: vars(module).get("__file__") for name, module in list(sys.modules.items())}
    own = [name for name, file in files.items() if file and Path(file).is_relative_to(TESTS)]
    assert "unit.statemachine.room_stories" in own
    # A rewritten module imports pytest's helpers under this name, unless it is empty.
    plain = [name for name in own if "@pytest_ar" not in vars(sys.modules[name])]
    assert [name for name in plain if "assert " in Path(files[name]).read_text("utf-8")] == []


def test_pytest_has_rewritten_the_conformance_suite():
    assert "@pytest_ar" in vars(conformance)
