"""Turns what is new in the reports of a followed deployment into one notice each."""

from __future__ import annotations

from collections.abc import Hashable, Iterator
from typing import Any, Final, NamedTuple

from kvpoll.engines.watch.checks.findings import Harm, New
from kvpoll.engines.watch.checks.outcomes import Outage
from kvpoll.engines.watch.checks.ranks import Moment, Rank
from kvpoll.engines.watch.checks.report import Report
from kvpoll.engines.watch.checks.speeds import Slowdown
from kvpoll.engines.watch.checks.waits import Silence, Wait
from kvpoll.spec.messages import known_messages

BLIND_AFTER: Final = 256
"""So many transfers may succeed before the first request of a deployment has finished."""

GAP_NOTICE_S: Final = 600.0
"""A rank that keeps losing events gets one notice in this time."""

CONSEQUENCES: Final = {
    "likely": "may have got wrong KV",
    "possible": "cannot be ruled out",
    "none": "broke a rule",
}


class Notice(NamedTuple):
    """One line of the stream.

    * kind: that of a finding, or "outage", "recovered", "slow", "long_wait", "silent_rank" or
      "hole".
    * text: the evidence of a finding, or else the sentence.
    * details: further keys for JSON.
    """

    kind: str
    moment: Moment
    sentence: str
    request: str | None = None
    harm: Harm = "none"
    text: str = ""
    details: dict[str, Any] = {}  # noqa: RUF012  (never changed)

    def as_json(self) -> dict[str, Any]:
        """Return it as a JSON object."""
        own = {"request": self.request, "text": self.text or self.sentence}
        return {
            "kind": self.kind,
            "harm": self.harm,
            **self.moment.as_json(),
            **own,
            **self.details,
        }


def of_finding(new: New) -> Notice:
    """Return the notice of one more request or violation."""
    request = new.request and new.request.label
    subject = f"request {request} on {new.node}" if request else new.node
    sentence = f"{subject} {CONSEQUENCES[new.kind.harm]}: {new.text}"
    return Notice(new.kind.name, new.moment, sentence, request, new.kind.harm, new.text)


def pair_in_words(prefill: Rank | None, decode: Rank | None) -> str:
    """Name two servers with their addresses."""
    names = [
        f"{rank.engine} ({rank.header.server})" if rank else f"no recorded {side}"
        for side, rank in (("prefill", prefill), ("decode", decode))
    ]
    return " to ".join(names)


def wait_in_words(wait: Wait) -> str:
    """Say who waits for what."""
    requests = "1 request" if len(wait.ids) == 1 else f"{len(wait.ids):,} requests"
    return (
        f"{wait.node} has {requests} waiting for {wait.awaited}; "
        f"the longest is {wait.ids[0]}, for {wait.longest_s:,.0f} s"
    )


def silence_in_words(silence: Silence) -> str:
    """Say which rank is silent."""
    replaced = f"; {silence.successor} has replaced it" if silence.successor else ""
    return f"{silence.node} has been silent for {silence.for_s:,.0f} s{replaced}"


def duration_in_words(seconds: float | None) -> str:
    """Format a time with two or three digits, or "-" for None."""
    if seconds is None:
        return "-"
    return f"{1000 * seconds:.3g} ms" if seconds < 0.9995 else f"{seconds:,.1f} s"


def slowdown_in_words(slowdown: Slowdown) -> str:
    """Say which pair is slow, and how slow."""
    first = slowdown.first
    usual = f", and usually {duration_in_words(slowdown.usual_s)}" if slowdown.usual_s else ""
    return (
        f"{pair_in_words(first.prefill, first.decode)} is slow: a transfer takes "
        f"{duration_in_words(slowdown.times_s.quantile(0.5))}{usual}"
    )


class Notices:
    """Gives notice of a condition when it begins, and again if it returns."""

    def __init__(self) -> None:
        self._known: set[Hashable] = set()

    def new_in(self, report: Report) -> list[Notice]:
        """Return what the last report did not have."""
        current = dict(_all_in(report))
        new = [notice for key, notice in current.items() if key not in self._known]
        self._known = set(current)
        return new


def _all_in(report: Report) -> Iterator[tuple[Hashable, Notice]]:
    for outage in report.outages:
        yield (outage, outage.relapses), _of_outage(outage)
        if outage.recovered:
            sentence = f"{pair_in_words(outage.first.prefill, outage.first.decode)} serves again"
            notice = Notice("recovered", outage.recovered, sentence, details=outage.as_json())
            yield (outage, "recovered"), notice
    for slowdown in report.slowdowns:
        first = slowdown.first
        notice = Notice("slow", first.ended, slowdown_in_words(slowdown), first.id)
        yield slowdown, notice._replace(details=slowdown.as_json())
    for wait in report.waits:
        notice = Notice("long_wait", wait.began, wait_in_words(wait), wait.ids[0])
        yield (wait.rank, wait.awaited), notice._replace(details=wait.as_json())
    for silence in report.silences:
        notice = Notice("silent_rank", silence.rank.end, silence_in_words(silence))
        yield silence.rank, notice._replace(details=silence.as_json())
    for hole in report.holes:
        if hole.kind != "blind" or hole.rank.seen["success"] > BLIND_AFTER:
            moment = hole.latest if hole.latest.rank is hole.rank else hole.rank.end
            period = hole.latest.t // GAP_NOTICE_S if hole.kind == "gap" else 0
            yield (hole.kind, hole.rank, period), Notice("hole", moment, hole.text)


def _of_outage(outage: Outage) -> Notice:
    first = outage.first
    sentence = f"outage of {pair_in_words(first.prefill, first.decode)}: {outage.cause}"
    if known := known_messages().get(outage.cause):
        sentence += f": {known.means}" + (f" Remedy: {known.remedy}" if known.remedy else "")
    return Notice("outage", first.ended, sentence, first.id, details=outage.as_json())
