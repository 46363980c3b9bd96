"""Asks prefill to recompute a request that decode has retracted for a weight update.

No router takes part. Decode posts the request to prefill's own API, whose port the bootstrap server
lists. Behind the Rust frontend that port serves only the first DP rank, and refuses a request for
another, which is then posted to that rank's own port.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Sequence
from functools import partial
from http import HTTPStatus
from typing import Final

import requests

from kvpoll.engines.sglang.transfers import Receiver
from kvpoll.runtime.bootstrap.allowed import AllowedPrefills
from kvpoll.runtime.bootstrap.client import ANSWER_BYTES_MAX, BootstrapClient, ask
from kvpoll.runtime.system.addresses import Address, parse_address
from kvpoll.spec.protocol import Profile

logger = logging.getLogger(__name__)

THREADS: Final = 16
"""How many requests wait for prefill's answer at a time."""

OTHER_LISTENER: Final = re.compile(rb"DP rank \d+'s listener")
"""Part of that refusal. After any other, the next port may belong to an unrelated server."""


def recompute(receiver: Receiver, payload: dict[str, object], profile: Profile) -> None:
    """Post a request to its prefill and wait for the answer. A failure fails the transfer."""
    try:
        if receiver.cause is not None:
            return
        allowed = AllowedPrefills(receiver.kv_mgr.endpoint.settings.allowed_prefills)
        problem = _post(receiver.bootstrap_addr, payload, profile, allowed)
        if problem:
            receiver.recompute_failed(problem)
    except Exception as error:  # The executor would keep it in a future that nobody reads.
        receiver.recompute_failed(error)


def _post(
    bootstrap: str, payload: dict[str, object], profile: Profile, allowed: AllowedPrefills
) -> str | None:
    """Post to prefill's ``/generate``. Returns what went wrong, or None."""
    reply = ask(BootstrapClient(bootstrap, profile), BootstrapClient.topology)
    if reply.status != 200:
        return f"the bootstrap server {bootstrap} answered {reply.status}"
    if reply.body.prefill_http_port is None:
        return "prefill has not registered its port, because it is a Dynamo worker"
    api = parse_address(bootstrap)._replace(port=reply.body.prefill_http_port)
    dp = payload.get("routed_dp_rank")
    try:
        status, start = _generate(api, payload, profile)
        if status == HTTPStatus.BAD_REQUEST and type(dp) is int and OTHER_LISTENER.search(start):
            hosts = _hosts_of_dp_ranks(bootstrap, dp + 1, profile)
            if hosts is None:
                return f"the bootstrap server {bootstrap} does not list DP rank {dp}"
            first, api = api, listener(api, hosts)
            if api.host != first.host and (problem := allowed.rank_problem(bootstrap, api.host)):
                return f"the bootstrap server {bootstrap}: {problem}"
            status, start = _generate(api, payload, profile)
    except requests.RequestException as error:
        return f"http://{api}/generate: {type(error).__name__}"
    if status == HTTPStatus.OK:
        return None
    # The failure cause goes to the client, which must not see another server's answer.
    logger.warning("http://%s/generate answered %d: %r", api, status, start[:200])
    return f"http://{api}/generate answered {status}; its answer is in decode's log"


def listener(first: Address, hosts: Sequence[str]) -> Address:
    """Return where the Rust frontend of a DP rank listens, given the hosts of the ranks up to it.

    On each node, the ranks take the ports from that of the ``first`` rank on.
    """
    *earlier, own = hosts
    host = first.host if own == hosts[0] else own
    return Address(host, first.port + earlier.count(own))


def _hosts_of_dp_ranks(bootstrap: str, count: int, profile: Profile) -> list[str] | None:
    """Return the hosts of the first DP ranks, or None unless the bootstrap server lists all."""
    hosts = []
    for dp in range(count):
        look_up = partial(BootstrapClient.endpoint, dp=dp, cp=0, tp=0, pp=0)
        reply = ask(BootstrapClient(bootstrap, profile), look_up)
        if reply.status != HTTPStatus.OK:
            return None
        hosts.append(reply.body.rank_ip)
    return hosts


def _generate(api: Address, payload: dict[str, object], profile: Profile) -> tuple[int, bytes]:
    """Return the status and the start of the answer. Raises RequestException."""
    timeouts_s = (profile.number("http_timeout_s"), profile.limit_s)
    # The request has named this host, so it may neither redirect nor send without end.
    with requests.post(
        f"http://{api}/generate",
        json=payload,
        timeout=timeouts_s,
        allow_redirects=False,
        stream=True,
    ) as answer:
        return answer.status_code, next(answer.iter_content(ANSWER_BYTES_MAX), b"")
