"""Stands in for ``torch_memory_saver`` on a CPU, in SGLang's servers.

A release destroys the contents of the KV cache, and any access until the resume is a segmentation
fault. Once the file ``ignore-release`` exists beside the trace, the adapter ignores releases.
"""

import ctypes
import mmap
from contextlib import nullcontext

import torch
from engines.support import gated_send  # noqa: F401
from sglang.srt.utils import torch_memory_saver_adapter

from kvpoll.engines.sglang import updates
from kvpoll.engines.sglang.backend import Manager

LIBC = ctypes.CDLL(None)
buffers = []
deregister = Manager.deregister_buffer_to_engine


def note_buffers(manager):
    """Remember where the KV cache lies before it is deregistered, or ignore the release."""
    buffers[:] = zip(manager.kv_args.kv_data_ptrs, manager.kv_args.kv_data_lens, strict=True)
    if manager.endpoint.settings.trace.with_name("ignore-release").exists():
        manager.updates.discarded = lambda keeps_draft: None
    else:
        deregister(manager)


def protect(protection):
    """Protect the memory pages that lie wholly within the cache."""
    for address, length in buffers:
        start = address + -address % mmap.PAGESIZE
        size = (address + length - start) // mmap.PAGESIZE * mmap.PAGESIZE
        status = LIBC.mprotect(ctypes.c_void_p(start), ctypes.c_size_t(size), protection)
        assert status == 0


class Saver:
    """Stands in for the memory saver. A pause destroys the KV cache or the weights."""

    enabled = True

    def region(self, **kwargs):
        return nullcontext()

    configure_subprocess = disable = region

    def pause(self, tag):
        if tag == "kv_cache":
            for address, length in buffers:
                ctypes.memset(address, 0x3F, length)
            protect(0)
        if tag == "weights":
            model, _ = updates.served(is_draft=False)
            with torch.inference_mode():
                for parameter in model.parameters():
                    parameter.zero_()

    def resume(self, tag):
        if tag == "kv_cache":
            protect(mmap.PROT_READ | mmap.PROT_WRITE)


Manager.deregister_buffer_to_engine = note_buffers
torch_memory_saver_adapter.import_error = None
torch_memory_saver_adapter._memory_saver = Saver()
torch_memory_saver_adapter.torch_memory_saver = Saver()
