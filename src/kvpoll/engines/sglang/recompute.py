"""Asks prefill to recompute a request that decode has retracted for a weight update.

No router takes part. Decode posts the request to prefill's own API, whose port the bootstrap server
lists.
"""

from __future__ import annotations

from http import HTTPStatus
from typing import Final

import requests

from kvpoll.engines.sglang.transfers import Receiver
from kvpoll.runtime.bootstrap.client import ANSWER_BYTES_MAX, BootstrapClient, ask
from kvpoll.runtime.system.addresses import parse_address
from kvpoll.spec.protocol import Profile

THREADS: Final = 16
"""How many requests wait for prefill's answer at a time."""


def recompute(receiver: Receiver, payload: dict[str, object], profile: Profile) -> None:
    """Post a request to its prefill and wait for the answer. A failure fails the transfer."""
    try:
        if receiver.cause is not None:
            return
        problem = _post(receiver.bootstrap_addr, payload, profile)
        if problem:
            receiver.recompute_failed(problem)
    except Exception as error:  # The executor would keep it in a future that nobody reads.
        receiver.recompute_failed(error)


def _post(bootstrap: str, payload: dict[str, object], profile: Profile) -> str | None:
    """Post to prefill's ``/generate``. Returns what went wrong, or None."""
    reply = ask(BootstrapClient(bootstrap, profile), BootstrapClient.topology)
    if reply.status != 200:
        return f"the bootstrap server {bootstrap} answered {reply.status}"
    if reply.body.prefill_http_port is None:
        return (
            "prefill has not registered its port: it is a Dynamo worker, "
            "or its kvpoll needs an upgrade"
        )
    api = parse_address(bootstrap)._replace(port=reply.body.prefill_http_port)
    url = f"http://{api}/generate"
    timeouts_s = (profile.number("http_timeout_s"), profile.limit_s)
    try:
        # The request has named this host, so it may neither redirect nor send without end.
        with requests.post(
            url, json=payload, timeout=timeouts_s, allow_redirects=False, stream=True
        ) as answer:
            start = next(answer.iter_content(ANSWER_BYTES_MAX), b"")
    except requests.RequestException as error:
        return f"{url}: {type(error).__name__}"
    if answer.status_code == HTTPStatus.OK:
        return None
    return f"{url} answered {answer.status_code}: {start[:200].decode(errors='replace')}"
