"""A real server with an extension, which could write weights unseen, needs the option that allows it.

The tests of weight updates serve with that option.
"""

import os
import re
import shutil
import sys
from importlib.util import find_spec

import pytest

if not (IS_VLLM := bool(find_spec("vllm"))) and not find_spec("sglang"):
    pytest.skip("needs an engine: make test-adapter ENGINE=vllm", allow_module_level=True)

from support import processes

from kvpoll.harness.servers.failure import NotStarted
from kvpoll.harness.servers.server import START_S, Launch, running

REMEDY = '"skip_checks": ["extensions"]'

if IS_VLLM:
    GROUP, VARIABLE = "vllm.general_plugins", "VLLM_PLUGINS"
    FLAGS = {
        "--worker-extension-cls": "engines.vllm.injected.updating_connector.Extension",
        "--worker-cls": "engines.vllm.injected.own_worker.Worker",
    }
else:
    GROUP, VARIABLE = "sglang.srt.plugins", "SGLANG_PLUGINS"
    FLAGS = {
        "--custom-weight-loader": "engines.sglang.injected.late_writer.start",
        "--forward-hooks": '[{"target_modules": ["none"], "hook_factory": "builtins:dict"}]',
    }


def decode(model, folder, flags=(), variables=None):
    launch = Launch(variables=variables or {})
    if IS_VLLM:
        from kvpoll.harness.servers.vllm import VLLM

        transfer = {
            "kv_connector": "KvpollConnector",
            "kv_connector_module_path": "kvpoll.engines.vllm",
            "kv_role": "kv_consumer",
        }
        return VLLM("decode", model, folder, transfer, flags, launch)
    from kvpoll.harness.servers.sglang import SGLang

    flags = ["--disaggregation-transfer-backend", "kvpoll", *flags]
    return SGLang("decode", model, folder, flags, {}, launch=launch)


@pytest.fixture
def unloadable(model, tmp_path):
    """A model whose weights would fail to load, so a refusal must come before that."""
    folder = shutil.copytree(model, tmp_path / "unloadable")
    (folder / "model.safetensors").unlink()
    return folder


def refusal(server):
    """The line of its log with which a server exits."""
    with pytest.raises(NotStarted), running(server):
        pass
    return next(line for line in server.log.read_text().splitlines() if REMEDY in line)


@pytest.mark.ci
def test_one_error_names_each_extension_and_the_setting(unloadable, tmp_path):
    flags = [word for flag in FLAGS.items() for word in flag]
    error = refusal(decode(unloadable, tmp_path, flags))
    assert [flag for flag in FLAGS if flag in error] == list(FLAGS)


@pytest.fixture
def unknown_plugin(tmp_path, monkeypatch):
    """Install the plugin "mine", and return the folder that has it."""
    installed = tmp_path / "site" / "mine-1.0.dist-info"
    installed.mkdir(parents=True)
    (installed / "METADATA").write_text("Name: mine\nVersion: 1.0\n")
    (installed / "entry_points.txt").write_text(f"[{GROUP}]\nmine = os:getpid\n")
    monkeypatch.syspath_prepend(installed.parent)
    return installed.parent


@pytest.mark.usefixtures("unknown_plugin")
def test_an_unknown_plugin_is_refused_with_a_value_that_leaves_it_out(model, unloadable, tmp_path):
    error = refusal(decode(unloadable, tmp_path))
    assert "(the plugin mine)" in error
    chosen = dict(re.findall(rf"set ({VARIABLE})=(\S+)", error))
    with running(decode(model, tmp_path, variables=chosen)) as server:
        assert server.is_ready()


if IS_VLLM:

    def test_a_spawned_worker_refuses_a_plugin_although_the_variable_leaves_kvpoll_out(
        unloadable, unknown_plugin
    ):
        variables = {
            VARIABLE: "mine",
            "VLLM_WORKER_MULTIPROC_METHOD": "spawn",
            "PYTHONPATH": os.pathsep.join([str(unknown_plugin), *sys.path]),
        }
        command = processes.python("-m", "engines.vllm.support.function_rpc", unloadable)
        ended = processes.run(command, variables=variables, limit_s=2 * START_S, status=1)
        assert f"set {VARIABLE}=kvpoll on this server" in ended.stdout + ended.stderr

    def send_functions(model, skipped, **variables):
        command = processes.python("-m", "engines.vllm.support.function_rpc", model, *skipped)
        return processes.run(command, variables=variables, limit_s=2 * START_S).stdout

    @pytest.mark.parametrize(("skipped", "outcome"), [([], "refused"), (["extensions"], "ran")])
    def test_a_function_reaches_the_workers_only_with_the_option(model, skipped, outcome):
        printed = send_functions(model, skipped, VLLM_ALLOW_INSECURE_SERIALIZATION="1")
        for way in ("collective_rpc", "apply_model", "keyword"):
            assert f"{way}: {outcome}" in printed
        assert "vLLM's own method: ran" in printed

    @pytest.mark.parametrize(
        ("skipped", "outcome"),
        [([], "runs the engine in its own process"), (["extensions"], "apply_model: ran")],
    )
    def test_an_engine_in_the_process_of_a_program_needs_the_option(model, skipped, outcome):
        assert outcome in send_functions(model, skipped, VLLM_ENABLE_V1_MULTIPROCESSING="0")
