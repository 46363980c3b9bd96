"""Runs the seeds of a campaign on a Ray cluster. Needs the ``ray`` extra.

The driver reads and checks all input once and ships it, so the nodes need the same kvpoll but none
of the files.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import os
import pickle
import sys
import tempfile
import threading
from collections.abc import Generator, Iterator, Sequence
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

from kvpoll.sim.campaigns.campaign import Record, record_or_crash
from kvpoll.sim.campaigns.plan import Prepared, simulator_digest
from kvpoll.sim.hooks.loading import HookError
from kvpoll.spec.extras import how_to_install
from kvpoll.spec.source import BadInput

RETRIES: Final = 8
"""How often a seed runs again after its worker or node has died."""

KEPT: Final = "what is in the --store is kept"


def played_on_ray(
    prepared: Prepared, seeds: Sequence[int], jobs: int | None = None
) -> Generator[Record]:
    """Yield the record of each seed as it ends, with at most ``jobs`` running at once. Raises
    BadInput.
    """
    if not seeds:
        return
    with connected(jobs) as ray:
        task = ray.remote(num_cpus=1, max_retries=RETRIES)(_run_seed)
        shipped, digest = ray.put(ray.cloudpickle.dumps(prepared)), simulator_digest()
        waiting, running = iter(seeds), dict[Any, int]()
        limit = _queue_length(ray, jobs)
        try:
            while True:
                for seed in itertools.islice(waiting, max(limit - len(running), 0)):
                    running[task.remote(shipped, digest, seed)] = seed
                if not running:
                    return
                ready, _ = ray.wait(list(running), timeout=1.0)
                if not ready:
                    limit = _queue_length(ray, jobs)  # nodes come and go
                for done in ready:
                    yield _result(ray, done, running.pop(done))
        finally:
            for pending in running:
                ray.cancel(pending, force=True)


@contextlib.contextmanager
def connected(cores: int | None = None) -> Iterator[Any]:
    """The module ``ray``, connected to the cluster in RAY_ADDRESS or on this machine, or else to a
    private one.

    A private cluster listens on loopback only. Ray's usage statistics are off unless the user has
    turned them on.
    """
    if find_spec("ray") is None:
        raise BadInput(f"--backend ray needs Ray, which is not installed: {how_to_install('ray')}")
    os.environ.setdefault("RAY_USAGE_STATS_ENABLED", "0")
    started_here = Path(
        os.environ.get("RAY_TMPDIR") or tempfile.gettempdir(), "ray", "ray_current_cluster"
    )
    address = os.environ.get("RAY_ADDRESS") or ("auto" if started_here.exists() else "local")
    if address == "local":  # despite its name, this is what confines Ray to loopback on Linux too
        os.environ.setdefault("RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER", "0")
    ray = import_module("ray")
    if ray.is_initialized():
        yield ray
        return
    private = {"num_cpus": cores, "include_dashboard": False} if address == "local" else {}
    try:
        ray.init(address, log_to_driver=False, logging_level="ERROR", **private)
    except (ConnectionError, RuntimeError, ValueError) as error:
        fix = "check RAY_ADDRESS, or set it to `local` for a private cluster"
        raise BadInput(f"cannot use the Ray cluster {address!r}: {error}; {fix}") from None
    with contextlib.redirect_stdout(_OwnOutput()):
        try:
            yield ray
        finally:
            # it prints the messages that it had held back
            with contextlib.redirect_stdout(sys.stderr):
                ray.shutdown()


class _OwnOutput:
    """Standard output for this thread only. Ray's threads print the loss of a node there, which
    would spoil --json.
    """

    def __init__(self) -> None:
        self._stdout, self._owner = sys.stdout, threading.get_ident()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stdout if threading.get_ident() == self._owner else sys.stderr, name)


def _queue_length(ray: Any, jobs: int | None) -> int:
    """Twice the cluster's cores, so that none waits for the driver."""
    return jobs or max(2, 2 * int(ray.cluster_resources().get("CPU", 0)))


def _result(ray: Any, done: Any, seed: int) -> Record:
    try:
        record: Record | None = ray.get(done)
    except ray.exceptions.RayError as error:
        if isinstance(cause := getattr(error, "cause", None), HookError):
            raise cause from None
        reason = str(error).strip().rpartition("\n")[2]
        fix = "install the same kvpoll[sim,ray] on every node, and check their memory"
        raise BadInput(f"seed {seed} could not run on Ray: {reason}; {fix}; {KEPT}") from None
    if record is None:
        raise BadInput(
            f"a Ray node has another version of kvpoll; install the same one on every node; {KEPT}"
        )
    return record


def _run_seed(shipped: bytes, digest: str, seed: int) -> Record | None:
    """Run one seed in a Ray worker. None if this node's simulator differs from the driver's."""
    prepared = _unpacked(shipped, digest)
    return None if prepared is None else record_or_crash(prepared, seed)


@functools.lru_cache(maxsize=1)
def _unpacked(shipped: bytes, digest: str) -> Prepared | None:
    return pickle.loads(shipped) if simulator_digest() == digest else None
