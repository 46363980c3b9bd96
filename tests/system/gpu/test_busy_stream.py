"""``send`` and ``publish`` behind kernels that are still queued. It skips without a GPU."""

import pytest
from support.endpoint_stage import LAYOUT, LIMIT_S, Stage

from kvpoll.runtime import KVPoll, KVPool, TransferError

torch = pytest.importorskip("torch", reason="torch is not installed")
if not torch.cuda.is_available():
    pytest.skip("there is no CUDA device (or torch is built without CUDA)", allow_module_level=True)

BUSY_CYCLES = 1 << 29
"""About a quarter of a second."""


def cache_and_settings():
    shape = (len(LAYOUT.layers), 2, LAYOUT.pages, *LAYOUT.page_shape)
    cache = torch.zeros(shape, dtype=getattr(torch, LAYOUT.dtype), device="cuda:0")
    torch.cuda.synchronize()
    pool = KVPool.adopt(LAYOUT, cache, axes="layers kv pages tokens heads dim")
    return cache, {"pool": pool, "layout": pool.layout}


def test_both_sides_wait_for_their_current_streams():
    (source, prefill), (target, decode) = cache_and_settings(), cache_and_settings()
    with Stage(transport="tcp", prefill=prefill, decode=decode) as stage:
        sender, receiver = stage.admit()
        assert receiver.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) is KVPoll.WaitingForInput
        with torch.cuda.stream(torch.cuda.Stream()):
            torch.cuda._sleep(3 * BUSY_CYCLES)
            target[:, :, 3].fill_(1)
            receiver.publish([3])
        assert sender.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) is KVPoll.WaitingForInput
        with torch.cuda.graph(torch.cuda.CUDAGraph()):
            source[:, :, 4].fill_(2)
            with pytest.raises(TransferError, match="captured"):
                sender.send([4], last=True)
        torch.cuda._sleep(BUSY_CYCLES)
        source[:, :, 5].fill_(7)
        sender.send([5], last=True)
        assert receiver.wait(timeout_s=LIMIT_S) is KVPoll.Success, receiver.failure
    torch.cuda.synchronize()
    assert bool((target[:, :, 3].cpu() == 7).all())
