"""The control for a comparison by bytes: prefill leaves out layers, yet the transfer succeeds."""

from __future__ import annotations

from collections.abc import Callable, Collection
from itertools import product
from typing import Any

import numpy as np

from kvpoll.runtime.pools.plan import Copier
from kvpoll.runtime.transports.interface import Copies

plan = Copier.plan


def leaving_out(chosen: Callable[[], Collection[int]]) -> Callable[..., Any]:
    """Return a replacement for ``Copier.plan``. ``chosen()`` gives the layers to leave out now."""

    def partial_plan(self: Copier, source_pages: Any, *rest: Any) -> Any:
        planned = plan(self, source_pages, *rest)
        layers = chosen()
        if not layers:
            return planned
        copies = planned if isinstance(planned, Copies) else planned.expanded()
        is_sent = np.ones(len(copies.source), bool)
        for first, group in self.source.groups:
            pages = [page - first for page in source_pages if 0 <= page - first < group.pages]
            starts = [
                start
                for plane, start in zip(group.planes, group.starts, strict=True)
                if plane.layer in layers
            ]
            for start, page in product(starts, pages):
                begin = start + page * group.page_stride
                end = begin + group.page_bytes
                is_sent &= (copies.source < begin) | (copies.source >= end)
        return Copies(*(column[is_sent] for column in copies))

    return partial_plan
