"""Which of vLLM's loads wait for the kernels that it has queued."""

from types import SimpleNamespace

import pytest

from kvpoll.engines.vllm import kinds, releases
from kvpoll.engines.vllm.queued_kernels import QueuedKernels

LOADS = {"a": ([[1], [2]], b""), "b": ([[3], [4]], b"")}


@pytest.fixture
def deploy(monkeypatch):
    def kernels(
        method=None,
        has_state=False,
        replays=False,
        vllm_waits=False,
        batches=2,
        defers_freeing=True,
    ):
        monkeypatch.setattr(releases, "output_waits_for_drafter", lambda: vllm_waits)
        monkeypatch.setattr(kinds, "is_recurrent", lambda group: has_state)
        config = SimpleNamespace(
            max_concurrent_batches=batches,
            speculative_config=SimpleNamespace(method=method) if method else None,
            cache_config=SimpleNamespace(use_replayssm=replays),
        )
        return QueuedKernels(
            config, groups=["group"], scheduler=SimpleNamespace(defers_freeing=defers_freeing)
        )

    return kernels


def step(tokens=0, zeroed=None, copies=None):
    return SimpleNamespace(
        total_num_scheduled_tokens=tokens,
        new_block_ids_to_zero=zeroed,
        kv_cache_block_copies=copies,
    )


@pytest.mark.parametrize(
    ("deployment", "waits"),
    [
        ({}, False),
        ({"has_state": True}, False),
        ({"method": "ngram"}, False),
        ({"method": "mtp", "has_state": True, "vllm_waits": True}, False),
        ({"defers_freeing": False, "batches": 1}, False),
        ({"defers_freeing": False}, True),
        ({"method": "eagle"}, True),
        ({"method": "a new one"}, True),
        ({"method": "ngram", "has_state": True}, True),
        ({"replays": True, "has_state": True, "vllm_waits": True}, True),
    ],
    ids=str,
)
def test_loads_wait_only_where_a_kernel_can_outlast_its_request(deploy, deployment, waits):
    assert deploy(**deployment).plan_step(step(tokens=1), LOADS) == ({"a", "b"} if waits else set())


@pytest.mark.parametrize("batches", [1, 2])
@pytest.mark.parametrize(
    "preparing",
    [
        step(zeroed=[2]),
        step(copies=[SimpleNamespace(src_block_id=9, dst_block_id=2)]),
        step(copies=[SimpleNamespace(src_block_id=2, dst_block_id=9)]),
    ],
)
def test_a_zeroed_or_copied_block_is_waited_for_until_a_later_pass_has_ended(
    deploy, preparing, batches
):
    kernels = deploy(batches=batches)
    assert kernels.plan_step(preparing, LOADS) == {"a"}
    for tokens in [0, 0, 0] + [1] * batches:
        assert kernels.plan_step(step(tokens), LOADS) == {"a"}
    assert kernels.plan_step(step(), LOADS) == set()


def test_every_load_waits_if_vllm_describes_its_steps_differently(deploy):
    assert deploy().plan_step(SimpleNamespace(), LOADS) == {"a", "b"}
