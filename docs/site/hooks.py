"""MkDocs hooks that build the site from the repository as it is, so that the same links work in
both.

The site has every file that can be reached from the README. A source file or a folder becomes a
page that shows it.
"""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Final

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files

ROOT: Final = Path(__file__).resolve().parents[2]
COPIED: Final = (".png", ".svg", ".json", ".jsonl", ".gz")
LINK: Final = re.compile(
    r"^```.*?^```$|`[^`\n]*`|(?<=\]\()(?P<target>[^):#\s]+)(?=[#)])", re.MULTILINE | re.DOTALL
)
UNSEARCHED: Final = "---\nsearch: {exclude: true}\n---\n"


def on_config(config: MkDocsConfig) -> None:
    """Make a section of each heading of the manual's index, with the pages that are listed under
    it.
    """
    config.nav = [{"Overview": "README.md"}, {"Contents": "docs/README.md"}]
    for section in (ROOT / "docs/README.md").read_text(encoding="utf-8").split("\n## ")[1:]:
        links = re.findall(r"\[([^]]+)\]\(([^)]+)\)", section)
        pages = [{title: os.path.normpath(f"docs/{target}")} for title, target in links]
        config.nav.append({section.partition("\n")[0]: pages})


def on_files(files: Files, config: MkDocsConfig) -> None:
    """Add the reachable files. MkDocs reports the links to those that do not exist."""
    reached = [ROOT / "README.md"]
    for path in reached:
        name = str(_on_site(path).relative_to(ROOT))
        if path.suffix in COPIED:
            files.append(File.generated(config, name, abs_src_path=str(path)))
        else:
            files.append(File.generated(config, name, content=_page(path, reached)))


def _on_site(path: Path) -> Path:
    return (
        path if path.suffix in (".md", *COPIED) else path.with_name(f"{path.name.lstrip('.')}.md")
    )


def _page(path: Path, reached: list[Path]) -> str:
    """The Markdown for a file or folder. Adds what it links to to ``reached``."""

    def relinked(match: re.Match[str]) -> str:
        if (
            not match["target"]
            or not (target := (path.parent / match["target"]).resolve()).exists()
        ):
            # only GitHub needs this escape
            return match[0].replace("\\|", "|") if "\n" not in match[0] else match[0]
        if target not in reached:
            reached.append(target)
        return os.path.relpath(_on_site(target), path.parent)

    heading = f"{UNSEARCHED}# `{path.relative_to(ROOT)}`\n\n"
    if path.is_dir():
        names = sorted(
            each.name
            for each in path.iterdir()
            if each.name != "__pycache__" and each.suffix != ".so"
        )
        return heading + LINK.sub(
            relinked, "".join(f"- [`{name}`]({path.name}/{name})\n" for name in names)
        )
    text = path.read_text(encoding="utf-8")
    return (
        LINK.sub(relinked, text)
        if path.suffix == ".md"
        else f"{heading}`````{path.suffix[1:]}\n{text}\n`````\n"
    )
