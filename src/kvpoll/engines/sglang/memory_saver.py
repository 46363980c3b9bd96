"""Follows ``/release_memory_occupation`` on a server with ``--enable-memory-saver``.

The memory saver keeps the cache's addresses and replaces the memory behind them. A transfer library
would go on using the old memory, so the manager closes its endpoint for the release, and opens a
new one afterwards. To its peers, the server has restarted. SGLang 1.0 holds new requests meanwhile,
so its prefill asks decode to wait (``PrefillEndpoint.suspend``).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from sglang.srt.runtime_context import get_exec

from kvpoll.engines.containment import logged
from kvpoll.engines.sglang import hooks

if TYPE_CHECKING:
    from sglang.srt.managers.scheduler_components.weight_updater import (
        SchedulerWeightUpdaterManager,
    )

    from kvpoll.engines.sglang.hooks import Hook
    from kvpoll.engines.sglang.updates import Updates


class MemorySaver:
    """Counts the releases of one scheduler, and notices when they discard the weights.

    is_enabled: without the flag, SGLang accepts a release but keeps all memory.
    release_requests: the new endpoint adds this count to its epoch. It includes refused requests,
        because DP ranks may refuse separately and must still agree on the epoch.
    """

    def __init__(self, updates: Updates) -> None:
        self.is_enabled = bool(get_exec().features.enable_memory_saver)
        self.release_requests = 0
        self._updates = updates
        self._updater: SchedulerWeightUpdaterManager | None = None

    def has_weights(self) -> bool:
        """Return whether the weights have their memory."""
        return self._updater is None or "weights" not in self._updater.offload_tags

    @property
    def hooks(self) -> dict[str, Hook]:
        """Return the hooks, for ``hooks.install``."""
        return {hooks.RELEASE_MEMORY: self._release} if self.is_enabled else {}

    def _release(
        self,
        release: Callable[..., object],
        updater: SchedulerWeightUpdaterManager,
        *args: object,
        **kwargs: object,
    ) -> object:
        self.release_requests += 1
        self._updater = updater
        result = release(updater, *args, **kwargs)
        with logged("following the memory saver"):
            features = get_exec().features
            if not self.has_weights() and not features.enable_weights_cpu_backup:
                self._updates.discarded(keeps_draft=features.enable_draft_weights_cpu_backup)
        return result
