"""Runs Dynamo's SGLang worker with kvpoll.

Start it as ``python -m kvpoll.engines.sglang.dynamo``, with Dynamo's own flags.
``python -m dynamo.sglang`` parses its flags before SGLang loads plugins, so it rejects the
backend's name. This launcher loads the plugins first. See ``docs/dynamo.md``.
"""

from __future__ import annotations

import logging
import os
import runpy
import secrets
import sys
from collections.abc import Mapping
from importlib import import_module
from importlib.util import find_spec
from typing import Any, Final

from kvpoll.engines import options
from kvpoll.runtime.system.addresses import (
    WILDCARDS,
    advertised,
    is_loopback,
    parse_address,
    parse_host,
    resolve,
)
from kvpoll.spec.source import BadInput

logger = logging.getLogger(__name__)

WORKER: Final = "dynamo.sglang"

WORKER_ID: Final = "KVPOLL_WORKER"
"""The environment variable in which the launcher passes a random id to the processes of
its worker.
"""

SEVERAL_MACHINES: Final = (
    "set host (such as 0.0.0.0), secret_file, token_file and allowed_prefills in KVPOLL_OPTIONS "
    "on every worker"
)


def main() -> None:
    """Load SGLang's plugins, then run the worker as ``python -m dynamo.sglang`` would."""
    if find_spec("dynamo") is None or find_spec(WORKER) is None or find_spec("sglang") is None:
        sys.exit(
            "Dynamo's SGLang worker is not installed in this environment: "
            "pip install 'ai-dynamo[sglang]'"
        )
    # A container that waits for a snapshot must do so before SGLang is imported. Otherwise this
    # returns at once.
    import_module("dynamo.common.snapshot.restore_context").maybe_run_restore_standby_mode()
    os.environ[WORKER_ID] = secrets.token_hex(4)
    import_module("sglang.srt.plugins").load_plugins()
    runpy.run_module(WORKER, run_name="__main__", alter_sys=True)


def worker_id() -> str | None:
    """Return the id of this worker, or None outside Dynamo.

    In an engine's name it replaces ``--port``, which workers do not set.
    """
    return os.environ.get(WORKER_ID)


def publish_host(given: Mapping[str, Any], dist_init_addr: str | None) -> None:
    """Make a prefill worker publish the host on which kvpoll's bootstrap server listens.

    Dynamo sends decode to the host of ``--dist-init-addr``, or else to SGLANG_HOST_IP, or else to
    an address that it detects. This sets SGLANG_HOST_IP in place of the detection. Raises BadInput
    if the operator has chosen a host at which decode would not find the server.
    """
    host = options.host(given)
    variable = next((name for name in ("SGLANG_HOST_IP", "HOST_IP") if os.environ.get(name)), None)
    if dist_init_addr:
        source = "--dist-init-addr"
        published = parse_address(dist_init_addr).host
    elif variable:
        source = variable
        published = parse_host(os.environ[variable], variable)
    elif host in WILDCARDS and not given.get("advertise"):
        return  # The server listens on whichever address Dynamo detects.
    else:
        source = "advertise"
        published = advertised(host, given.get("advertise"))
        os.environ["SGLANG_HOST_IP"] = published
    is_reachable = (
        host in WILDCARDS
        or published == given.get("advertise")
        or resolve(published) == resolve(host)
    )
    if not is_reachable:
        raise BadInput(
            f"Dynamo sends decode to {published} ({source}), but kvpoll listens on {host}; "
            f"change or remove {source}, or {SEVERAL_MACHINES}"
        )
    if is_loopback(host):
        logger.warning(
            "kvpoll listens on %s, so decode must run on this machine; otherwise %s",
            host,
            SEVERAL_MACHINES,
        )


if __name__ == "__main__":
    main()
