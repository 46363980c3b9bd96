"""``make check-recipes`` accepts what starts, and names the cause of what does not."""

import json
from importlib.util import find_spec

import pytest

ENGINE = next(filter(find_spec, ["vllm", "sglang"]), None)
if ENGINE is None:
    pytest.skip("needs an engine: make test-recipes", allow_module_level=True)

from tools.recipes.check_recipes import main  # noqa: E402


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
        ({"attention-config": '{"indexer_kv_dtype": "mxfp4"}'}, 1, "indexer_kv_dtype"),
        ({"attention-config.use_fp4_indexer_cache": True}, 1, "indexer_kv_dtype"),
        ({"attention-config": '{"indexer_kv_dtype": "fp8"}'}, 0, "1 of 1"),
    ],
    "sglang": [
        ({"enable-memory-saver": True}, 0, "does not use SGLANG_DISAGG_STAGING_BUFFER"),
        ({"enable_hisparse": True}, 1, "--enable-hisparse"),
        ({"dcp-size": 2, "tp-size": 2}, 1, "SGLang refuses it"),
        ({"speculative-algo": "EAGLE"}, 1, "enable MTP on prefill"),
        ({"enable-deepseek-v4-fp4-indexer": True}, 1, "fp4-indexer"),
    ],
}


COMMON = {"model": {"path": "deepseek-v4-pro"}}
VARIABLES = {"SGLANG_DISAGG_STAGING_BUFFER": 1}


def recipe(decode, key="args"):
    roles = {"prefill": {"env": VARIABLES}, "decode": {key: decode}}
    return {"schema": 2, "engine": ENGINE, "roles": roles, **COMMON}


def in_schema_1(decode):
    backend = {f"{ENGINE}_config": {"prefill": {}, "decode": decode}}
    return {"environment": VARIABLES, "backend": backend, **COMMON}


@pytest.mark.parametrize(("decode", "status", "text"), CASES[ENGINE])
@pytest.mark.parametrize("form", ["plain", "override", "zip", "extends", "words", "schema 1"])
def test_a_recipe_gets_the_verdict_of_the_adapter(tmp_path, capsys, decode, status, text, form):
    zipped = {name: [None, value] for name, value in decode.items()}
    words = [
        f"--{name}" if value is True else f"--{name}={value}" for name, value in decode.items()
    ]
    (tmp_path / "shared").write_text(json.dumps(recipe({}) | {"engine": {"type": ENGINE}}))
    documents = {
        "schema 1": in_schema_1(decode),
        "extends": {"extends": ["shared"], "roles": {"decode": {"args": decode}}},
        "words": recipe(words, "extra_args"),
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


@pytest.mark.parametrize(
    ("changes", "status", "text"),
    [
        ({"engine": "trtllm"}, 3, "nothing was checked"),
        ({"roles": {"agg": {}}}, 3, "nothing was checked"),
        ({"engine": ENGINE.upper()}, 1, "did you mean"),
        ({"schema": 3}, 1, "schema 3 is unknown"),
        ({"extends": "recipe.yaml"}, 1, "extends itself"),
        ({"roles": {"prefill": {}, "decode": {"engine": "tilert"}}}, 1, "needs one engine"),
    ],
)
def test_a_file_that_was_not_checked_does_not_pass(tmp_path, capsys, changes, status, text):
    (tmp_path / "recipe.yaml").write_text(json.dumps(recipe({}) | changes))
    assert main(ENGINE, str(tmp_path)) == status
    assert text in capsys.readouterr().out
