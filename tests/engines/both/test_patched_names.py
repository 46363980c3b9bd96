"""Every patch of the test helpers has a target in the installed release of the engine."""

from importlib.util import find_spec

import pytest
from engines.support import patched_names

ENGINE = next(filter(find_spec, ["vllm", "sglang"]), None)
pytestmark = [pytest.mark.ci, pytest.mark.skipif(ENGINE is None, reason="needs an engine")]


def test_no_helper_patches_a_name_that_is_gone():
    assert patched_names.missing(ENGINE) == []


def test_control_such_a_patch_is_found(tmp_path):
    code = "from kvpoll.runtime import Endpoint\nEndpoint.close = Endpoint.shut = None"
    (tmp_path / "helper.py").write_text(code)
    assert patched_names.missing(ENGINE, [tmp_path]) == ["helper.py: kvpoll.runtime.Endpoint.shut"]
