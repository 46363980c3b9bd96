"""Limits how long a decode rank may leave writes unanswered, on any transport.

Heartbeats cannot tell, because they use another port. A write holds its source pages and its aux
row, so a peer whose data path is cut must not keep each new write for the whole limit: together
they would fill prefill's memory.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from kvpoll.spec.node_name import OwnName

Instance = tuple[OwnName, int]
"""Identifies a decode rank by its name and epoch."""

LIMIT_S: Final = 30.0
"""A peer is unreachable once writes have waited this long in total since its last sign of life."""

GRACE_S: Final = 2.0
"""A write to an unreachable peer waits this long.

That is enough for a new connection, so a repair shows at once.
"""

LOOK_S: Final = 0.25
"""Waiting writes are checked at this interval."""

SILENT: Final = "has not answered on its data path"
"""These words are in the reason of a write that has failed because its peer is unreachable."""


@dataclass
class _Silence:
    heard_s: float
    lasted_s: float = 0.0


class Silences:
    """Measures how long each peer has been silent while writes were waiting for it."""

    def __init__(self) -> None:
        self._of: dict[Instance, _Silence] = {}

    def look(self, heard_s: Mapping[Instance, float], passed_s: float) -> set[Instance]:
        """Update the silences of the peers for which writes wait, and return the unreachable ones.

        heard_s: the time of each one's last sign of life.
        passed_s: the time since the previous call.
        """
        for instance, last_s in heard_s.items():
            silence = self._of.get(instance)
            if silence is None or last_s > silence.heard_s:
                self._of[instance] = _Silence(last_s)
            else:
                # A long gap means that this process was paused, which is not the peer's fault.
                silence.lasted_s += min(passed_s, 2 * LOOK_S)
        return {instance for instance in heard_s if self._of[instance].lasted_s >= LIMIT_S}

    def forget(self, instance: Instance) -> None:
        """Forget the silence of a peer, because a write to it has completed or it is gone."""
        self._of.pop(instance, None)
