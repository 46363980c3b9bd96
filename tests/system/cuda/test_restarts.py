"""On every path, a rank's descriptors, threads and mappings stay level while its peer restarts."""

from functools import partial
from pathlib import Path
from typing import NamedTuple

import pytest
from support.emulated_cuda import driver
from support.waiting import until
from system.cuda.cuda_ranks import NUMBERS, Cluster, on_another_machine, paths, with_a_nic

pytestmark = [
    pytest.mark.engines,
    pytest.mark.long,
    pytest.mark.skipif(not driver.FOLDER, reason="make test-cuda installs the libraries"),
]

RESTARTS = 30


class Case(NamedTuple):
    transport: str
    variables: dict
    way: str
    is_remote: bool = True
    has_nic: bool = False


NO_IPC = {"UCX_TLS": "tcp,cuda_copy"}
NVLINK = {"MC_INTRANODE_NVLINK": "1"}
CASES = {
    "nixl-reads": Case("nixl", {}, "reads", is_remote=False),
    "nixl-writes": Case("nixl", NO_IPC, "writes", has_nic=True),
    "nixl-failed-reads": Case("nixl", {}, "tcp"),
    "nixl-no-ipc": Case("nixl", NO_IPC, "tcp"),
    "mooncake-reads": Case("mooncake", NVLINK, "reads", is_remote=False),
    "mooncake-writes": Case("mooncake", {"MC_FORCE_TCP": "1"}, "writes"),
    "mooncake-failed-reads": Case("mooncake", NVLINK, "tcp"),
}


def prepare(case, is_elsewhere):
    # A peer's control connection lasts as long as its tombstones.
    NUMBERS.update(tombstone_timeout_s=4, decode_tombstone_timeout_s=2)
    if is_elsewhere:
        on_another_machine()
    if case.has_nic:
        with_a_nic()


def usage(rank):
    folder = Path("/proc", str(rank.pid))
    return {
        "descriptors": len(list(folder.glob("fd/*"))),
        "threads": len(list(folder.glob("task/*"))),
        "shared mappings": (folder / "maps").read_text().count(" rw-s "),
        "mapped GPU memory": rank.call("count", "imported_bytes"),
    }


@pytest.mark.parametrize("restarting", ["prefill", "decode"])
@pytest.mark.parametrize("name", CASES)
def test_a_rank_holds_no_more_than_with_its_first_peer(tmp_path, name, restarting):
    case = CASES[name]
    with Cluster(tmp_path, case.transport, case.variables) as cluster:
        start = {
            "prefill": partial(
                cluster.prefill, cluster.bootstrap(), prepare=partial(prepare, case, False)
            ),
            "decode": partial(
                cluster.decode,
                prepare=partial(prepare, case, case.is_remote),
                node=9 if case.is_remote else 0,
            ),
        }
        staying = "decode" if restarting == "prefill" else "prefill"
        ranks = {staying: start[staying]()}
        first = None
        for _ in range(1 + RESTARTS):
            ranks[restarting] = start[restarting]()
            ranks["prefill"].call("wait_registered")  # Until then, decode finds its predecessor.
            assert cluster.serve(ranks["prefill"], ranks["decode"]) == {"ok"}
            assert paths(ranks["decode"]) == [case.way]
            first = first or usage(ranks[staying])
            ranks[restarting].kill()
            if restarting == "prefill":
                # Until then, decode would send the next request to the dead process.
                until(lambda: not paths(ranks["decode"]), "decode noticing the death")

        def excess():
            now = usage(ranks[staying])
            return {key: now[key] - first[key] for key in now if now[key] > first[key]}

        until(lambda: not excess(), excess, limit_s=40)
