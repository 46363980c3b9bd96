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
from types import ModuleType
from typing import Any, Final

from kvpoll.sim.campaigns.campaign import record_or_crash
from kvpoll.sim.campaigns.plan import Prepared, simulator_digest
from kvpoll.sim.campaigns.seed_store import Record
from kvpoll.sim.hooks.loading import HookError
from kvpoll.spec.extras import how_to_install
from kvpoll.spec.source import BadInput

RETRIES: Final = 8
"""How often a seed runs again after its worker or node has died."""

KEPT: Final = "what is in the --store is kept"

PRIVATE: Final = "local"
"""The address with which Ray starts a cluster of its own."""

WAIT_S: Final = 1.0
"""After this long without a result, the driver looks whether nodes have come or gone."""


def played_on_ray(
    prepared: Prepared, seeds: Sequence[int], jobs: int | None = None
) -> Generator[Record]:
    """Yield the record of each seed as it ends, with at most ``jobs`` running. Raises BadInput."""
    if not seeds:
        return
    with connected(jobs) as ray:
        task = ray.remote(num_cpus=1, max_retries=RETRIES)(_run_seed)
        shipped = ray.put(ray.cloudpickle.dumps(prepared))
        digest = simulator_digest()
        unsubmitted = iter(seeds)
        seed_of_task: dict[object, int] = {}
        limit = _tasks_max(ray, jobs)
        try:
            while True:
                free_slots = max(limit - len(seed_of_task), 0)
                for seed in itertools.islice(unsubmitted, free_slots):
                    seed_of_task[task.remote(shipped, digest, seed)] = seed
                if not seed_of_task:
                    return
                finished, _ = ray.wait(list(seed_of_task), timeout=WAIT_S)
                if not finished:
                    limit = _tasks_max(ray, jobs)
                for reference in finished:
                    yield _result(ray, reference, seed_of_task.pop(reference))
        finally:
            for reference in seed_of_task:
                ray.cancel(reference, force=True)


@contextlib.contextmanager
def connected(cores: int | None = None) -> Iterator[ModuleType]:
    """Connect to a cluster, and yield the module ``ray``. Raises BadInput.

    It is the cluster in RAY_ADDRESS, or one that runs on this machine, or else a private one with
    ``cores`` cores that listens on loopback only. Ray's usage statistics are off unless the user
    has turned them on.
    """
    if find_spec("ray") is None:
        raise BadInput(f"--backend ray needs Ray, which is not installed: {how_to_install('ray')}")
    os.environ.setdefault("RAY_USAGE_STATS_ENABLED", "0")
    address = _cluster_address()
    if address == PRIVATE:
        # Despite its name, this is what confines Ray to loopback on Linux too.
        os.environ.setdefault("RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER", "0")
    ray = import_module("ray")
    if ray.is_initialized():  # The caller has connected, and will disconnect.
        yield ray
        return

    options = {"num_cpus": cores, "include_dashboard": False} if address == PRIVATE else {}
    try:
        ray.init(address, log_to_driver=False, logging_level="ERROR", **options)
    except (ConnectionError, RuntimeError, ValueError) as error:
        raise BadInput(
            f"cannot use the Ray cluster {address!r}: {error}; "
            "check RAY_ADDRESS, or set it to `local` for a private cluster"
        ) from None
    with contextlib.redirect_stdout(_StdoutOfOneThread()):
        try:
            yield ray
        finally:
            # On shutdown, Ray prints the messages that it has held back.
            with contextlib.redirect_stdout(sys.stderr):
                ray.shutdown()


def _cluster_address() -> str:
    if address := os.environ.get("RAY_ADDRESS"):
        return address
    # `ray start` leaves this file.
    temporary = os.environ.get("RAY_TMPDIR") or tempfile.gettempdir()
    is_running_here = Path(temporary, "ray", "ray_current_cluster").exists()
    return "auto" if is_running_here else PRIVATE


class _StdoutOfOneThread:
    """A standard output that sends what other threads print to standard error.

    Ray's threads print the loss of a node, which would spoil the output of --json.
    """

    def __init__(self) -> None:
        self._stdout = sys.stdout
        self._owner = threading.get_ident()

    def __getattr__(self, name: str) -> Any:
        stream = self._stdout if threading.get_ident() == self._owner else sys.stderr
        return getattr(stream, name)


def _tasks_max(ray: ModuleType, jobs: int | None) -> int:
    """Return how many seeds to submit at a time."""
    if jobs:
        return jobs
    # With a second seed queued for each core, none waits for the driver.
    cores = int(ray.cluster_resources().get("CPU", 0))
    return 2 * max(1, cores)


def _result(ray: ModuleType, reference: object, seed: int) -> Record:
    """Return the record of a task that has ended. Raises BadInput if the seed could not run."""
    try:
        record: Record | None = ray.get(reference)
    except ray.exceptions.RayError as error:
        cause = getattr(error, "cause", None)
        if isinstance(cause, HookError):
            raise cause from None
        _, _, last_line = str(error).strip().rpartition("\n")
        raise BadInput(
            f"seed {seed} could not run on Ray: {last_line}; "
            f"install the same kvpoll[sim,ray] on every node, and check their memory; {KEPT}"
        ) from None
    if record is None:
        raise BadInput(
            f"a Ray node has another version of kvpoll; install the same one on every node; {KEPT}"
        )
    return record


# -- a Ray worker


def _run_seed(shipped: bytes, digest: str, seed: int) -> Record | None:
    """Run one seed. Returns None if this node's simulator differs from the driver's."""
    prepared = _unpickled(shipped, digest)
    return None if prepared is None else record_or_crash(prepared, seed)


@functools.lru_cache(maxsize=1)
def _unpickled(shipped: bytes, digest: str) -> Prepared | None:
    # The digest comes first, because another version of kvpoll may fail to unpickle the plan.
    if simulator_digest() != digest:
        return None
    prepared: Prepared = pickle.loads(shipped)
    return prepared
