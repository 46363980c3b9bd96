"""Stands in for the calls of SGLang's scheduler that the watcher observes.

The benchmark has no queues and no allocator. So it calls the watcher's hooks of those itself, with
originals that do nothing. The backend's own hooks are installed as in a server.
"""

import operator
import os
from collections import defaultdict
from types import SimpleNamespace

from kvpoll.engines.sglang import hooks
from kvpoll.engines.watch import VARIABLE
from kvpoll.engines.watch.recorder import sglang


class WatchedCalls:
    """Each method returns a hook with its arguments, so that only the call of the hook is timed."""

    def __init__(self, library, side):
        # Without the watcher, the originals are timed alone.
        points = defaultdict(lambda: operator.call)
        if os.environ.get(VARIABLE):
            sglang._install(library)
            points = sglang._points(library, names=set())  # The names only add hooks of writes.
        self._create = points[hooks.CREATE_SENDER if side == "prefill" else hooks.CREATE_RECEIVER]
        self._release = points[hooks.RELEASE_KV]
        self._requests = {}
        # The watcher's thread samples the scheduler, which always has a batch here.
        self._queue = SimpleNamespace(
            scheduler=SimpleNamespace(
                cur_batch_for_debug=object(), last_batch=None, forward_ct=0, _engine_paused=False
            )
        )

    def creation_of(self, transfer):
        room = transfer.bootstrap_room
        request = SimpleNamespace(
            rid=f"{room:032x}", bootstrap_room=room, disagg_kv_sender=transfer
        )
        self._requests[transfer] = request
        entry = SimpleNamespace(req=request, kv_receiver=transfer)
        self._queue.scheduler.forward_ct += 1
        return self._create, lambda queue, request: entry, self._queue, request

    def release_of(self, transfer):
        return self._release, lambda request: None, self._requests.pop(transfer)
