"""Small HTTP servers on loopback, for the tests of `kvpoll doctor --pair`."""

import contextlib
import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import requests


@contextlib.contextmanager
def serving(respond):
    """Yield the URL of a server. ``respond(path, body, headers)`` returns a status and bytes."""

    class Handler(BaseHTTPRequestHandler):
        def answer(self):
            sent = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            status, content = respond(self.path, json.loads(sent) if sent else None, self.headers)
            with contextlib.suppress(ConnectionError):
                self.send_response(status)
                self.end_headers()
                self.wfile.write(content)

        do_GET = do_POST = answer  # noqa: N815

        def log_message(self, *arguments):
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


def proxy(url, dropped):
    """Serve in front of a server, and drop one key of every request."""

    def respond(path, body, headers):
        kept = body and {key: value for key, value in body.items() if key != dropped}
        answer = requests.request("POST" if body else "GET", url + path, json=kept, timeout=120)
        return answer.status_code, answer.content

    return serving(respond)
