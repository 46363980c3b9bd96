"""Observes what a comparison needs of a run: its kinds of violation, and its requests' waits.

Any change moves the later events of a run, so single requests and events are never compared.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from kvpoll.spec.trace import Admitted, Resulted, Stream, Violated

SERVED: Final = "served"
UNANSWERED: Final = "unanswered"
SIDES: Final = {"P": "prefill", "D": "decode", "B": "bootstrap", "R": "router"}


class ViolationKey(NamedTuple):
    """What two violations have in common if they count as the same.

    evidence: the ``kind`` of their evidence. side: one of ``SIDES``, or "".
    """

    invariant: str
    evidence: str
    side: str

    @classmethod
    def of(cls, violated: Violated) -> ViolationKey:
        """Return the key of an event."""
        return cls(violated.invariant, violated.evidence.kind, SIDES.get(violated.node[:1], ""))

    @classmethod
    def of_json(cls, violation: Mapping[str, Any]) -> ViolationKey:
        """Return the key of an entry of a record's ``violations``."""
        side = SIDES.get(violation["node"][:1], "")
        return cls(violation["invariant"], violation["evidence"]["kind"], side)


class Behaviour:
    """Give ``listen`` to a run, and call ``as_json`` after it."""

    def __init__(self) -> None:
        self._violations: dict[ViolationKey, list[Violated]] = defaultdict(list)
        self._sent_s: dict[str, float] = {}
        self._waits_s: dict[str, list[float]] = defaultdict(list)

    def listen(self, stream: Stream) -> None:
        """Subscribe to the events of the run."""
        stream.subscribe(Violated, self._note_violation)
        stream.subscribe(Admitted, self._note_request)
        stream.subscribe(Resulted, self._note_result)

    def _note_violation(self, violated: Violated) -> None:
        self._violations[ViolationKey.of(violated)].append(violated)

    def _note_request(self, admitted: Admitted) -> None:
        self._sent_s.setdefault(admitted.rid, admitted.t)

    def _note_result(self, result: Resulted) -> None:
        waited_s = result.t - self._sent_s.pop(result.rid, result.t)
        if result.ok:
            self._waits_s[SERVED].append(waited_s if result.ttft_s is None else result.ttft_s)
        else:
            self._waits_s[(result.cause or "unknown").partition(":")[0]].append(waited_s)

    def as_json(self, end_s: float) -> dict[str, Any]:
        """Return the first violation of each key, and the waits by result.

        A request waits for its first token, for its error, or until the run ends at ``end_s``.
        """
        waits_s = self._waits_s | {UNANSWERED: [end_s - t for t in self._sent_s.values()]}
        return {
            "violations": [
                {
                    "invariant": first.invariant,
                    "t": first.t,
                    "node": first.node,
                    "text": first.text,
                    "evidence": first.evidence.as_json(),
                    "times": 1 + len(later),
                }
                for first, *later in self._violations.values()
            ],
            "waits": {
                result: {"requests": len(times), "total_s": sum(times), "longest_s": max(times)}
                for result, times in waits_s.items()
                if times
            },
        }
