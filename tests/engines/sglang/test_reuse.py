"""When decode waits for the pass in flight before it publishes pages, on SGLang's real allocators.

That these waits suffice is shown with a lagging device, in tests/unit/fuzzing/test_schedulers.py.
"""

from importlib.metadata import version
from importlib.util import find_spec
from types import SimpleNamespace
from unittest import mock

import pytest

if find_spec("sglang") is None:
    pytest.skip("needs SGLang: make test-adapter ENGINE=sglang", allow_module_level=True)
if version("sglang") >= "1":
    pytest.skip("this release waits by itself", allow_module_level=True)

import kvpoll.harness.servers.sglang  # noqa: F401  # sets the environment in which SGLang is imported

# isort: split
import torch
from sglang.srt.disaggregation.utils import DisaggregationMode
from sglang.srt.mem_cache.allocator import PagedTokenToKVPoolAllocator, TokenToKVPoolAllocator
from sglang.srt.mem_cache.allocator.mamba import MambaSlotAllocator
from sglang.srt.mem_cache.allocator.swa import BaseSWAKVPool, SWATokenToKVPoolAllocator

from kvpoll.engines.sglang import hooks
from kvpoll.engines.sglang.streams import Streams

PAGE_TOKENS = 4


def paged(pages, allocator_class=PagedTokenToKVPoolAllocator):
    return allocator_class(pages * PAGE_TOKENS, PAGE_TOKENS, torch.int8, "cpu", None, True)


def unpaged(pages):
    return TokenToKVPoolAllocator(pages * PAGE_TOKENS, torch.int8, "cpu", None, True)


class Decode:
    """A scheduler whose pass in flight has one request, with one page of ``pool``."""

    def __init__(self, allocator, pool=None, rows=8, states=None):
        self.pool = pool or allocator
        self.free_rows = list(range(rows))
        self.scheduler = SimpleNamespace(
            disaggregation_mode=DisaggregationMode.DECODE,
            enable_overlap=True,
            device_module=mock.MagicMock(),
            forward_stream=None,
            token_to_kv_pool_allocator=allocator,
            req_to_token_pool=SimpleNamespace(free_slots=self.free_rows, mamba_allocator=states),
            result_queue=[],
        )
        self.streams = Streams()
        self.running = self._allocate()
        self.begin_step()
        self.launch(self.running)

    def _allocate(self):
        kv = SimpleNamespace(req_pool_idx=self.free_rows.pop(0))
        return SimpleNamespace(kv=kv, slots=self.pool.alloc(PAGE_TOKENS))

    def begin_step(self):
        self.streams.begin_step(self.scheduler)

    def launch(self, *requests):
        rows = torch.tensor([request.kv.req_pool_idx for request in requests])
        batch = SimpleNamespace(reqs=requests, req_pool_indices_cpu=rows)
        self.scheduler.result_queue = [(batch, None)]

    def end_request(self):
        self.pool.free(self.running.slots)
        self.free_rows.append(self.running.kv.req_pool_idx)
        self.running.kv.req_pool_idx = None

    def next_request_waits(self):
        assert self._allocate().slots is not None
        return self.streams.before_publish() is not None


def test_nothing_waits_while_the_batch_runs_on():
    decode = Decode(paged(2))
    decode.begin_step()
    assert not decode.next_request_waits()


@pytest.mark.parametrize("make_allocator", [paged, unpaged])
def test_only_the_request_that_gets_the_freed_page_waits(make_allocator):
    decode = Decode(make_allocator(2))
    decode.end_request()
    decode.begin_step()
    assert not decode.next_request_waits()
    assert decode.next_request_waits()


def test_a_page_that_is_freed_and_taken_within_one_step_is_awaited():
    decode = Decode(paged(1))
    decode.begin_step()
    decode.end_request()
    assert decode.next_request_waits()


def test_a_freed_page_is_awaited_although_another_allocation_has_moved_it_to_the_free_list():
    decode = Decode(paged(1))
    decode.end_request()
    decode.pool.merge_and_sort_free()
    decode.begin_step()
    assert decode.next_request_waits()


def test_a_pause_does_not_end_the_pass():
    decode = Decode(paged(1))
    decode.end_request()
    decode.pool.merge_and_sort_free()
    for _ in range(3):
        decode.begin_step()
    assert decode.next_request_waits()


def test_a_page_is_not_awaited_once_its_last_pass_has_ended():
    decode = Decode(paged(1))
    decode.end_request()
    decode.pool.merge_and_sort_free()
    decode.begin_step()
    decode.launch()
    decode.begin_step()
    assert not decode.next_request_waits()


def test_an_idle_decode_does_not_wait():
    decode = Decode(paged(1))
    decode.end_request()
    decode.scheduler.result_queue = []
    decode.begin_step()
    assert not decode.next_request_waits()


def test_a_reused_row_is_awaited_although_the_pages_are_fresh():
    decode = Decode(paged(8), rows=2)
    decode.end_request()
    decode.begin_step()
    assert not decode.next_request_waits()
    assert decode.next_request_waits()


def test_a_page_that_a_running_requests_window_has_left_is_awaited():
    pools = mock.Mock(spec=BaseSWAKVPool, swa_req_ring_size=None)
    allocator = SWATokenToKVPoolAllocator(
        8 * PAGE_TOKENS, 2 * PAGE_TOKENS, PAGE_TOKENS, torch.int8, "cpu", pools, True
    )
    decode = Decode(allocator, pool=allocator.swa_attn_allocator)
    decode.pool.free(decode.running.slots)
    decode.begin_step()
    assert not decode.next_request_waits()
    assert decode.next_request_waits()


@pytest.mark.parametrize("is_freed", [False, True])
def test_a_freed_mamba_slot_is_awaited(is_freed):
    states = MambaSlotAllocator(2, "cpu")
    slot = states.alloc(1)
    decode = Decode(paged(8), states=states)
    if is_freed:
        states.free(slot)
    decode.begin_step()
    states.alloc(1)
    assert decode.next_request_waits() == is_freed


def test_a_queued_reset_is_awaited_although_nothing_is_reused():
    decode = Decode(paged(8))
    decode.begin_step()
    decode.streams.hooks("decode", False, has_request_state=True)[hooks.RESET_STATE](mock.Mock())
    assert decode.next_request_waits()


class OtherAllocator(PagedTokenToKVPoolAllocator):
    """Could keep its free pages anywhere."""


@pytest.mark.parametrize(
    ("allocator_class", "states"), [(OtherAllocator, None), (PagedTokenToKVPoolAllocator, object())]
)
def test_with_an_unknown_allocator_every_request_waits(allocator_class, states):
    decode = Decode(paged(8, allocator_class), states=states)
    decode.begin_step()
    assert decode.next_request_waits()
