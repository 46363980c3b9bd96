"""Notes the warnings of the tested code, and the exceptions that only show in a log."""

from __future__ import annotations

import logging
from typing import Any, ClassVar

from kvpoll.fuzzing.checks import sources
from kvpoll.fuzzing.playing.cluster import Cluster
from kvpoll.fuzzing.virtual.kernel import Process, running


class _Watched:
    cluster: ClassVar[Cluster | None] = None


def watch(cluster: Cluster) -> None:
    """Note the log records for this cluster from now on."""
    make_record = logging.getLogRecordFactory()

    def make_and_note(*arguments: Any, **keywords: Any) -> logging.LogRecord:
        record = make_record(*arguments, **keywords)
        if running.task and _Watched.cluster:
            _note(_Watched.cluster, running.task.process, record)
        return record

    # Unlike a handler, the factory also sees the loggers that do not propagate.
    if _Watched.cluster is None:
        logging.setLogRecordFactory(make_and_note)
    _Watched.cluster = cluster


def _note(cluster: Cluster, process: Process, record: logging.LogRecord) -> None:
    error = record.exc_info[1] if record.exc_info else None
    if record.exc_info and _is_about_callback(record):
        # Python goes on, but the rest of that callback has never run.
        process.errors.append(("background", sources.describe_error(error)))
    elif record.levelno < logging.WARNING or not sources.is_tested(record.pathname):
        return
    elif record.exc_info and record.name.startswith("kvpoll"):
        # kvpoll contains its unexpected exceptions, and only logs them.
        process.errors.append(("adapter", sources.describe_error(error)))
    elif process.is_ready:
        place = sources.place(record.pathname, record.lineno, record.funcName)
        if place not in cluster.logged:
            cluster.logged[place] = f"{process.name}: {_first_line(record)}"
            if error:
                cluster.evidence.logged_errors.append(sources.describe_error(error))


def _is_about_callback(record: logging.LogRecord) -> bool:
    if record.name == "asyncio":
        return str(record.msg).startswith("Exception in callback")
    return record.name == "concurrent.futures"


def _first_line(record: logging.LogRecord) -> str:
    try:
        return sources.first_line(record.getMessage())
    except (TypeError, ValueError):
        # The arguments do not fit the format, which logging tolerates.
        return str(record.msg)
