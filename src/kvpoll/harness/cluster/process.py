"""The main functions of the cluster's processes: an engine's, and a bootstrap server's.

Both run until the launcher kills them.
"""

from __future__ import annotations

import logging
import os
import signal
import sys
import threading
from functools import partial
from pathlib import Path
from typing import Final, cast

from kvpoll.harness.cluster.channel import Command, Notice, decode_command, notify_launcher
from kvpoll.harness.cluster.config import ProcessConfig, RankConfig
from kvpoll.harness.cluster.engine_rank import STATS_WALL_S, EngineRank, SharedByRanks
from kvpoll.harness.cluster.lag import watch_lag
from kvpoll.harness.cluster.server import FaultyBootstrapServer
from kvpoll.runtime.control.plane import ControlPlane
from kvpoll.runtime.hosting.loop import Loop
from kvpoll.runtime.system.own_host import own_secret, own_token
from kvpoll.spec.source import BadInput

SWITCH_S: Final = 0.0005
"""Python's thread switch interval in an engine, as the adapters set it."""

_log: Final = logging.getLogger("kvpoll.runtime")


def run_engine(configs: tuple[RankConfig, ...]) -> None:
    """Run all ranks of an engine. The main thread runs their schedulers."""
    _prepare_process()
    sys.setswitchinterval(SWITCH_S)
    first = configs[0]
    loop = Loop(cast(ControlPlane, _Alarm(first.engine)), first.origin, first.speed)
    shared = SharedByRanks(loop, own_secret(), own_token())
    # Every cluster has a "P0" of epoch 0, so the files that prove the end of a process must be this
    # cluster's own. The secret and the token, which are kept there too, have been read by now.
    os.environ["XDG_STATE_HOME"] = str(first.plan.folder)

    ranks = [EngineRank(config, shared) for config in configs]
    for rank in ranks:
        rank.endpoint.has_begun.wait()
    loop.clock = ranks[0].endpoint.host.loop.clock
    for rank in ranks:
        loop.post(rank.send_stats)
        loop.post(rank.watch_lag)
    loop.run(lambda: None)


class _Alarm:
    """What the engine's loop sleeps on. It has no control plane, and gets only posted calls."""

    def __init__(self, node: str) -> None:
        self.node = node
        self._woken = threading.Event()

    def wake(self) -> None:
        self._woken.set()

    def wait(self, timeout_s: float) -> None:
        self._woken.wait(timeout_s)
        self._woken.clear()

    def flush(self) -> None:
        """No-op: it sends nothing."""


def run_server(config: ProcessConfig, port: int, journal: Path) -> None:
    """Run a bootstrap server on ``port``, with the tables that ``journal`` has recorded."""
    _prepare_process()
    _ServerProcess(config, port, journal).run()


class _ServerProcess:
    """A bootstrap server, and the loop that connects it to the launcher."""

    def __init__(self, config: ProcessConfig, port: int, journal: Path) -> None:
        protocol, profile = config.load_profile()
        self._node = config.node
        self._plane = _open_plane(config)
        self._loop = Loop(self._plane, config.origin, config.speed)
        self._notify = partial(notify_launcher, self._plane, config.launcher)
        self._server = FaultyBootstrapServer(
            protocol,
            profile,
            port=port,
            epoch=config.epoch,
            emit=config.open_trace(profile),
            node=config.node,
            now=lambda: self._loop.now,
            journal=journal,
            on_hit=self._report_hit,
        )

    def run(self) -> None:
        self._server.listen()  # If the port is taken, the process ends before it reports itself.
        self._notify(Notice.HELLO)
        self._loop.run(self._receive)

    def _receive(self) -> None:
        for envelope, message in self._plane.receive():
            kind, content = decode_command(envelope, message)
            match kind:
                case Command.BEGIN:
                    self._loop.origin = content["origin"]
                    self._server.start()
                    watch_lag(self._loop, partial(self._notify, Notice.LATE))
                    self._report_errors()
                case Command.SPEED:
                    self._loop.change_speed(**content)
                case Command.DISTURB:
                    self._server.slow_s = content["slow_s"] / self._loop.speed
                    self._server.error_share = content["error_share"]

    def _report_hit(self, effect: str) -> None:
        """Report a fault that has met a request. The HTTP server's thread calls this."""
        self._loop.post(partial(self._notify, Notice.HIT, key=(effect, self._node)))

    def _report_errors(self) -> None:
        self._loop.after(STATS_WALL_S * self._loop.speed, self._report_errors)
        self._notify(Notice.STATS, failed=[*self._loop.failed, *self._server.defects.counts])


def _open_plane(config: ProcessConfig) -> ControlPlane:
    """Listen at the previous instance's port, as a restarted server would, or else at any port."""
    try:
        return ControlPlane(
            config.node, config.epoch, port=config.control_port, secret=own_secret()
        )
    except BadInput as error:
        if not config.control_port:
            raise
        _log.warning("%s: %s; listening elsewhere", config.node, error)
        return ControlPlane(config.node, config.epoch, secret=own_secret())


def _prepare_process() -> None:
    logging.basicConfig(
        stream=sys.stderr, level=logging.WARNING, format="%(asctime)s %(name)s %(message)s"
    )
    # Ctrl-C reaches the whole process group, and the launcher decides what it means.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
