"""Finds the holes in the recordings: times and ranks about which they cannot give a verdict.

A recording may begin late, because a rank deletes its oldest files, and it may end early, because
its server was retired. Neither is a hole. But a rank that falls silent without an exit may hang,
and then it does not record the requests that wait for it.
"""

from __future__ import annotations

import functools
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, Literal, NamedTuple

from kvpoll.engines.watch.checks.ranks import STALL_S, Moment, Rank
from kvpoll.engines.watch.checks.stalls import REQUESTS

COPY_S: Final = 10.0
"""The files of a live folder may have been copied this long after each other."""


class Hole(NamedTuple):
    """rank: the one that it concerns. latest: when it last showed. text: has the remedy."""

    kind: Literal["gap", "cut_short", "blind", "unrecorded", "suspended"]
    rank: Rank
    latest: Moment
    text: str


def local_time(wall_s: float) -> str:
    """Format a wall clock for people."""
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(wall_s))


def holes_in(ranks: Sequence[Rank], unmatched: Mapping[Rank, float]) -> list[Hole]:
    """Return the holes in the reported period. unmatched: as in ``Ledger``."""
    holes = [*_gaps(ranks), *_cut_short(ranks, unmatched), *_unrecorded(ranks), *_blind(ranks)]
    holes += _suspended(ranks)
    return [hole for hole in holes if hole.latest.t >= hole.latest.rank.since_t]


def _gaps(ranks: Sequence[Rank]) -> Iterator[Hole]:
    for rank in ranks:
        if not rank.gaps:
            continue
        latest = Moment(rank, rank.gap_t)
        gaps = "a gap that ends" if rank.gaps == 1 else f"{rank.gaps:,} gaps that end"
        cause = 'its log has the cause under "kvpoll watch", unless a file was lost'
        if rank.source.damage:
            cause = f"{rank.source.damage} is damaged"
        text = (
            f"the recording of {rank.name} has {gaps} at {local_time(latest.wall_s)}; {cause}; "
            "--since checks the time after it"
        )
        yield Hole("gap", rank, latest, text)


def _cut_short(ranks: Sequence[Rank], unmatched: Mapping[Rank, float]) -> Iterator[Hole]:
    by_address = defaultdict(list)
    for rank in ranks:
        by_address[rank.header.node].append(rank)
    heard: dict[Rank, Moment] = {}
    for listener in ranks:
        for address, (first_t, t) in listener.heard.items():
            # A restarted server may have its predecessor's address.
            peers = by_address.get(address, [])
            first = Moment(listener, first_t)
            if peers and all(_is_after_end(first, Moment(listener, t), peer) for peer in peers):
                heard[peers[-1]] = _later(heard.get(peers[-1]), Moment(listener, t))
    for prefill, t in unmatched.items():
        for decode in _possible_readers(Moment(prefill, t), prefill, ranks):
            heard[decode] = _later(heard.get(decode), Moment(prefill, t))
    for rank, latest in heard.items():
        text = (
            f"the recording of {rank.name} ends at {local_time(rank.end.wall_s)}, but "
            f"{latest.rank.name} still heard from it at {local_time(latest.wall_s)}; copy its "
            'files again, or look for "kvpoll watch" in its log'
        )
        yield Hole("cut_short", rank, latest, text)


def _later(one: Moment | None, other: Moment) -> Moment:
    return other if one is None or other.age_s < one.age_s else one


def _is_after_end(first: Moment, last: Moment, rank: Rank) -> bool:
    """Return whether a rank was heard from after its end. first, last: when it was heard from."""
    if rank.related is last.rank.related:
        return rank.silent_s > last.age_s + COPY_S
    # It has none of these requests. So they came after its end, unless they were rotated away.
    return not rank.source.is_rotated and first.rank.t - first.t > COPY_S


def _possible_readers(read: Moment, prefill: Rank, ranks: Sequence[Rank]) -> list[Rank]:
    """Return the decodes of vLLM whose recordings had ended when an unknown one read a lease."""
    if not prefill.header.pulls:
        return []
    decodes = [rank for rank in ranks if rank.role != "prefill" and rank is not prefill]
    related = [rank for rank in decodes if rank.related is prefill.related]
    if any(rank.source.is_rotated and read.on(rank) < rank.first_t + COPY_S for rank in related):
        return []
    return [rank for rank in related if not rank.has_exited and _is_after_end(read, read, rank)]


def _suspended(ranks: Sequence[Rank]) -> Iterator[Hole]:
    """Find the silences in which a hang could be missed. SGLang's decode records any of prefill."""
    for rank in ranks:
        if len(rank.unclaimed) >= REQUESTS:
            latest = next(reversed(rank.unclaimed.values()))
            text = (
                f"{rank.name} was silent without an exit, while requests on {latest.rank.name} "
                f"waited for a decode until {local_time(latest.wall_s)}; it may hang"
            )
        elif rank.header.pulls and rank.role != "decode" and (silence := _silence(rank, ranks)):
            began_t, latest = silence
            text = (
                f"{rank.name} was silent from {local_time(Moment(rank, began_t).wall_s)} to "
                f"{local_time(latest.wall_s)} without an exit; it may hang, and nothing records "
                "the requests that wait for it"
            )
        else:
            continue
        if rank.is_recording or not rank.source.is_deleted:
            rank.needed = _later(rank.needed, latest)
            remedy = "resume or restart it, and give --since; if it is gone, delete its files"
            yield Hole("suspended", rank, latest, f"{text}; {remedy}")


def _silence(prefill: Rank, ranks: Sequence[Rank]) -> tuple[float, Moment] | None:
    """Return the two ends of a prefill's latest long silence. A new prefill takes its place."""
    if prefill.work.is_sampled and not prefill.is_recording and not prefill.has_exited:
        # If no decode has outlived it, the whole deployment had stopped.
        ends, starts = [], []
        for other in ranks:
            start = Moment(other, other.first_t)
            if _time_on(prefill, start) <= prefill.t:
                ends += [other.end] * (other.role != "prefill")
            elif other.role != "decode" and other.first_t <= other.t:
                starts.append(start)
        time_of = functools.partial(_time_on, prefill)
        latest = min([max(ends, key=time_of, default=prefill.end), *starts], key=time_of)
        if time_of(latest) >= prefill.t + STALL_S:
            return prefill.t, latest
    return prefill.silence and (prefill.silence[0], Moment(prefill, prefill.silence[1]))


def _time_on(rank: Rank, moment: Moment) -> float:
    if rank in moment.rank.offsets:
        return moment.on(rank)
    if rank.related is moment.rank.related:
        return moment.rank.origin + moment.t - rank.origin
    return moment.wall_s - rank.header.started


def _unrecorded(ranks: Sequence[Rank]) -> Iterator[Hole]:
    recorded = {rank.header.node for rank in ranks}
    unknown: dict[str, Moment] = {}
    for rank in ranks:
        for address in rank.addressed.keys() - recorded:
            latest = Moment(rank, rank.addressed[address])
            if latest.t >= rank.since_t and not _was_replaced(latest, rank):
                unknown[address] = _later(unknown.get(address), latest)
    if unknown:
        shown = ", ".join(sorted(unknown)[:3]) + (", ..." if len(unknown) > 3 else "")
        latest = min(unknown.values(), key=lambda moment: moment.age_s)
        text = f"these peers are not recorded: {shown}; set KVPOLL_WATCH, and add their folders"
        yield Hole("unrecorded", latest.rank, latest, text)


def _was_replaced(latest: Moment, rank: Rank) -> bool:
    """Return whether a peer's recording begins after this. It deletes its predecessor's files."""
    return any(
        other.role != rank.role and other.source.is_rotated and latest.on(other) < other.first_t
        for other in rank.related
    )


def _blind(ranks: Sequence[Rank]) -> Iterator[Hole]:
    """A release of an engine may keep a hooked function, and no longer call it."""
    by_release = defaultdict(list)
    for rank in ranks:
        by_release[rank.role, rank.header.engine, rank.header.connector].append(rank)
    for (role, engine, _), alike in by_release.items():
        seen = sum((rank.seen for rank in alike), Counter[str]())
        is_owner = (role == "prefill") == alike[0].header.pulls
        needed = "release" if is_owner else "write"
        if seen["success"] and not seen[needed]:
            rank = max(alike, key=lambda rank: rank.seen["success"])
            remedy = "check again when a request has finished, or " if is_owner else ""
            text = (
                f"transfers have succeeded on {rank.name}, but no {needed} is recorded; {remedy}"
                f"install a kvpoll that has been tested with {engine}"
            )
            yield Hole("blind", rank, rank.end, text)
