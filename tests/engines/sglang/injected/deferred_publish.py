"""Makes SGLang 1.0's decode publish pages a step after it has allocated them, as it does on CUDA.

While the file ``defer`` exists, it publishes none. Each request that was deferred adds a line to
``deferred``. The files are in the folder of the trace.
"""

import contextlib
import json
import os
from pathlib import Path
from unittest import mock

import torch
from sglang.srt.disaggregation.decode import DecodePreallocQueue

FOLDER = Path(json.loads(os.environ["KVPOLL_OPTIONS"])["trace"]).parent

publish = DecodePreallocQueue.publish_pending_destinations
_stream = mock.NonCallableMock(wait_event=lambda event: None, wait_stream=lambda stream: None)
_seen = set()


def publish_unless_held(queue):
    # SGLang calls this in every step, before it allocates.
    queue._defer_publish = True
    queue._publish_stream = _stream
    for entry in queue._pending_publish:
        rid = entry.decode_req.req.rid
        if rid not in _seen:
            _seen.add(rid)
            with (FOLDER / "deferred").open("a") as file:
                print(rid, file=file)
    if not (FOLDER / "defer").exists():
        publish(queue)


DecodePreallocQueue.publish_pending_destinations = publish_unless_held
torch.cuda.stream = lambda stream: contextlib.nullcontext()
torch.cuda.current_stream = lambda device=None: _stream
