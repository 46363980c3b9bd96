"""Chooses the scenarios that test a change, from the rows and words of its files.

No tool suffices alone. The proof sees one side at a time, and has no clock. A search without a
clock cannot tell a heartbeat that comes in time from one that does not. And the simulator seldom
draws the one order that matters, but only it has many requests and every kind of fault.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any, Final, Literal, NamedTuple

from kvpoll.sim.inputs.scenario import FORMAT
from kvpoll.sim.inputs.scenario_text import Document
from kvpoll.spec.declarations import ROLES
from kvpoll.spec.protocol import Profile

TOKENS: Final = 512
"""The length of a prompt, which fills one page."""

TICKS_S: Final = (0.5, 0.25, 0.1, 0.05, 0.02, 0.01)
"""The resolutions that the explorer's clock may get."""

WAIT_MAX_S: Final = 900.0
"""No request is made to wait longer. It would come close to its overall limit."""

EARLY_TIMERS_MAX: Final = 4
"""More early timers than this take the explorer too long."""

LOSSES_MAX: Final = 40

ANY_FAULT: Final = (
    "slow_rank", "client_abort", "prefill_abort", "decode_abort", "allocation_failure",
    "message_loss", "message_duplicate", "message_drop", "write_partial", "write_late",
    "rank_crash", "false_suspicion",
)  # fmt: skip
"""The faults that can meet a single request."""

UNDER_LOAD: Final = {
    "total": 7, "message_loss": 2, "message_delay": 1, "message_duplicate": 1, "message_drop": 1,
    "partition": 1, "decode_abort": 1, "prefill_abort": 1, "write_partial": 1, "write_late": 1,
    "room_reuse": 1, "quick_restart": 1, "rank_crash": 1,
}  # fmt: skip
"""The budget from which each seed under load draws its faults."""


class Trial(NamedTuple):
    """Names a scenario, and the tool that runs it.

    draws: its seeds differ, so it runs with several.
    is_extra: it runs only while a row has not fired.
    """

    name: str
    tool: Literal["explorer", "simulator"]
    scenario: Document
    draws: bool = False
    is_extra: bool = False

    @property
    def title(self) -> str:
        """Return what happens in it."""
        return str(self.scenario["title"])


def trials_for(profile: Profile) -> Iterator[Trial]:
    """Yield the trials of a changed profile, the quick ones first."""
    faults = {"total": 1, **dict.fromkeys(ANY_FAULT, 1)}
    yield Trial("one-fault", "explorer", _small("one request, and any one fault", faults))
    if profile.declared_timers:
        yield from _of_timers(profile)
    yield from _of_groups()
    yield from _of_lost_messages(profile)
    yield Trial("load", "simulator", _under_load(), draws=True)

    faults = {"total": 2, **dict.fromkeys(ANY_FAULT, 1)}
    two_chunks = _two_chunks("two writes, and any two faults", faults)
    yield Trial("every-fault", "simulator", _with_every_fault(), draws=True, is_extra=True)
    yield Trial("two-faults", "explorer", two_chunks, is_extra=True)


def longest_wait_s(profile: Profile) -> float:
    """Return a wait that outlasts each declared timer, as often as counters can restart it."""
    waits_s = [1.0]
    for name in ROLES:
        declared = profile.roles[name].declared
        rounds = 1 + sum(declared.counters.values())
        waits_s += [rounds * profile.number(timer.lasts) for timer in declared.timers.values()]
    return min(WAIT_MAX_S, math.ceil(1.1 * max(waits_s)) + 1)


def _tick_s(profile: Profile) -> float:
    """Return the coarsest resolution that rounds no declared timer."""
    durations_s = [profile.number(name) for name in profile.declared_timers]
    for tick_s in TICKS_S:
        ticks = [round(duration_s / tick_s, 6) for duration_s in durations_s]
        if all(count >= 2 and count.is_integer() for count in ticks):
            return tick_s
    return TICKS_S[-1]


def _of_timers(profile: Profile) -> Iterator[Trial]:
    """A healthy request may wait for long, and one lost message must not fail it (L8)."""
    wait_s = longest_wait_s(profile)
    clock = {"hostile_s": wait_s + 2, "tick_s": _tick_s(profile)}

    queued = _small(f"a request waits {wait_s:g} s for decode's memory", {})
    queued["topology"] |= {"prefill": _side(2), "decode": _side(1, rows=2, iteration_s=0.005)}
    queued["workload"]["requests"] = [_request(1, math.ceil(wait_s / 0.005) + 100), _request(1.5)]
    queued["timing"] |= clock
    yield Trial("queued", "explorer", queued)

    slow = _slow_prompt(wait_s, "any one message is lost")
    slow["faults"] = {"message_loss": 1}
    slow["timing"] |= clock
    yield Trial("slow-prompt", "explorer", slow)

    chunk_s = min(wait_s, WAIT_MAX_S / 2)
    chunks = _two_chunks(f"a prompt has two chunks, and each takes {chunk_s:g} s", {})
    chunks["topology"]["prefill"] |= {"tokens_per_s": TOKENS / chunk_s}
    chunks["timing"] |= {**clock, "hostile_s": 2 * chunk_s + 2}
    yield Trial("slow-chunks", "explorer", chunks)

    limits = [limit for name in ROLES for limit in profile.roles[name].declared.counters.values()]
    count = min(EARLY_TIMERS_MAX, max(2, 1 + max(limits, default=0)))
    title = f"up to {count} timers expire early"
    yield Trial("early-timers", "explorer", _small(title, {"slow_rank": count}))


def _of_groups() -> Iterator[Trial]:
    faults = {"total": 2, "decode_abort": 1, "write_partial": 1}
    yield Trial("abort", "explorer", _small("an abort and a failed write", faults))

    faults = {"total": 1, "decode_abort": 1, "write_partial": 1}
    writers = _small("two prefill ranks, and an abort or a failed write", faults)
    writers["topology"]["prefill"] |= {"tp": 2}
    yield Trial("two-writers", "explorer", writers)

    faults = {"total": 1, "decode_abort": 1, "prefill_abort": 1, "write_partial": 1}
    readers = _small("two decode ranks, and an abort or a failed write", faults)
    readers["topology"]["decode"] |= {"tp": 2}
    yield Trial("two-readers", "explorer", readers)


def _of_lost_messages(profile: Profile) -> Iterator[Trial]:
    """The peer answers its heartbeats meanwhile, so only the change's own timers can notice."""
    if not profile.declared_timers:
        return
    wait_s = longest_wait_s(profile)
    shortest_s = min(map(profile.number, profile.declared_timers))
    count = min(LOSSES_MAX, math.ceil(wait_s / shortest_s))
    for role, target in (("sender", "P0"), ("receiver", "D0")):
        for name in profile.roles[role].declared.sent:
            lost = _slow_prompt(wait_s, f"{name} is lost {count} times")
            lost["fault"] = [
                {"kind": "message_loss", "target": target, "message": name, "count": count}
            ]
            lost["timing"] = {"hostile_s": wait_s + 2, "probes": 0}
            del lost["faults"]
            yield Trial(f"lost-{name}", "simulator", lost)


def _small(title: str, faults: dict[str, int]) -> Document:
    """Return one request on one rank of each side."""
    return {
        "format": FORMAT,
        "title": title,
        "topology": {"answers_take_pages": False, "prefill": _side(1), "decode": _side(1)},
        "workload": {"kind": "requests", "requests": [_request(1)]},
        "timing": {"hostile_s": 20, "probes": 0},
        "faults": faults,
    }


def _two_chunks(title: str, faults: dict[str, int]) -> Document:
    scenario = _small(title, faults)
    scenario["workload"]["requests"][0]["input_tokens"] = 2 * TOKENS
    scenario["topology"] |= {"chunk_tokens": TOKENS, "prefill": _side(2), "decode": _side(2)}
    return scenario


def _slow_prompt(wait_s: float, fault: str) -> Document:
    scenario = _small(f"a prompt takes {wait_s:g} s, and {fault}", {})
    scenario["topology"]["prefill"] |= {"tokens_per_s": TOKENS / wait_s}
    return scenario


def _side(pages: int, **more: Any) -> dict[str, Any]:
    return {"kv_pages": pages, "rows": pages, **more}


def _request(at_s: float, output_tokens: int = 2) -> dict[str, Any]:
    return {"at_s": at_s, "input_tokens": TOKENS, "output_tokens": output_tokens}


def _under_load() -> Document:
    return {
        "format": FORMAT,
        "title": "traffic on two ranks a side, with crashes, reused rooms and other faults",
        "topology": {"prefill": {"tp": 2}, "decode": {"tp": 2}},
        "workload": {"kind": "synthetic"},
        "timing": {"hostile_s": 15},
        "faults": UNDER_LOAD,
    }


def _with_every_fault() -> Document:
    return {
        "format": FORMAT,
        "title": "traffic on replicas and pipeline stages, with every kind of fault",
        "draws_faults": True,
        "topology": {"prefill": {"dp": 2, "pp": 2}, "decode": {"dp": 2}},
        "workload": {"kind": "synthetic"},
        "timing": {"hostile_s": 60},
    }
