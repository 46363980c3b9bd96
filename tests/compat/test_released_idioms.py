"""What each release's manual told a program to do still works, also when the request fails."""

import json

import idioms
import pytest
from support import processes
from support.release_source import unpacked

from kvpoll.runtime.api.callbacks import warn_of_changed_callback
from kvpoll.spec.source import BadInput

DOCUMENTED = dict.fromkeys(("fe572e7", "64d13b9", "5966bdc", "8503b66d"), "callback_if_taken")
DOCUMENTED["69f41d4e"] = "callback_always"
DOCUMENTED |= dict.fromkeys(("2c7cb269", "8c2897ef", "de251cf4", "04520b63"), "reusable")


@pytest.mark.parametrize(
    ("idiom", "variable", "frees", "warnings"),
    [
        ("blocking", "", {1}, 0),
        ("awaiting", "", {1}, 0),
        ("callback_if_taken", "0.3", {1}, 0),
        ("callback_if_taken", "", {1, 2}, 1),  # the break that docs/compatibility.md names
        ("callback_always", "", {1}, 1),
        ("callback_always", "0.4", {1}, 0),
        ("reusable", "", {1}, 0),
        ("reusable", "0.3", {1}, 0),
    ],
)
def test_how_often_an_idiom_frees_its_pages(idiom, variable, frees, warnings, monkeypatch, caplog):
    monkeypatch.setenv("KVPOLL_ON_PAGES_FREE", variable)
    warn_of_changed_callback.cache_clear()
    assert set(idioms.frees(idiom).values()) == frees
    assert caplog.text.count("KVPOLL_ON_PAGES_FREE=0.3") == warnings


def test_an_unknown_release_in_the_variable_is_refused(monkeypatch):
    monkeypatch.setenv("KVPOLL_ON_PAGES_FREE", "old")
    with pytest.raises(BadInput, match="KVPOLL_ON_PAGES_FREE is 'old'"):
        idioms.frees("blocking")


@pytest.mark.slow
@pytest.mark.parametrize("commit", DOCUMENTED)
def test_the_idioms_were_right_in_their_own_release(commit, tmp_path):
    release = {"PYTHONPATH": unpacked(commit, tmp_path) / "src"}
    command = processes.python(idioms.__file__, "blocking", "awaiting", DOCUMENTED[commit])
    found = json.loads(processes.run(command, variables=release, limit_s=300).stdout)
    assert {count for counts in found.values() for count in counts.values()} == {1}, found
