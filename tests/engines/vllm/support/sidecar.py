"""A proxy like llm-d's sidecar with its ``nixlv2`` connector, and how proxies re-encode JSON."""

from __future__ import annotations

import json
import threading
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from decimal import Decimal
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import requests

NUMBERS: dict[str, Callable[[str], Any]] = {
    "exact": int,
    # float64, printed as the shortest digits and zeros
    "go": lambda digits: int(Decimal(repr(float(digits)))),
    "protobuf": float,
    "lua": lambda digits: json.loads(f"{float(digits):.14g}"),
}
"""What becomes of a whole number in a proxy."""

TO_PREFILL = {
    "stream": False,
    "max_tokens": 1,
    "max_completion_tokens": 1,
    "kv_transfer_params": {
        "do_remote_decode": True,
        "do_remote_prefill": False,
        **dict.fromkeys(("remote_engine_id", "remote_block_ids", "remote_host", "remote_port")),
    },
}

NOT_TO_PREFILL = ("stream_options", "min_tokens")


@contextmanager
def sidecar(
    prefill: str, decode: str, numbers: str, sets_min_tokens: bool = False
) -> Iterator[str]:
    """Serve in front of the servers with these URLs. Yields the proxy's URL.

    sets_min_tokens: give prefill ``min_tokens=1``, as before llm-d-router#2593.
    """

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            options = {"headers": {"x-request-id": str(uuid.uuid1())}, "timeout": 120}
            prefill_body = {
                key: value
                for key, value in (body | TO_PREFILL).items()
                if key not in NOT_TO_PREFILL
            }
            if sets_min_tokens:
                prefill_body["min_tokens"] = 1
            answer = requests.post(prefill + self.path, json=prefill_body, **options)
            if answer.ok:
                params = answer.json(parse_int=NUMBERS[numbers]).get("kv_transfer_params")
                answer = requests.post(
                    decode + self.path, json=body | {"kv_transfer_params": params}, **options
                )
            self.send_response(answer.status_code)
            self.end_headers()
            self.wfile.write(answer.content)

        def log_message(self, *arguments: Any) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
