"""Plays every case of one engine, and prints for each case a ``Comparison`` of every round.

    python -m tools.bench.scheduler.measure ENGINE ROUNDS

``part.py`` starts it, with the meter and the namespaces that it needs.
"""

from __future__ import annotations

import os
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from importlib import import_module
from itertools import groupby
from operator import attrgetter
from pathlib import Path
from unittest import mock

from tools.bench import children
from tools.bench.scheduler.cases import CASES
from tools.bench.scheduler.figures import Comparison
from tools.bench.scheduler.loads import CALM

from kvpoll.engines.watch import VARIABLE
from kvpoll.engines.watch.checks import Recordings

CONNECTING = CALM._replace(length_s=0.5)
"""A first stream, which is not measured."""


def measure(engine: str, round_count: int) -> Iterator[list[Comparison]]:
    """Yield the rounds of each case. Both pairs stay up, and take turns."""
    start = import_module(f"tools.bench.scheduler.on_{engine}").start
    folder = Path(tempfile.gettempdir())  # ``part.py`` has made a private one.
    setup_of = attrgetter("library", "is_watched", "writes")
    for (library, is_watched, writes), cases in groupby(CASES[engine], setup_of):
        options = {"reads": False} if writes else {}
        recordings = folder / f"watch-{library}"
        with ExitStack() as stack:
            play_built_in = start(stack, folder, library, is_kvpoll=False)
            with mock.patch.dict(os.environ, {VARIABLE: str(recordings) if is_watched else ""}):
                play_kvpoll = start(stack, folder, library, is_kvpoll=not is_watched, **options)
            play_built_in(CONNECTING)
            play_kvpoll(CONNECTING)
            for case in cases:
                needs_rounds = all(figure.needs_rounds for figure in case.targets)
                yield [
                    Comparison(play_built_in(case.load), play_kvpoll(case.load))
                    for _ in range(round_count if needs_rounds else 1)
                ]
            if is_watched:
                report = Recordings([str(recordings)]).finish()
                assert report.verdict == "holds", (report.findings[:1], report.missing)
                assert not report.silences, (
                    f"the watcher has not run all the time: {report.silences}"
                )


if __name__ == "__main__":
    children.print_json(list(measure(sys.argv[1], int(sys.argv[2]))))
    children.exit_at_once()
