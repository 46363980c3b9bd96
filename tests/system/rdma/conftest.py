"""These tests are collected only where RDMA_DEVICES is set, which ``make test-rdma`` does."""

import os
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

IMPORTED_ONCE = (
    "system.rdma.rdma_hosts", "kvpoll.runtime.transports.nixl", "kvpoll.runtime.transports.mooncake", "kvpoll.runtime.hosting.live_watch",
    "kvpoll.runtime.bootstrap.server", "kvpoll.testing.conformance", "aiohttp.web", "numpy.random", "nixl_cu12._api",
    "mooncake.engine",
)  # fmt: skip

KINDS = ("conformance", "fences", "writes", "reads", "soak")
PARTS = [f"{kind}-{library}" for kind in KINDS for library in ("nixl", "mooncake")]

if not os.environ.get("RDMA_DEVICES"):
    collect_ignore_glob = ["*.py"]


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--part", action="append", choices=PARTS, help="run only this part of the RDMA tests"
    )


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if wanted := config.getoption("--part", None):
        items[:] = [each for each in items if part_of(each) in wanted]


def part_of(item: pytest.Item) -> str:
    """Every test is in one of ``PARTS``."""
    if item.path.stem == "test_rdma_conformance":
        kind = "fences" if item.name.startswith(("test_fences", "test_control")) else "conformance"
    else:
        kind = (
            "soak"
            if item.path.stem == "test_rdma_soak"
            else "reads"
            if "-reads" in item.name
            else "writes"
        )
    return f"{kind}-{'mooncake' if 'mooncake' in item.nodeid.lower() else 'nixl'}"


@pytest.fixture(scope="session", autouse=True)
def fork_server() -> Iterator[None]:
    """Start the process from which all others are forked, and a network namespace with only
    loopback for them.
    """
    from support.host_network import Namespace
    from system.rdma.fabric import LOGS

    from kvpoll.harness.cluster.child import PRELOAD, Child

    loopback = Namespace("unshare", "-rn")
    loopback.sh("ip link set lo up")
    LOGS.mkdir(parents=True, exist_ok=True)
    os.environ["PYTHONPATH"] = os.pathsep.join(sys.path)
    os.environ["RDMA_LOOPBACK"] = str(loopback.holder.pid)
    os.environ["OPENBLAS_NUM_THREADS"] = "1"
    PRELOAD.extend(IMPORTED_ONCE)
    first = Child()
    first.begin(Path(os.devnull), int)
    first.wait(300)
    yield
    loopback.close()


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """A full run takes long, so show each test's duration and a failure at once."""
    if report.when == "call":
        print(f" {report.duration:.0f} s {report.head_line}", flush=True)
    if report.failed:
        print(f"\n{report.longreprtext[-3000:]}", flush=True)
