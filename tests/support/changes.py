"""The changes of examples/changes, and wrong variants of them."""

from pathlib import Path

from kvpoll.sim.campaigns.plan import chosen_profile
from kvpoll.spec.protocol import load
from support.snippets import ROOT

EXAMPLES = ROOT / "examples/changes"
LEASE, QUIET, RECEIPT = (EXAMPLES / f"{name}.toml" for name in ("lease", "quiet", "receipt"))

MISTAKES = {
    "first-report-frees": (QUIET, "if all_silent", "if silent"),
    "quiet-too-soon": (QUIET, ", no_write_outstanding -> Released:", " -> Released:"),
    "no-second-receipt": (RECEIPT, '"+ WaitingForInput, Transferring: Reply', '# "'),
    "repeats-not-counted": (RECEIPT, "count_repeats, ", ""),
}
"""Each replaces one text of an example."""


def with_mistake(name: str, folder: Path) -> Path:
    """Write one of ``MISTAKES`` into a folder, and return its path."""
    example, right, wrong = MISTAKES[name]
    text = example.read_text()
    assert text.count(right) == 1
    path = folder / f"{name}.toml"
    path.write_text(text.replace(right, wrong))
    return path


def profile_of(*paths: Path):
    return chosen_profile(load(), "reference", [str(path) for path in paths])
