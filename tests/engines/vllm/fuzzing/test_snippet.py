"""The snippet of docs/fuzz.md, with fewer cases, and with kvpoll's connector in the place of the
reader's.
"""

import shutil

from support.snippets import ROOT, snippets

CONNECTOR = """
from kvpoll.engines.vllm import KvpollConnector


class MyConnector(KvpollConnector):
    pass
"""


def test_the_snippet_runs(tmp_path, monkeypatch):
    [code] = snippets("docs/fuzz.md", "py")
    monkeypatch.chdir(tmp_path)
    (tmp_path / "my_connector.py").write_text(CONNECTOR, encoding="utf-8")
    (tmp_path / "known.json").write_text('{"kvpoll_known": 1, "known": []}', encoding="utf-8")
    (tmp_path / "findings").mkdir()
    shutil.copy(
        ROOT / "reports/results/fuzz/vllm-pull-window.jsonl", tmp_path / "findings/S5-window.jsonl"
    )
    exec(code.replace("cases=300", "cases=2"), names := {})
    tests = [test for name, test in names.items() if name.startswith("test_")]
    assert [test() for test in tests] == [None, None]
