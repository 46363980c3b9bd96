"""Migrates trace events of the first release.

Its header equals the next format's, so an old line is recognized by how it begins.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterator
from typing import Any, Final

Fields = dict[str, Any]

UNABLE: Final = "no request can finish"
"""This mark stands for ``able = false`` in a health report.

Today's monitor concludes that from other events.
"""

ADDED_CAUSES: Final = {"PeerAborted": "aborted_by_decode", "StatusReceived": "failed_by_prefill"}
"""Maps the facts that carry the peer's cause today to the fixed cause that they had."""


class Upgrader:
    """Translates the lines of one trace in order, and fills new fields from earlier events."""

    def __init__(self) -> None:
        self._computed: defaultdict[tuple[Any, ...], set[int]] = defaultdict(set)
        self._groups: defaultdict[str, set[str]] = defaultdict(set)
        self._aborted_early: set[tuple[Any, ...]] = set()

    def __call__(self, line: str | bytes) -> list[str]:
        """Return the equivalent current lines. Raises ValueError if the line is not an event."""
        try:
            return [json.dumps(event) for event in self._events(json.loads(line))]
        except (KeyError, TypeError, AttributeError, IndexError) as error:
            raise ValueError(
                f"a field of this event is missing or has another type ({error})"
            ) from None

    def _events(self, event: Fields) -> Iterator[Fields]:
        here = {"t": event["t"], "node": event["node"]}
        match event["event"]:
            case "HealthReported":
                is_able = event.pop("able", True)
                if not is_able:
                    yield here | {"event": "Marked", "mark": UNABLE}
            case "Queued" if "queue" in event:
                queue = event.pop("queue")
                entered = event.pop("delta") > 0
                event |= {"left": "" if entered else queue, "entered": queue if entered else ""}
            # The pages of an old chunk are known only once it is written.
            case "Computed" if "pages" not in event:
                self._computed[_owner(event)].add(event["chunk"])
                event["pages"] = []
            case "WritePosted" if event["chunk"] in self._computed.get(_owner(event), ()):
                same = {key: event[key] for key in ("incarnation", "chunk")}
                yield here | same | {"event": "Computed", "pages": event["source_pages"]}
            case "Released":
                self._computed.pop(_owner(event), None)
            case "CollectiveEntered" if "ranks" not in event:
                self._groups[event["group"]].add(event["node"])
                event["ranks"] = max(2, len(self._groups[event["group"]]))
            case "Committed" if isinstance(event["contents"], list):
                pages = event["contents"]
                event["contents"] = {
                    rank: [page.get(rank) for page in pages] for rank in event["components"]
                }
            case "Stepped":
                self._add_causes(event)
            case "Resulted" if event["cause"] == "client_left":
                yield here | {"event": "GivenUp", "pair": event["pair"], "cause": event["cause"]}
        yield event

    def _add_causes(self, step: Fields) -> None:
        """Add the causes that messages, and rooms aborted before their opening, carry today."""
        if step["fact"] in ADDED_CAUSES:
            detail = step["detail"] if isinstance(step["detail"], list) else [step["detail"]]
            length_without_cause = 1 if step["fact"] == "PeerAborted" else 2
            if len(detail) == length_without_cause:
                step["detail"] = [*detail, ADDED_CAUSES[step["fact"]]]
        announces = step["poll_before"] == "Absent" and step["poll_after"] == "Announced"
        if step["fact"] == "PeerAborted" and announces:
            self._aborted_early.add(_owner(step))
        if step["poll_after"] == "Absent":
            self._aborted_early.discard(_owner(step))
        elif _owner(step) in self._aborted_early and step["cause"] in (None, "never_opened"):
            step["cause"] = ADDED_CAUSES["PeerAborted"]


def _owner(event: Fields) -> tuple[Any, ...]:
    """Return the event's node, room and attempt."""
    return event["node"], *event["incarnation"][:2]
