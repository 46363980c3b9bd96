"""The two halves of a request. This is all the code that moves KV; docs/embedding.md
explains it.
"""

import asyncio
import hashlib
from collections.abc import Callable
from typing import Any

from engine import Engine

from kvpoll.runtime import DecodeEndpoint, KVPoll, PrefillEndpoint, Transfer


class TransferFailed(Exception):
    """Its text is the failure cause."""


async def prefill(engine: Engine, endpoint: PrefillEndpoint, room: int, prompt: list[int]) -> None:
    request = engine.request(prompt)
    async with endpoint.admit(room, on_pages_reusable=freeing(engine, request)) as transfer:
        await expect(transfer, KVPoll.WaitingForInput)
        await engine.allocate(request, 1)
        pages, token = await engine.compute_chunk(request)
        while token is None:
            if not transfer.send(pages):
                raise TransferFailed(transfer.failure)
            pages, token = await engine.compute_chunk(request)
        transfer.send(pages, last=True, first_token=token, payload=digest(prompt))
        await expect(transfer, KVPoll.Success)


async def decode(
    engine: Engine,
    endpoint: DecodeEndpoint,
    room: int,
    bootstrap: str,
    prompt: list[int],
    new_tokens: int,
) -> list[int]:
    request = engine.request(prompt)
    async with endpoint.admit(
        room, bootstrap, on_pages_reusable=freeing(engine, request)
    ) as transfer:
        await expect(transfer, KVPoll.WaitingForInput)
        transfer.publish(await engine.allocate(request, new_tokens), expect=digest(prompt))
        await expect(transfer, KVPoll.Success)
        transfer.commit()
        aux = transfer.aux()
        assert aux is not None
        return await engine.generate(request, new_tokens, aux.first_token)


async def expect(transfer: Transfer, poll: KVPoll) -> None:
    if await transfer.reached(poll) == KVPoll.Failed:
        raise TransferFailed(transfer.failure)


def freeing(engine: Engine, request: Any) -> Callable[[Transfer], object]:
    """The only place that frees pages. Callbacks run in the endpoint's thread, so it goes through
    the event loop.
    """
    loop = asyncio.get_running_loop()
    return lambda transfer: loop.call_soon_threadsafe(engine.free, request)


def digest(prompt: list[int]) -> bytes:
    return hashlib.sha256(str(prompt).encode()).digest()
