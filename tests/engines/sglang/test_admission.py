"""Prefill fails a refused prompt at once only if no memory can come back."""

from importlib.util import find_spec
from types import SimpleNamespace
from unittest import mock

import pytest

if find_spec("sglang") is None:
    pytest.skip("needs SGLang: make test-adapter ENGINE=sglang", allow_module_level=True)

from kvpoll.engines.sglang import admission
from kvpoll.engines.sglang.transfers import Sender

pytestmark = pytest.mark.ci


@pytest.mark.parametrize("holds_pages", [False, True], ids=["idle", "quarantine"])
def test_a_refused_prompt_waits_for_quarantined_pages(holds_pages, monkeypatch):
    monkeypatch.setattr(admission, "_is_refusal_final", lambda adder: True)
    request = SimpleNamespace(rid="r", kv=SimpleNamespace(holds_kv=False))
    sender = mock.Mock(Sender, cause=None)
    quarantine = SimpleNamespace(holds_pages=holds_pages, watched=lambda: [(request, sender)])
    watcher = admission.Admission(quarantine, "prefill", timeout_s=60)

    def refuse(adder, request):
        return SimpleNamespace(name="NO_TOKEN")

    watcher.note_refusal(refuse, SimpleNamespace(can_run_list=[]), request)
    assert sender.give_up.called is not holds_pages
