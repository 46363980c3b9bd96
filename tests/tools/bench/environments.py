"""The engines' virtual environments, in which the baselines are installed."""

from __future__ import annotations

from pathlib import Path
from typing import Final, NamedTuple

from tools.bench import children
from tools.bench.children import ROOT


class Engine(NamedTuple):
    """An engine and its environment.

    target: the make target that installs it with the library of its built-in connector.
    """

    name: str
    title: str
    target: str

    @property
    def home(self) -> Path:
        return ROOT / f".venv-{self.name}"

    @property
    def python(self) -> Path:
        return self.home / "bin" / "python"

    def variables(self) -> dict[str, str]:
        """Return a child's environment variables. vLLM's NIXL is in a folder of its own."""
        return children.environment(self.home / "nixl")


VLLM: Final = Engine("vllm", "vLLM", ".venv-vllm/nixl/.unpacked")

SGLANG: Final = Engine("sglang", "SGLang", ".venv-sglang/.installed")
"""The parts that need only Mooncake or NIXL use this environment too. ``make engines`` makes it."""


def not_installed(*targets: str) -> str:
    """Return a note that names the first missing make target, or an empty text if all exist."""
    for target in targets:
        if not (ROOT / target).exists():
            return f"not installed: make {target}"
    return ""
