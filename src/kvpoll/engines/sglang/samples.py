"""Gives each sample of a request with ``n`` > 1 a room of its own.

SGLang would send a warm-up request and all samples with the prompt's one room. Here the request
becomes an ordinary batch, with one entry for each sample. Both servers get the same request from
the router, so they derive the same rooms without a message. That makes ``room_of`` a part of the
wire format.

The Rust frontend gives the samples of a chat other rooms (``rust_frontend``). Only the first sample
then finds its peer. So prefill sends its *numbering* with the KV, and a decode with the other one
fails the call on both servers, instead of letting the further samples wait.
"""

from __future__ import annotations

import hashlib
import math
from dataclasses import fields
from typing import TYPE_CHECKING, Final

from kvpoll.engines.sglang import releases
from kvpoll.spec.vocabulary import BAD_REQUEST

if TYPE_CHECKING:
    from sglang.srt.managers.io_struct import GenerateReqInput
    from sglang.srt.managers.schedule_batch import Req

FAKE_HOST: Final = "2.2.2.2"
"""A request asks for SGLang's fake backend with this bootstrap host."""

ROOM_STRIDE: Final = math.lcm(256, *range(1, 17))
"""The rooms of one prompt differ by multiples of this number, which the usual DP sizes divide. So
``room % dp_size`` sends all samples to the DP rank that the router has chosen the room for.
"""

STRIDES: Final = 2**63 // ROOM_STRIDE - 1
"""SGLang stores a room as a signed 64-bit integer, which holds this many strides."""

COUNT_KEY: Final = "kvpoll_samples"
"""The entry of ``custom_params`` in which a prompt's first sample takes ``n`` to the scheduler."""

SAMPLES_MAX: Final = 1024
"""No more samples of a call are reported to the other server, because a client chooses ``n``."""

COUNTED: Final = 0
"""The numbering of a request whose further samples, if it has any, are in the next rooms."""

OTHER_NUMBERING: Final = (
    f"{BAD_REQUEST}: with n > 1, SGLang's Rust and Python frontends choose different rooms; "
    "run the same frontend on both servers, or send each sample as a request of its own"
)


def room_of(prompt_room: int, sample: int) -> int:
    """Return the room of one sample. The first sample keeps the prompt's room."""
    if sample == 0:
        return prompt_room
    # Adding the sample's number would collide with the rooms of a router that counts.
    digest = hashlib.sha256(f"{prompt_room} {sample}".encode()).digest()
    strides = 1 + int.from_bytes(digest) % STRIDES
    return strides * ROOM_STRIDE + prompt_room % ROOM_STRIDE


def sample_count(req: Req) -> int | None:
    """Return ``n`` for the first of several samples in the rooms of ``room_of``, or else None."""
    custom = req.sampling_params.custom_params
    count = custom.get(COUNT_KEY) if isinstance(custom, dict) else None
    return min(count, SAMPLES_MAX) if type(count) is int and count > 1 else None


def unpaired_rooms(room: int, on_prefill: int | None, on_decode: int | None) -> list[int]:
    """Return the rooms of prefill's samples that decode lacks, given both sides' numberings."""
    if on_prefill == COUNTED and on_decode:
        return [room + sample for sample in range(1, on_decode)]
    if on_decode == COUNTED and on_prefill:
        return [room_of(room, sample) for sample in range(1, on_prefill)]
    return []


def needs_rooms(request: GenerateReqInput) -> bool:
    """Return whether a normalized request has several samples that need a transfer."""
    if request.parallel_sample_num <= 1:
        return False
    places = zip(request.bootstrap_host, request.bootstrap_room, strict=False)
    return any(host != FAKE_HOST and room is not None for host, room in places)


def make_batch(
    request: GenerateReqInput, default_seed: int | None = None, default_custom: object = None
) -> None:
    """Turn a normalized request into a batch of its samples, in the order of SGLang's answer.

    default_seed: the server's sampling seed, for a request that has none.
    default_custom: likewise its ``custom_params``.
    """
    count = request.parallel_sample_num
    size = request.batch_size * count
    rids = request.rid
    _repeat_prompts(request, count)
    for index in range(size):
        sample = index % count
        # SGLang has made an id for each sample, unless the client gave one for each prompt.
        request.rid[index] = rids[index] if len(rids) == size else f"{request.rid[index]}_{sample}"
        room = request.bootstrap_room[index]
        if room is not None:
            request.bootstrap_room[index] = room_of(room, sample)
        parameters = {**request.sampling_params[index], "n": 1}
        seed = parameters.get("sampling_seed", default_seed)
        if isinstance(seed, int):
            parameters["sampling_seed"] = releases.seed_of_sample(seed, sample)
        custom = parameters.get("custom_params", default_custom) or {}
        if sample == 0 and isinstance(custom, dict):
            parameters["custom_params"] = {**custom, COUNT_KEY: count}
        request.sampling_params[index] = parameters
    request.batch_size = size
    request.parallel_sample_num = 1


def _repeat_prompts(request: GenerateReqInput, count: int) -> None:
    """Repeat each prompt's entry ``count`` times, in every field that has one for each prompt."""
    first = request[0]
    # SGLang caches the entries of a batch, and this one is about to become stale.
    vars(request).pop("_sub_obj_cache", None)
    for field in fields(request):
        values = getattr(request, field.name)
        # A list that applies to the whole batch is passed on to its entries as it is.
        is_shared = getattr(first, field.name) is values
        if isinstance(values, list) and not is_shared:
            of_prompts = values[: request.batch_size]
            setattr(request, field.name, [value for value in of_prompts for _ in range(count)])
