"""The manual's snippets that need SGLang run, with its Mooncake backend as the reader's own."""

import pytest
from support import processes
from support.snippets import snippets

SETUP = """
import kvpoll.harness.servers.cpu_stubs
from kvpoll.fuzzing.backend.built_in import BUILT_IN

built_in = BUILT_IN["mooncake"]()
Manager, Sender, Receiver, BootstrapServer = built_in.classes()
MooncakeKVManager = Manager
"""
OVERRIDE = """
import my_backend

class TestMyBackend(TestMyBackend, type(my_backend.built_in)):  # its make_manager starts the transfer engine
    pass
"""


@pytest.mark.engines
def test_the_snippets_for_a_backend_run(tmp_path):
    [suite] = snippets("docs/fuzz-reference.md", "py")
    [recorder] = snippets("docs/traces.md")
    (tmp_path / "my_backend.py").write_text(SETUP + recorder, encoding="utf-8")
    (tmp_path / "test_mine.py").write_text(suite + OVERRIDE, encoding="utf-8")
    command = processes.python("-m", "pytest", "-q", "-k", "test_one_request")
    done = processes.run(command, cwd=tmp_path, limit_s=1200)
    assert "1 passed" in done.stdout, done.stdout + done.stderr
    assert (tmp_path / "sglang.jsonl").stat().st_size > 0
