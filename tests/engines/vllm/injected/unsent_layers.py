"""The control for a comparison by bytes: prefill's copies leave out some layers, and the transfer
still succeeds.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any

import numpy as np

from kvpoll.runtime.pools.plan import Copier
from kvpoll.runtime.transports.interface import Copies

plan = Copier.plan


def leaving_out(chosen: Callable[[], Collection[int]]) -> Callable[..., Any]:
    """A replacement for ``Copier.plan``. chosen: the ids of the layers that are not sent at the
    moment.
    """

    def partial_plan(self: Copier, source_pages: Any, *rest: Any) -> Any:
        found, layers = plan(self, source_pages, *rest), chosen()
        if not layers:
            return found
        copies = found if isinstance(found, Copies) else found.expanded()
        is_sent = np.ones(len(copies[0]), bool)
        for first, group in self.source.groups:
            pages = [page - first for page in source_pages if 0 <= page - first < group.pages]
            starts = [
                start
                for plane, start in zip(group.planes, group.starts, strict=True)
                if plane.layer in layers
            ]
            for begin in (start + page * group.page_stride for start in starts for page in pages):
                is_sent &= (copies[0] < begin) | (copies[0] >= begin + group.page_bytes)
        return Copies(*(column[is_sent] for column in copies))

    return partial_plan
