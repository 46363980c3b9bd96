"""Without ``after=``, the pages of a GPU pool wait for the calling thread's current stream."""

import numpy as np
import pytest
import torch
from support.endpoint_stage import LIMIT_S, Stage
from system.gpu.emulated.gpu_stage import SMALL, pool_on

from kvpoll.runtime import KVPoll, TransferError


@pytest.fixture(params=["tcp", "cuda_ipc", "mirrored"])
def pair(request):
    """A stage, and the bytes of both pools by plane and page."""
    (ours, source), (theirs, target) = pool_on(SMALL, 1), pool_on(SMALL, 2)
    # The default transport of a stage reaches only host memory, so the endpoints get a mirror.
    transport = {} if request.param == "mirrored" else {"transport": request.param}
    with Stage(**transport, layout=SMALL, prefill={"pool": ours}, decode={"pool": theirs}) as stage:
        assert (stage.prefill.pool.kind == "host") == (request.param == "mirrored")
        yield stage, source.reshape(6, SMALL.pages, -1), target.reshape(6, SMALL.pages, -1)


def waiting_receiver(stage):
    sender, receiver = stage.admit()
    assert receiver.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) is KVPoll.WaitingForInput
    return sender, receiver


@pytest.mark.parametrize("is_default_stream", [True, False])
def test_send_reads_the_pages_after_the_queued_forward_pass(pair, is_default_stream):
    stage, source, target = pair
    sender, receiver = stage.ready([3])
    model = torch.cuda.current_stream(1) if is_default_stream else torch.cuda.Stream(1)
    with torch.cuda.device(1), torch.cuda.stream(model):
        model.launch(lambda: source[:, 5].fill(7))
        sender.send([5], last=True)
    assert receiver.wait(timeout_s=LIMIT_S) is KVPoll.Success, receiver.failure
    assert np.all(target[:, 3] == 7)


def test_the_last_pass_of_the_former_request_does_not_overwrite_published_pages(pair):
    stage, source, target = pair
    source[:, 5] = 7
    sender, receiver = waiting_receiver(stage)
    torch.cuda.current_stream(2).launch(lambda: target[:, 3].fill(1))
    receiver.publish([3])
    assert sender.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) is KVPoll.WaitingForInput
    sender.send([5], last=True)
    assert receiver.wait(timeout_s=LIMIT_S) is KVPoll.Success, receiver.failure
    torch.cuda.synchronize(2)
    assert np.all(target[:, 3] == 7)


@pytest.mark.parametrize("pair", ["tcp", "mirrored"], indirect=True)
def test_false_waits_for_nothing(pair):
    """With cuda_ipc, torch's copy between two GPUs of one process would wait for the pass."""
    stage, _, _ = pair
    passes = []
    for gpu in (1, 2):
        torch.cuda.current_stream(gpu).launch(lambda: passes.append("has run"))
    sender, receiver = waiting_receiver(stage)
    receiver.publish([3], after=False)
    assert sender.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) is KVPoll.WaitingForInput
    sender.send([5], last=True, after=False)
    assert receiver.wait(timeout_s=LIMIT_S) is KVPoll.Success, receiver.failure
    assert not passes
    for gpu in (1, 2):
        torch.cuda.synchronize(gpu)


def test_a_call_during_a_capture_raises_and_can_be_repeated_after_it(pair):
    stage, _, _ = pair
    sender, receiver = waiting_receiver(stage)
    with torch.cuda.graph(torch.cuda.CUDAGraph()), pytest.raises(TransferError, match="captured"):
        receiver.publish([3])
    assert receiver.publish([3])
    assert sender.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) is KVPoll.WaitingForInput
    with torch.cuda.graph(torch.cuda.CUDAGraph()), pytest.raises(TransferError, match="captured"):
        sender.send([5], last=True)
    assert sender.pages_held() == 0 and sender.send([5], last=True)
    assert receiver.wait(timeout_s=LIMIT_S) is KVPoll.Success, receiver.failure
