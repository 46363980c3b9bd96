"""Calls the servers of a pair, within one deadline for the whole check."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from http import HTTPStatus
from multiprocessing.pool import ThreadPool
from typing import Any, Final, TypeVar
from urllib.parse import urlsplit

import requests
from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.samples import Sample

from kvpoll.spec.source import BadInput

KEY_VARIABLE: Final = "KVPOLL_API_KEY"
CONNECT_S: Final = 5.0
MESSAGE_MAX: Final = 500

PREAMBLE: Final = re.compile(r"^.*?KVTransferError\(bootstrap_room=\d+\): ")
"""SGLang names the request at length before the cause."""

UNAUTHORIZED: Final = (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN)
OVERLOADED: Final = (HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.SERVICE_UNAVAILABLE)

Item = TypeVar("Item")
Result = TypeVar("Result")


class Failed(Exception):
    """The pair is broken. The message has the likely cause."""


class Unproven(Exception):
    """The check cannot tell whether the pair works. The message says why."""


class Unreached(Failed):
    """There is no connection to a server."""


class Late(Unproven):
    """A server has not answered by the deadline."""

    def __init__(self, server: Server, waited_s: float) -> None:
        super().__init__(f"{server.role} has not answered in {waited_s:.0f} s")
        self.server = server
        self.waited_s = waited_s


class Deadline:
    """The time by which every call must have ended."""

    def __init__(self, seconds: float) -> None:
        self._end_s = time.monotonic() + seconds

    @property
    def left_s(self) -> float:
        return self._end_s - time.monotonic()

    def extend(self, seconds: float) -> None:
        """Allow this much more time from now on."""
        self._end_s = max(self._end_s, time.monotonic() + seconds)


class Server:
    """The HTTP API of "prefill", "decode" or "the router".

    Raises BadInput for an invalid URL or API key. So does any call that the server does not
    authorize.
    """

    def __init__(self, role: str, url: str, api_key: str | None, deadline: Deadline) -> None:
        self.role = role
        self.host = _host_of(role, url)
        self.url = url.rstrip("/").removesuffix("/v1")
        if api_key and not (api_key.isascii() and api_key.isprintable()):
            raise BadInput("the API key has a line break or another character that HTTP forbids")
        self._api_key = api_key
        self._deadline = deadline

    def post(self, route: str, body: dict[str, Any]) -> Any:
        """Return the JSON of a successful response. Raises Failed or Unproven otherwise."""
        response = self._call("POST", route, body)
        status = response.status_code
        if status == HTTPStatus.OK:
            with self.reading(route):
                return response.json()
        text = f"{self.role} answers HTTP {status}: {self.quote(_message_of(response))}"
        if status in OVERLOADED:
            raise Unproven(f"{text}; try again when it has less load")
        if status < HTTPStatus.INTERNAL_SERVER_ERROR:
            raise Unproven(text)
        raise Failed(text)

    def optional(self, route: str, body: dict[str, Any] | None = None) -> dict[str, Any]:
        """GET a JSON object, or POST with a body. It is empty if the server has no such route."""
        response = self._call("GET" if body is None else "POST", route, body)
        try:
            found = response.json()
        except ValueError:
            return {}
        return found if response.status_code == HTTPStatus.OK and isinstance(found, dict) else {}

    def is_unavailable(self, route: str) -> bool:
        """Return whether a GET is answered with HTTP 503."""
        return self._call("GET", route, None).status_code == HTTPStatus.SERVICE_UNAVAILABLE

    def metrics(self) -> list[Sample]:
        """Return the server's Prometheus samples, or none if it serves none."""
        text = self._call("GET", "/metrics", None).text
        try:
            families = list(text_string_to_metric_families(text))
        except ValueError:
            return []
        return [sample for family in families for sample in family.samples]

    @contextmanager
    def reading(self, route: str) -> Iterator[None]:
        """Turn the errors of reading a response with an unexpected shape into Unproven."""
        try:
            yield
        except BadInput:
            raise
        except (LookupError, TypeError, ValueError, AttributeError) as error:
            raise Unproven(
                f"{self.role}'s response to {route} lacks what the check needs "
                f"({self.quote(repr(error))}); this release or frontend may not be supported"
            ) from None

    def quote(self, text: object) -> str:
        """Return a server's words as one printable line, without the API key."""
        line = " ".join(str(text).split())
        if self._api_key:
            line = line.replace(self._api_key, "<API key>")
        return "".join(filter(str.isprintable, line))[:MESSAGE_MAX].rstrip(".")

    def _call(self, method: str, route: str, body: dict[str, Any] | None) -> requests.Response:
        left_s = self._deadline.left_s
        if left_s <= 0:
            raise Late(self, 0.0)
        try:
            response = requests.request(
                method,
                self.url + route,
                json=body,
                auth=self._authorize,
                timeout=(CONNECT_S, left_s),
                allow_redirects=False,
            )
        except requests.ReadTimeout:
            raise Late(self, left_s) from None
        except requests.RequestException as error:
            raise Unreached(
                f"no response from {self.role} at {self.url}: {self.quote(_root_of(error))}; "
                "check the URL, and whether the server has started or crashed"
            ) from None
        if response.status_code in UNAUTHORIZED:
            problem = "refuses the API key" if self._api_key else "needs an API key"
            raise BadInput(
                f"{self.role} at {self.url} {problem} (HTTP {response.status_code}); "
                f"pass its key with --api-key or {KEY_VARIABLE}"
            )
        return response

    def _authorize(self, request: requests.PreparedRequest) -> requests.PreparedRequest:
        # As ``auth`` and not as a header, which an entry in ~/.netrc would replace.
        if self._api_key:
            request.headers["Authorization"] = f"Bearer {self._api_key}"
        return request


def at_once(call: Callable[[Item], Result], items: Iterable[Item]) -> list[Result]:
    """Return the results of concurrent calls, in order. The first error is raised at once.

    The other calls are then left to daemon threads: one leg of a failed request can wait for
    minutes. Its connection closes with this process, which makes the engine abort it.
    """
    numbered = list(enumerate(items))
    with ThreadPool(len(numbered)) as pool:
        results = dict(pool.imap_unordered(lambda each: (each[0], call(each[1])), numbered))
    return [results[number] for number, _ in numbered]


def with_advice(error: Failed, advice: str) -> Failed:
    """Add advice to a server's error. That of a server that is down has its own."""
    return error if isinstance(error, Unreached) else Failed(f"{error}. {advice}")


def _host_of(role: str, url: str) -> str:
    try:
        parts = urlsplit(url)
        is_valid = parts.scheme in ("http", "https") and parts.port != 0
        requests.Request("GET", url).prepare()
    except ValueError:
        is_valid = False
    if not is_valid or not parts.hostname or parts.query or parts.fragment:
        raise BadInput(f"{role}'s URL is {url!r}; write it like http://10.0.0.1:8000")
    if parts.username or parts.password:
        raise BadInput(f"{role}'s URL has a user or password; use --api-key instead")
    return parts.hostname


def _message_of(response: requests.Response) -> object:
    try:
        found = response.json()
        return PREAMBLE.sub("", found.get("error", found)["message"])
    except (ValueError, LookupError, TypeError, AttributeError):
        return response.text or response.reason


def _root_of(error: BaseException) -> BaseException:
    """Return the error of the socket, which requests and urllib3 wrap three times."""
    while inner := error.__cause__ or error.__context__:
        error = inner
    return error
