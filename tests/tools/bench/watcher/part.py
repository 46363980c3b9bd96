"""The rows of ``watcher``."""

from __future__ import annotations

import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from tools.bench import children
from tools.bench.rounds import Rounds
from tools.bench.rows import Row

from kvpoll.engines.watch.recorder import files

LENGTHS_S: Final = (60, 600)
MIB_MAX: Final = 500


def watcher(rounds: Rounds) -> Iterator[Row]:
    """Yield the rows of a short recording, and of one that is ten times as long."""
    for seconds in LENGTHS_S:
        rounds.show_progress(f"{seconds:,} s of a fleet")
        with tempfile.TemporaryDirectory() as folder:
            followed = _measure("follow", folder, seconds)
            checked = _measure("once", folder)
            title = f"64 ranks, {seconds:,} s"
            note = f"{followed['moved']:,} requests"
            yield Row(f"{title}: --follow", followed["cpu_s"], " cores", note=note, most=0.5)
            yield Row(f"{title}: memory of --follow", followed["mib"], " MiB", most=MIB_MAX)
            note = f"{checked['cpu_s']:,.0f} CPU s"
            yield Row(f"{title}: memory of one check", checked["mib"], " MiB", None, note, MIB_MAX)
            if seconds == max(LENGTHS_S):
                yield _kept(Path(folder), seconds)


def _measure(*arguments: object) -> dict[str, float]:
    return children.run(children.command(sys.executable, "watcher.measure", *arguments))


def _kept(folder: Path, seconds: int) -> Row:
    """Return how far back the rank with the largest files reaches, by its limits."""
    full = defaultdict(list)
    for path in folder.glob("*.gz"):
        full[path.name.partition(".")[0]].append(path.stat().st_size)
    kept_s = []
    for stem, sizes in full.items():
        [current] = folder.glob(f"{stem}.*.jsonl")
        file_s = seconds / (len(sizes) + current.stat().st_size / files.FILE_BYTES)
        kept_s.append(file_s * min(files.KEPT_FILES, files.KEPT_BYTES // max(sizes)))
    title = "what a rank of a TP8 server at 25 requests a second keeps in 256 MiB"
    return Row(title, min(kept_s) / 60, " minutes", least=60)
