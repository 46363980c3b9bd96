"""An operator's own application for SGLang's HTTP workers.

These are spawned, so they need the stubs for a CPU again. They also run with the last release, so
this imports the harness by its name there.
"""

from importlib import import_module

import kvpoll.harness.servers.sglang  # noqa: F401

app = import_module("sglang.srt.entrypoints.http_server").app
app.add_api_route("/own", lambda: "own")
