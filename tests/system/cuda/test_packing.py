"""The real NIXL reads prefill's staging buffers through CUDA IPC."""

import pytest
from support import packed_reads
from support.emulated_cuda import driver
from system.cuda.cuda_ranks import Cluster, outcome

pytestmark = [
    pytest.mark.engines,
    pytest.mark.skipif(not driver.FOLDER, reason="make test-cuda installs the libraries"),
]


class Pair:
    def __init__(self, cluster, options):
        self._cluster = cluster
        settings = {"layout": packed_reads.LAYOUT, "options": options}
        self.prefill = cluster.prefill(settings=settings)
        self.decode = cluster.decode(settings=settings)

    def admit(self, pages):
        return self._cluster.begin(self.prefill, self.decode, pages=pages, chunks=1)

    def end_of(self, room, side):
        return outcome(getattr(self, side), room)

    def is_clean(self):
        ranks = (self.prefill, self.decode)
        return not any(rank.call("held") or rank.call("overwritten") for rank in ranks)


@pytest.mark.parametrize("options", [{}, {"copy_kernel": True}], ids=["strided", "kernel"])
def test_buffers_outlast_a_pause_and_a_late_read_is_never_committed(tmp_path, options):
    with Cluster(tmp_path, "nixl", {}) as cluster:
        pair = Pair(cluster, options)
        packed_reads.buffers_outlast_a_pause_and_a_late_read_is_never_committed(pair)
        health = pair.decode.call("health")
        assert {each["way"] for each in health["paths"].values()} == {"reads"}
        assert health["gpu_copies"] == ("kernel" if options else "strided")
