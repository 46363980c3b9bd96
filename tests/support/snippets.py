"""The Python snippets of the manual, for the tests that run them."""

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def snippets(page: str | Path, language: str = "python") -> list[str]:
    """A page's code blocks. Those marked "py" need an engine, and those marked "python" do not."""
    text = (ROOT / page).read_text(encoding="utf-8")
    return re.findall(rf"^ *```{language}\n(.*?)^ *```$", text, re.MULTILINE | re.DOTALL)
