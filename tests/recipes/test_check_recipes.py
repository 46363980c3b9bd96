"""``make check-recipes`` accepts what starts, and names the cause of what does not."""

import json
from importlib.util import find_spec

import pytest

ENGINE = next(filter(find_spec, ["vllm", "sglang"]), None)
if ENGINE is None:
    pytest.skip("needs an engine: make test-recipes", allow_module_level=True)

from check_recipes import main  # noqa: E402


def nixl(**extra):
    member = {"kv_connector": "NixlConnector", "kv_connector_extra_config": extra}
    multi = {
        "kv_connector": "MultiConnector",
        "kv_connector_extra_config": {"connectors": [member]},
    }
    return {"kv-transfer-config": json.dumps(multi)}


CASES = {
    "vllm": [
        ({}, 0, "1 of 1"),
        (nixl(read_validation_timeout=30), 0, "does not use read_validation_timeout"),
        (nixl(transprot="tcp"), 1, "did you mean 'transport'"),
        ({"prefill_context_parallel_size": 2}, 1, "--prefill-context-parallel-size 2"),
    ],
    "sglang": [
        ({"enable-memory-saver": True}, 0, "does not use SGLANG_DISAGG_STAGING_BUFFER"),
        ({"enable_hisparse": True}, 1, "--enable-hisparse"),
        ({"dcp-size": 2, "tp-size": 2}, 1, "SGLang refuses it"),
        ({"speculative-algo": "EAGLE"}, 1, "enable MTP on prefill"),
    ],
}


def recipe(decode):
    return {
        "model": {"path": "deepseek-v4-pro"},
        "environment": {"SGLANG_DISAGG_STAGING_BUFFER": 1},
        "backend": {f"{ENGINE}_config": {"prefill": {}, "decode": decode}},
    }


@pytest.mark.parametrize(("decode", "status", "text"), CASES[ENGINE])
@pytest.mark.parametrize("form", ["plain", "override", "zip"])
def test_a_recipe_gets_the_verdict_of_the_adapter(tmp_path, capsys, decode, status, text, form):
    zipped = {name: [None, value] for name, value in decode.items()}
    documents = {
        "plain": recipe(decode),
        "override": {"base": recipe({}), "override_one": recipe(decode)},
        "zip": {"base": recipe({}), "zip_override_two": recipe(zipped)},
    }
    (tmp_path / "recipe.yaml").write_text(json.dumps(documents[form]))
    assert main(ENGINE, str(tmp_path)) == status
    assert text in capsys.readouterr().out


def test_a_broken_file_is_named_and_the_others_are_still_checked(tmp_path, capsys):
    assert main(ENGINE, str(tmp_path)) == 2
    text = json.dumps(recipe({}))
    (tmp_path / "broken.yaml").write_text(text[:-2])
    (tmp_path / "windows.YML").write_text(text, encoding="utf-16")
    (tmp_path / "unrelated.yaml").write_text("task: !function run")
    assert main(ENGINE, str(tmp_path)) == 1
    report = capsys.readouterr().out
    assert "broken.yaml" in report and "1 of 2 recipes" in report
