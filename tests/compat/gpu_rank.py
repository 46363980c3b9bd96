"""One rank on an emulated GPU, with the kvpoll that PYTHONPATH names first.

    python gpu_rank.py ROLE BOOTSTRAP TRANSPORT OPTIONS

For each line of input it serves a prompt of so many pages, and prints a checksum of its pages.
"""

import json
import sys
import zlib

import numpy as np
import torch
from support.emulated_cuda import driver, torch_api
from support.emulated_cuda.memory import backing

role, bootstrap, transport, options = sys.argv[1:]
driver.install() if transport == "nixl" else torch_api.install()

import kvpoll  # noqa: E402
from kvpoll import runtime  # noqa: E402

LAYOUT = runtime.Layout(
    (0, 1), 2048, page_tokens=1, heads=2, head_dim=128, dtype="uint8", rows=4, weights="test"
)

is_prefill = role == "prefill"
torch.cuda.set_device(1 if is_prefill else 2)
shape = (LAYOUT.pages, LAYOUT.page_bytes)
tensors = [torch.empty(shape, dtype=torch.uint8, device="cuda") for _ in LAYOUT.planes]
planes = [backing(each).numpy() for each in tensors]
pool = runtime.KVPool.adopt(LAYOUT, dict(zip(LAYOUT.planes, tensors, strict=True)))
settings = runtime.Settings(
    pool.layout,
    pool=pool,
    transport=transport,
    options=json.loads(options),
    skip_checks=["prompt"],
    **({"bootstrap": bootstrap} if is_prefill else {}),
)
endpoint = (runtime.PrefillEndpoint if is_prefill else runtime.DecodeEndpoint)(settings)
if is_prefill:
    endpoint.wait_registered(60)
print(json.dumps(kvpoll.__file__), flush=True)

draw = np.random.default_rng(is_prefill)
for room, line in enumerate(sys.stdin, 1):
    # The first pages are adjacent, so that listed ranges differ in length.
    pages = np.concatenate([np.arange(3), 4 + draw.permutation(LAYOUT.pages - 4)])[: int(line)]
    transfer = endpoint.admit(room) if is_prefill else endpoint.admit(room, bootstrap)
    transfer.wait(runtime.KVPoll.WaitingForInput, timeout_s=60)
    if is_prefill:
        for plane in planes:
            plane[pages] = draw.integers(0, 256, (len(pages), LAYOUT.page_bytes))
        transfer.send(pages, last=True, first_token=room)
    else:
        transfer.publish(pages)
    assert transfer.wait(timeout_s=60) is runtime.KVPoll.Success, transfer.failure
    assert is_prefill or transfer.aux().first_token == room
    checksum = zlib.crc32(np.stack([plane[pages] for plane in planes]).tobytes())
    ways = [each["way"] for each in endpoint.health()["paths"].values()]
    transfer.release()
    print(json.dumps([checksum, ways]), flush=True)
