"""Does in the scheduler what it can of the Python frontend's work, behind SGLang's Rust frontend.

That frontend makes a request of each sample of ``n`` > 1, in a way that depends on the route:

* ``/v1/completions`` gives all samples of a prompt the same room. Their ids show that they belong
  to one call, so they get the rooms of ``samples.room_of`` here, as behind the Python frontend.
* ``/v1/chat/completions`` counts the rooms up, and nothing tells its samples from other requests.
  They pair only with another Rust frontend (``samples.unpaired_rooms``).
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Final

from sglang.srt.environ import envs

from kvpoll.engines.containment import logged
from kvpoll.engines.patching import Deployment
from kvpoll.engines.sglang import hooks, releases, samples
from kvpoll.spec.bounded import put_newest

if TYPE_CHECKING:
    from sglang.srt.managers.io_struct import BaseReq
    from sglang.srt.managers.schedule_batch import Req

logger = logging.getLogger(__name__)

_COMPLETION: Final = re.compile(r"(cmpl-[0-9a-f]{32})-[0-9]+(?:#[0-9a-f]+)?")
"""The id of a completion's sample: that of its call, its number, and a unique suffix."""

PROMPTS_MAX: Final = 1 << 16
"""So many prompts are remembered. The samples of one arrive within moments of each other."""


def is_in_use() -> bool:
    """Return whether this server runs behind the Rust frontend."""
    variable = getattr(envs, "SGLANG_RUST_SERVER", None)
    return variable is not None and bool(variable.get())


def warn_of_gaps(side: str, given: Mapping[str, object]) -> None:
    """Log what this server lacks, if it runs behind the Rust frontend."""
    deployment = Deployment(is_decode=side == "decode", options=given)
    if is_in_use() and (warning := hooks.PATCHES.rust_warning(deployment)):
        logger.warning("%s", warning)


def sample_hooks() -> dict[str, hooks.Hook]:
    """Return the hook of ``CompletionRooms`` for ``hooks.install``, if this server needs it."""
    if is_in_use() and releases.plugin_has(releases.RUST_SAMPLES):
        return {hooks.DRAIN: CompletionRooms().drain}
    return {}


def numbering(req: Req) -> int | None:
    """Return how this server's frontend has chosen the rooms of a request's further samples.

    That is their count with this one if they have those of ``samples.room_of``, or
    ``samples.COUNTED``. None means that they pair with either frontend, or that there are none.
    """
    if req.output_ids:  # It was retracted, and prefill computes it again as a single request.
        return None
    if not is_in_use():
        return samples.sample_count(req)
    return None if _COMPLETION.fullmatch(req.rid) else samples.COUNTED


class CompletionRooms:
    """Gives each sample of a completion its room, before the ranks share the request."""

    def __init__(self) -> None:
        self._samples_so_far: dict[tuple[str, int], int] = {}

    def drain(
        self, drain: Callable[..., list[BaseReq]], *args: object, **kwargs: object
    ) -> list[BaseReq]:
        """Wrap the call by which the scheduler takes new requests from the frontend."""
        received = drain(*args, **kwargs)
        for request in received:
            with logged("choosing a sample's room"):
                self._assign(request)
        return received

    def _assign(self, request: BaseReq) -> None:
        room = getattr(request, "bootstrap_room", None)
        found = _COMPLETION.fullmatch(request.rid) if room else None
        if room is None or found is None:
            return
        # The id's number runs through all prompts of a list, so it is not that of the sample.
        prompt = found[1], room
        sample = self._samples_so_far.get(prompt, 0)
        put_newest(self._samples_so_far, prompt, sample + 1, PROMPTS_MAX)
        request.bootstrap_room = samples.room_of(room, sample)
