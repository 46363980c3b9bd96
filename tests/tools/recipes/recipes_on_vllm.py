"""Applies the vLLM adapter's startup checks to a recipe, without its model or its KV cache."""

import json
from collections.abc import Iterator
from types import SimpleNamespace

from tools.recipes import recipe_flags
from tools.recipes.recipe_files import Server, Table
from vllm.engine.arg_utils import AsyncEngineArgs
from vllm.utils.argparse_utils import FlexibleArgumentParser

from kvpoll.engines import recipes
from kvpoll.engines.vllm import caches, internals, timeouts
from kvpoll.spec.source import BadInput

PARSER = AsyncEngineArgs.add_cli_args(FlexibleArgumentParser())

REPLACED = {
    "NixlConnector": {"transport": "nixl"},
    "NixlPushConnector": {"transport": "nixl"},
    "MooncakeConnector": {"transport": "mooncake"},
    "KvpollConnector": {},
}
"""These are the connectors that kvpoll replaces, each with the options that it then needs."""


def check_server(server: Server) -> recipes.Recipe:
    """Return kvpoll's options and warnings for this server. Raises BadInput."""
    settings, warnings = recipe_flags.parse(PARSER, server)
    member = next(_replaced(_transfer_config(server)), None)
    if member is None:
        raise BadInput(f"the recipe uses none of {', '.join(REPLACED)}")
    extra = REPLACED[member["kv_connector"]] | member.get("kv_connector_extra_config", {})
    recipe = recipes.of_vllm(extra)
    speculation = None
    if settings.speculative_config:
        speculation = SimpleNamespace(
            method=settings.speculative_config.get("method", "draft_model")
        )
    # vLLM's flags have the names of the fields in its configuration.
    config = SimpleNamespace(
        parallel_config=settings,
        model_config=SimpleNamespace(**vars(settings), is_multimodal_model=True),
        lora_config=settings if settings.enable_lora else None,
        speculative_config=speculation,
        num_prefill_lookahead_tokens=1,
        kv_transfer_config=SimpleNamespace(kv_role=member.get("kv_role")),
    )
    no_cache = SimpleNamespace(kv_cache_groups=[])
    internals.check_settings(config, no_cache, recipe.options["transport"])
    recipe.options["numbers"] = timeouts.numbers(recipe.options.get("numbers", {}))
    recipe.warnings.extend(warnings)
    return recipe


def traits(server: Server) -> dict[str, str]:
    """Return what the two servers compare at the first request, as far as the flags decide it."""
    given = server.flags.get("attention-config") or {}
    text = given if isinstance(given, str) else json.dumps(given)
    attention = recipes.json_object(text, "--attention-config")
    for name, value in server.flags.items():
        flag, _, key = name.partition(".")
        if flag == "attention-config" and key:
            attention[key.replace("-", "_")] = value
    # Earlier releases, which most recipes pin, have a switch for FP4.
    default = "mxfp4" if attention.get("use_fp4_indexer_cache") else "auto"
    dtype = str(attention.get("indexer_kv_dtype", default))
    # The model decides what "auto" means, so only FP4 is known to differ from it.
    return {caches.INDEXER: dtype if "fp4" in dtype else "not FP4"}


def _transfer_config(server: Server) -> Table:
    given = server.flags.get("kv-transfer-config") or server.connector or {}
    if given == "nixl":
        return {"kv_connector": "NixlConnector", "kv_role": "kv_both"}
    text = given if isinstance(given, str) else json.dumps(given)
    return recipes.json_object(text, "--kv-transfer-config")


def _replaced(config: Table) -> Iterator[Table]:
    """Yield the connectors that kvpoll replaces, also within a MultiConnector."""
    if config.get("kv_connector") in REPLACED:
        yield config
    for member in config.get("kv_connector_extra_config", {}).get("connectors", []):
        yield from _replaced(member)
