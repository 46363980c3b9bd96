"""Applies the SGLang adapter's startup checks to a recipe, without its model or its KV cache."""

import argparse
import json
import os
import re
from contextlib import ExitStack
from types import SimpleNamespace
from unittest.mock import patch

import kvpoll.harness.servers.cpu_stubs  # noqa: F401

# isort: split
from sglang.srt.arg_groups import pd_disaggregation_hook
from sglang.srt.disaggregation.base.conn import StateType
from sglang.srt.runtime_context import get_context
from sglang.srt.server_args import ServerArgs
from tools.recipes import recipe_flags
from tools.recipes.recipe_files import Server

from kvpoll.engines import recipes
from kvpoll.engines.sglang import backend, groups, plugin, support
from kvpoll.spec.source import BadInput

plugin.register()
PARSER = argparse.ArgumentParser()
ServerArgs.add_cli_args(PARSER)
NO_MODEL = ("--model-path", "dummy")
DEFAULTS = vars(PARSER.parse_args(NO_MODEL))

DEEPSEEK_V4 = r"(deepseek|ds)-?v4"
STATES = {
    DEEPSEEK_V4: ("swa", "c128_state"),
    r"qwen3\.5": ("mamba",),
    r"glm-?5|deepseek-?v3\.2": ("dsa",),
    r"deepseek-?r1|dsr1|qwen3-\d|llama-?3": (),
}
"""These are the state components of the models whose name matches each pattern."""


def check_server(server: Server) -> recipes.Recipe:
    """Return kvpoll's options and warnings for this server. Raises BadInput."""
    parsed, warnings = recipe_flags.parse(PARSER, server, *NO_MODEL)
    library = parsed.disaggregation_transfer_backend.removesuffix("_tcp")
    if library != plugin.BACKEND:
        os.environ[recipes.VARIABLE] = json.dumps({"transport": library})
    parsed.disaggregation_transfer_backend = plugin.BACKEND
    parsed.disaggregation_mode = server.side
    changed = {
        name: value
        for name, value in vars(parsed).items()
        if name in ServerArgs.__struct_fields__ and value != DEFAULTS.get(name)
    }
    _check_with_sglang(ServerArgs(model_path="dummy", **changed))

    pattern = _model_pattern(server)
    if pattern is None:
        warnings.append(f"the model {server.model} is unknown, and is taken to have only plain KV")
    kv_args = _kv_args(pattern)
    with ExitStack() as stack:
        # This release rejects some variables of earlier ones, whatever the backend is.
        with patch.dict(os.environ, clear=True):
            server_args = stack.enter_context(get_context().override_server_args(**changed))
        support.check_settings(kv_args)
        recipe = backend._read_recipe()
        model = SimpleNamespace(is_multimodal=bool(parsed.enable_multimodal))
        support.check_features(kv_args, server_args, model, recipe.options)
    recipe.warnings.extend(warnings)
    return recipe


def traits(server: Server) -> dict[str, str]:
    """Return what the two servers compare at the first request, as far as the flags decide it."""
    parsed, _ = recipe_flags.parse(PARSER, server, *NO_MODEL)
    if _model_pattern(server) != DEEPSEEK_V4:
        return {"--enable-fp4-indexer": str(parsed.enable_fp4_indexer)}
    indexer = ("--enable-deepseek-v4-fp4-indexer", str(parsed.enable_deepseek_v4_fp4_indexer))
    return dict([groups.speculation_trait(parsed.speculative_algorithm), indexer])


def _check_with_sglang(server_args: ServerArgs) -> None:
    """Run SGLang's check of the disaggregation flags. It allows some only with its own backends."""
    check = pd_disaggregation_hook.handle_pd_disaggregation
    try:
        if plugin.STAGING_VARIABLE in os.environ:
            plugin.without_staging(check, server_args)
        else:
            check(server_args)
    except (AssertionError, ValueError) as error:
        raise BadInput(f"SGLang refuses it: {error}") from None


def _model_pattern(server: Server) -> str | None:
    return next((pattern for pattern in STATES if re.search(pattern, server.model.lower())), None)


def _kv_args(pattern: str | None) -> SimpleNamespace:
    """Describe the cache of such a model, with one buffer for each component."""
    states = [StateType(name) for name in STATES.get(pattern, ())]
    return SimpleNamespace(
        kvpoll_pool=None,  # These checks only ask whether it is set.
        kv_data_ptrs=[1],
        num_draft_entries=0,
        state_types=states,
        state_data_ptrs=[[1] for _ in states],
        mla_compression_ratios=[4, 128] if pattern == DEEPSEEK_V4 else None,
    )
