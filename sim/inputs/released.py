"""Scenario titles that earlier releases wrote into traces.

A trace header holds the scenario's title and a digest of the whole scenario file. Rewording a title
changes both without changing any run, so ``kvpoll replay`` must not report it as a changed
scenario.
"""

from __future__ import annotations

import dataclasses
import re
from typing import Final

from kvpoll.sim.inputs.migration import FORMAT
from kvpoll.sim.inputs.scenario import Scenario
from kvpoll.spec.source import Source

TITLES: Final = {
    "bootstrap-late": (
        "ranks that register before the bootstrap server listens, small enough to try every order"
    ),
    "bootstrap-restart": "the bootstrap server starts late, dies, forgets, or is not heard",
    "client-gives-up": "a client gives up on a prefill that stands still",
    "decode-aborts": "decode alone gives a request up",
    "decode-paused": "decode stands still for twenty seconds while it waits for its KV",
    "dp-one-astray": "one request goes astray, small enough to try every order",
    "main": "ten minutes of real traffic on 2P2D with every kind of fault",
    "memory-late": "decode has no memory for six minutes, and prefill takes it for dead",
    "next-attempt": "a room number that comes back while the last request in it is being cleared",
    "notices": "who tells the other side of a failure",
    "pipeline": "three pipeline stages, two requests, and one that is given up",
    "pipeline-one-request": (
        "three pipeline stages, one request, and any one fault that gives it up"
    ),
    "pipeline-small": "two pipeline stages, one request, given up twice",
    "prefill-aborts": "prefill alone gives a request up",
    "prefill-away": "a request comes while prefill is away",
    "prefill-hiccup": "prefill stands still for a second while decode waits for its KV",
    "prefill-paused": "prefill stands still for twenty seconds while decode waits for its KV",
    "refused-write": "decode refuses what is still written to a room that has failed",
    "sglang-31966": "every request on a rank hangs, while its health check passes",
    "storm": "two thousand requests, and every few seconds something happens to one of the two",
    "tp-late-mapping": "two decode ranks that learn the way to two requests at different moments",
    "unheard-request": (
        "the router does not reach prefill, and decode asks again and again where a request runs"
    ),
}
"""Scenario name -> its released title, for the bundled scenarios whose title has been reworded."""

LATER_ANALOGUES: Final = ("sglang-31966", "trtllm-12640", "trtllm-15363")
"""The bundled scenarios that were released without their key ``analogue``."""

_LISTED_FOLLOWS: Final = re.compile(r'(?m)^follows = \[.+, "\*"\]')
"""Matches a list that was released as ``["*"]`` alone."""


def as_recorded(scenario: Scenario, digest: object) -> Scenario:
    """Return the released version of a scenario that has the recorded digest, or else the scenario.

    Only the title, a missing ``format``, a missing ``analogue`` and ``follows = ["*"]`` are
    restored, so any other edit still shows as a difference.
    """
    if digest == scenario.digest:
        return scenario
    title = TITLES.get(scenario.name, scenario.title)
    unlisted = _LISTED_FOLLOWS.sub('follows = ["*"]', scenario.source.text)
    retitled = unlisted.replace(f'title = "{scenario.title}"', f'title = "{title}"', 1)
    without_later_keys = retitled.replace(f"format = {FORMAT}\n", "", 1)
    if scenario.name in LATER_ANALOGUES:
        without_later_keys = without_later_keys.replace(
            f'analogue = "{scenario.analogue}"\n', "", 1
        )
    versions = [(scenario.title, unlisted), (title, retitled), (title, without_later_keys)]
    for released_title, text in versions:
        source = Source(scenario.source.name, text)
        released = dataclasses.replace(scenario, title=released_title, source=source)
        if released.digest == digest:
            return released
    return scenario
