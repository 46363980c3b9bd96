"""Lists the plugins that cannot write weights unseen, and finds the others that an engine loads.

A row needs a reading of the plugin's source. It may write weights only while the engine loads the
model, or inside one of the engine's calls for an update, since kvpoll follows those.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Mapping
from importlib.metadata import EntryPoint, entry_points
from typing import Final, NamedTuple


class Known(NamedTuple):
    """Declares plugins of one package as harmless.

    * names: those of the entry points, separated by spaces.
    * unless: a variable or flag, and a pattern for the values with which they are not harmless.
    """

    package: str
    names: str
    unless: tuple[str, str] | None = None


FROM_TRAINER: Final = ("MX_LOAD_STRATEGY_CHAIN", r"(?i)\s*RL\s*")
"""With this, ModelExpress may apply a trainer's changes on top of the tensors that it loads."""

KNOWN: Final = (
    # SGLang depends on this package, and so does vllm[grpc]. They add flags and carry requests.
    Known("smg_grpc_servicer", "smg-servicer smg-zmq smg-managed-epd"),
    # The images of vLLM and SGLang, and vLLM's own extras. These add models, kernels and loaders.
    Known("quark", "quark_online_quant"),
    Known("sgl_amd_mono", "sgl_amd_mono"),
    Known("tpu_inference", "register_layers"),
    Known("vllm_bnb_plugin", "bitsandbytes"),
    Known("vllm_gguf_plugin", "gguf"),
    Known("vllm_omni", "vllm_omni_register_models"),
    Known("b12x", "b12x_fp6"),
    # Its loader gives ``load_weights`` tensors without values, and fills the parameters later.
    Known("b12x", "b12x_loader", unless=("--load-format", "b12x")),
    # It reports the layout of the cache.
    Known("vllm_router", "vllm-router-kv-aware"),
    # Dynamo's images, and llm-d's for ModelExpress. The first only sets environment variables.
    Known("dynamo", "dynamo_nixl_telemetry"),
    Known("modelexpress", "modelexpress", unless=FROM_TRAINER),
    Known("modelexpress_rl", "modelexpress_rl", unless=FROM_TRAINER),
    # With the variable, the weights are in the memory of another process.
    Known("gpu_memory_service", "gms-v1", unless=("DYN_GMS_USE_V1", "true")),
)

READING_FUNCTIONS: Final = ("vllm_router.worker_kv_layout.mooncake._worker_lookup_layout",)
"""What those plugins send to vLLM's workers. None of it touches the model."""


class Loader(NamedTuple):
    """Describes how an engine selects its plugins.

    * group: the entry points of its general plugins.
    * variable: selects plugins by name, also those of ``other_groups``.
    * listed: the names in that variable, or None if the engine loads all plugins.
    * left_out: the names that must not be suggested for the variable unless they are in it,
      because listing them turns something on.
    * skipped: the distributions whose plugins are not loaded.
    """

    group: str
    variable: str
    listed: Collection[str] | None
    other_groups: Collection[str] = ()
    left_out: Collection[str] = ()
    skipped: Collection[str] = ()

    def loads(self, point: EntryPoint) -> bool:
        """Return whether the engine runs this entry point."""
        is_skipped = point.dist is not None and point.dist.name in self.skipped
        return (self.listed is None or point.name in self.listed) and not is_skipped

    def without(self, names: Collection[str]) -> str:
        """Return the setting with which the engine loads kvpoll and all it does now, but these."""
        kept = self.listed
        if kept is None:
            groups = (self.group, *self.other_groups)
            installed = {point.name for group in groups for point in entry_points(group=group)}
            kept = installed.difference(self.left_out)
        return f"{self.variable}={','.join(sorted({*kept, 'kvpoll'} - {*names, ''}))}"


def of_vllm() -> Loader:
    """Describe how vLLM selects plugins. An empty ``VLLM_PLUGINS`` loads none."""
    listed = os.environ.get("VLLM_PLUGINS")
    endpoints = entry_points(group="vllm.endpoint_plugins").names
    return Loader(
        "vllm.general_plugins",
        "VLLM_PLUGINS",
        None if listed is None else listed.split(","),
        other_groups=[
            f"vllm.{kind}_plugins" for kind in ("platform", "io_processor", "stat_logger")
        ],
        left_out=[*endpoints, "lora_hf_hub_resolver"],
    )


def of_sglang() -> Loader:
    """Describe how SGLang selects plugins. An empty ``SGLANG_PLUGINS`` loads all."""
    listed = os.environ.get("SGLANG_PLUGINS")
    chosen = os.environ.get("SGLANG_PLATFORM")
    platforms = "sglang.srt.platforms"
    others = [point for point in entry_points(group=platforms) if chosen and point.name != chosen]
    return Loader(
        "sglang.srt.plugins",
        "SGLANG_PLUGINS",
        [name.strip() for name in listed.split(",")] if listed else None,
        other_groups=[platforms],
        skipped=[point.dist.name for point in others if point.dist],
    )


def suspects(loader: Loader, flags: Mapping[str, str]) -> dict[str, str]:
    """Return the loaded plugins that could write weights unseen.

    Each name has the setting that makes a known plugin so, or "" if the plugin is unknown.
    """
    engine = loader.group.partition(".")[0]
    settings = {**os.environ, **flags}
    found = {}
    for point in filter(loader.loads, entry_points(group=loader.group)):
        package = point.module.partition(".")[0]
        rows = (row for row in KNOWN if row.package == package and point.name in row.names.split())
        known = next(rows, None)
        if known is None and package not in (engine, "kvpoll"):
            found[point.name] = ""
        elif known is not None and known.unless is not None:
            setting, pattern = known.unless
            if re.fullmatch(pattern, settings.get(setting, "")):
                found[point.name] = f"{setting}={settings[setting]}"
    return found


def only_reads(function: object) -> bool:
    """Return whether this is one of ``READING_FUNCTIONS``."""
    name = f"{getattr(function, '__module__', '')}.{getattr(function, '__qualname__', '')}"
    return name in READING_FUNCTIONS
