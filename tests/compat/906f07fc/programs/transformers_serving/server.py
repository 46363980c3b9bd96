"""A prefill or a decode server on loopback. It prints its URL when it is ready.

    python server.py prefill|decode MODEL BOOTSTRAP

POST /generate takes {"room": 1, "prompt": [token ids], "new_tokens": 16}. A router sends that to
both servers, and decode answers with the new tokens. A client that disconnects cancels its request.
GET /health has the endpoint's health.
"""

import asyncio
import signal
import sys

import handover
from aiohttp import web
from engine import PAGE_TOKENS, PAGES, Engine

from kvpoll.runtime import DecodeEndpoint, PrefillEndpoint, Settings


async def serve(engine: Engine, endpoint: PrefillEndpoint | DecodeEndpoint, bootstrap: str) -> None:
    async def generate(http: web.Request) -> web.Response:
        try:
            body = await http.json()
            room, prompt, new_tokens = (
                int(body["room"]),
                [*map(int, body["prompt"])],
                int(body["new_tokens"]),
            )
        except (ValueError, KeyError, TypeError):
            raise web.HTTPBadRequest(text="send JSON with room, prompt and new_tokens") from None
        if not prompt or not 0 <= min(prompt) <= max(prompt) < engine.model.config.vocab_size:
            raise web.HTTPBadRequest(text="prompt must be a list of this model's token ids")
        if not 0 < new_tokens <= PAGES * PAGE_TOKENS - len(prompt):
            raise web.HTTPBadRequest(
                text=f"new_tokens must be from 1 to {PAGES * PAGE_TOKENS} less the prompt"
            )
        try:
            if isinstance(endpoint, PrefillEndpoint):
                await handover.prefill(engine, endpoint, room, prompt)
                return web.json_response([])
            return web.json_response(
                await handover.decode(engine, endpoint, room, bootstrap, prompt, new_tokens)
            )
        except handover.TransferFailed as error:
            raise web.HTTPServiceUnavailable(text=str(error)) from None

    async def health(http: web.Request) -> web.Response:
        return web.json_response({**endpoint.health(), "pages_in_use": engine.pages_in_use()})

    app = web.Application()
    app.add_routes([web.post("/generate", generate), web.get("/health", health)])
    runner = web.AppRunner(app, handler_cancellation=True)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    print(f"http://127.0.0.1:{runner.addresses[0][1]}", flush=True)
    await engine.run(endpoint.progressed)


def main(role: str, model: str, bootstrap: str) -> None:
    # closes the endpoint, which tells the peers
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    engine = Engine(model)
    pool = engine.pool()
    if role == "prefill":
        with PrefillEndpoint(Settings(pool.layout, pool=pool, bootstrap=bootstrap)) as prefill:
            prefill.wait_registered(timeout_s=30)
            asyncio.run(serve(engine, prefill, bootstrap))
    else:
        with DecodeEndpoint(Settings(pool.layout, pool=pool)) as decode:
            asyncio.run(serve(engine, decode, bootstrap))


if __name__ == "__main__":
    if len(sys.argv) != 4 or sys.argv[1] not in ("prefill", "decode"):
        sys.exit(__doc__)
    main(*sys.argv[1:])
