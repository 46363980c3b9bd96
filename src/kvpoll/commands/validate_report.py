"""Prints the report on the watcher's recordings."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from kvpoll.commands.screen import Screen, plural
from kvpoll.engines.watch.checks import Finding, Report
from kvpoll.engines.watch.checks.causes import ABORTED
from kvpoll.engines.watch.checks.holes import local_time
from kvpoll.engines.watch.checks.notices import (
    duration_in_words,
    pair_in_words,
    silence_in_words,
    slowdown_in_words,
    wait_in_words,
)
from kvpoll.engines.watch.checks.outcomes import Group, Outage
from kvpoll.engines.watch.checks.ranks import Moment, Rank
from kvpoll.engines.watch.checks.report import period_of
from kvpoll.engines.watch.checks.speeds import Slowdown, Speed
from kvpoll.runtime.system.log_escaping import escaped
from kvpoll.spec.invariants import INVARIANTS
from kvpoll.spec.messages import LogMessage, known_messages

SHOWN_IDS: Final = 20
SHOWN_FAILURES: Final = 3
"""The most request ids of a finding, and of a group of failures, without --verbose."""

TITLES: Final = {
    "likely": "Requests that may have got wrong KV:",
    "possible": "Requests that cannot be ruled out:",
    "none": "Broken rules, which by themselves harmed nobody:",
}
GROUP_TITLES: Final = {
    "failed": "Failed:",
    "unread": "Never read:",
    "recomputed": "Computed again by decode:",
    "abandoned": "Abandoned by their client:",
}
COLUMNS: Final = (
    "  pair",
    "requests",
    "tokens",
    "size",
    "transfer",
    "its p99",
    "queues",
    "their p99",
)


def show(report: Report, screen: Screen, *, verbose: bool) -> None:
    """Print what has happened to the requests, the findings, what was checked, and the verdict."""
    screen.wrap(requests_in_words(report), 0, 2)
    _show_outages(report, screen)
    for harm, title in TITLES.items():
        findings = [finding for finding in report.findings if finding.kind.harm == harm]
        if findings:
            _heading(title, screen, "red" if harm == "likely" else "yellow")
        for finding in findings:
            _show_finding(finding, screen, verbose)
    for result, title in GROUP_TITLES.items():
        groups = [group for group in report.groups if group.first.result == result]
        if groups:
            _heading(title, screen)
        for group in groups:
            _show_group(group, screen, verbose)
    _show_speeds(report, screen)
    if report.waits or report.silences:
        _heading("Long waits and silent ranks, which are no violations:", screen)
    for text in (*map(wait_in_words, report.waits), *map(silence_in_words, report.silences)):
        screen.wrap(escaped(text), 2, 4)
    _heading("Recorded:", screen)
    for line in _servers(report, verbose):
        screen.wrap(escaped(line), 2, 4)
    _heading("Not checked:", screen)
    for text in dict.fromkeys((*report.missing, *report.incomplete, *report.unchecked)):
        screen.wrap(escaped(text), 2, 4)
    screen.say()
    is_fine = report.verdict == "holds"
    has_flaws = report.suffered or report.slowdowns
    screen.say(_verdict(report), ("yellow" if has_flaws else "green") if is_fine else "red")


def _show_outages(report: Report, screen: Screen) -> None:
    if report.outages:
        _heading("Outages, in which the requests of a live pair got no KV:", screen, "red")
    explained = {group.first.cause for group in report.groups if group.first.result != "abandoned"}
    for outage in report.outages:
        screen.wrap(escaped(_outage(outage)), 2, 4)
        known = known_messages().get(outage.cause)
        if known and outage.cause not in explained:
            explained.add(outage.cause)
            for line in (f"likely cause: {known.name}: {known.means}", *_advice(known)):
                screen.wrap(line, 4, 6)


def _show_speeds(report: Report, screen: Screen) -> None:
    if report.slowdowns:
        _heading("Slow pairs, which are no violations:", screen, "yellow")
    for slowdown in report.slowdowns:
        screen.wrap(escaped(_slowdown(slowdown)), 2, 4)
    if report.speeds:
        _heading("Transfers, as medians; the queues include prefill's forward pass:", screen)
        slowest = sorted(report.speeds, key=lambda speed: -(speed.transfer_s.quantile(0.5) or 0))
        screen.table(COLUMNS, list(map(_row, slowest)), right=COLUMNS[1:])


def _slowdown(slowdown: Slowdown) -> str:
    state = "it goes on" if slowdown.is_ongoing else "one of the two has stopped"
    if slowdown.recovered:
        state = f"it was quick again at {local_time(slowdown.recovered.wall_s)}"
    return (
        f"since {local_time(slowdown.first.ended.wall_s)}, {slowdown_in_words(slowdown)} "
        f"({plural(slowdown.times_s.count, 'request')}); {state}"
    )


def _row(speed: Speed) -> list[str]:
    tokens, size_bytes = speed.tokens.quantile(0.5), speed.size_bytes.quantile(0.5)
    times = (speed.transfer_s, speed.queue_s)
    return [
        f"  {speed.prefill.engine} to {speed.decode.engine}",
        f"{speed.transfer_s.count:,}",
        "-" if tokens is None else f"{tokens:,.0f}",
        "-" if size_bytes is None else f"{size_bytes / 1e6:,.2f} MB",
        *(duration_in_words(each.quantile(share)) for each in times for share in (0.5, 0.99)),
    ]


def _heading(title: str, screen: Screen, style: str | None = None) -> None:
    screen.say()
    screen.say(title, style)


def requests_in_words(report: Report) -> str:
    """Say what has happened to the requests."""
    counts = report.requests
    parts = [
        f"{counts['moved']:,} moved KV",
        f"{counts['failed']:,} failed",
        f"{counts['abandoned']:,} abandoned by their client"
        + (f" ({report.hung:,} after waiting for KV in vain)" if report.hung else ""),
        f"{counts['unread']:,} never read",
    ]
    if counts["recomputed"]:
        parts.append(f"{counts['recomputed']:,} computed again by decode")
    if counts["cached"]:
        parts.append(f"{counts['cached']:,} needed no KV")
    if report.still_open:
        parts.append(f"{report.still_open:,} still open")
    since = "" if report.since is None else f" since {local_time(report.since)}"
    total = plural(sum(counts.values()) + report.still_open, "request")
    return f"{total}{since}: {', '.join(parts)}"


def _period(began_s: float, ended_s: float) -> str:
    began, ended = local_time(began_s), local_time(ended_s)
    if began == ended:
        return f"at {began}"
    day, _, _ = began.partition(" ")
    return f"from {began} to {ended.removeprefix(f'{day} ')}"


def _outage(outage: Outage) -> str:
    state = "it goes on" if outage.is_ongoing else "one of the two has stopped"
    if outage.recovered:
        state = f"it served again at {local_time(outage.recovered.wall_s)}"
    return (
        f"{pair_in_words(outage.first.prefill, outage.first.decode)}: "
        f"{plural(outage.causes.total(), 'request')} "
        f"{_period(outage.first.ended.wall_s, outage.latest.ended.wall_s)}, "
        f"with {', '.join(outage.ranked_causes[:3])}; {state}"
    )


def _show_group(group: Group, screen: Screen, verbose: bool) -> None:
    first = group.first
    period = _period(first.ended.wall_s, group.latest.ended.wall_s)
    pair = pair_in_words(first.prefill, first.decode)
    screen.wrap(escaped(f"{plural(group.count, 'request')} of {pair}, {period}"), 2, 4)
    known = group.explanation
    lines = []
    if first.cause != ABORTED:
        lines.append(f"cause: {first.cause}" + (f": {known.means}" if known else ""))
    if first.message:
        lines.append(f"{_place(first.ended)} said: {first.message}")
    if known and first.result != "abandoned":
        lines += _advice(known)
    for line in lines:
        screen.wrap(escaped(line), 4, 6)
    shown = group.requests if verbose else group.requests[:SHOWN_FAILURES]
    labels = [
        f"{each.id} on {_place(each.ended)} at {local_time(each.ended.wall_s)}" for each in shown
    ]
    _show_requests(labels, group.count, screen, verbose)


def _advice(known: LogMessage) -> list[str]:
    lines = [f"look at: {known.look_at}"]
    lines += [f"remedy: {known.remedy}"] if known.remedy else []
    lines += [f"known race: kvpoll reproduce {known.race}"] if known.race else []
    return lines


def _place(moment: Moment) -> str:
    host = moment.rank.header.host
    return f"{moment.rank.name} ({host})" if host else moment.rank.name


def _show_requests(labels: Sequence[str], count: int, screen: Screen, verbose: bool) -> None:
    for label in labels:
        screen.say(escaped(f"    {label}"))
    if 0 < len(labels) < count:
        how = "--since lists later ones" if verbose else "--verbose lists them"
        screen.say(f"    and {count - len(labels):,} more; {how}")


def _show_finding(finding: Finding, screen: Screen, verbose: bool) -> None:
    kind = finding.kind
    count = plural(finding.count, "request" if finding.requests else "time")
    screen.wrap(f"{count}: {kind.title} ({INVARIANTS[kind.invariant].label})", 2, 4)
    shown = finding.requests if verbose else finding.requests[:SHOWN_IDS]
    labels = [f"{request.label} on {request.node}" for request in shown]
    _show_requests(labels, finding.count, screen, verbose)
    first = f"first, on {_place(finding.began)} at {local_time(finding.began.wall_s)}"
    screen.wrap(escaped(f"{first}: {finding.example}"), 4, 6)
    if kind.race:
        screen.say(f"    known race: kvpoll reproduce {kind.race}")
    if kind.known_as:
        screen.wrap(f"known as {kind.known_as}", 4, 6)


def _servers(report: Report, verbose: bool) -> list[str]:
    """Describe each server with the period in which all of its ranks are recorded."""
    by_server: dict[str, list[Rank]] = {}
    for rank in sorted(report.current, key=lambda rank: (rank.role != "prefill", rank.name)):
        by_server.setdefault(rank.name if verbose else rank.engine, []).append(rank)
    lines = []
    for server, ranks in by_server.items():
        header = ranks[0].header
        starts_s, ends_s = zip(*map(period_of, ranks), strict=True)
        lines.append(
            f"{server}: {header.engine} with {header.connector} at {header.server}, "
            f"{plural(len(ranks), 'rank')}, {_period(max(starts_s), min(ends_s))}"
        )
    return lines


def _verdict(report: Report) -> str:
    parts = []
    if report.wrong_kv:
        parts.append(f"{plural(len(report.wrong_kv), 'request')} may have got wrong KV")
    elif report.exposed:
        parts.append(f"wrong KV cannot be ruled out for {plural(len(report.exposed), 'request')}")
    elif report.findings:
        parts.append("no request got wrong KV that the watcher can see, but rules were broken")
    if report.outages:
        parts.append(plural(len(report.outages), "outage"))
    if not parts:
        until = f" up to {local_time(report.until.wall_s)}" if report.until else ""
        holds = f"no outage, and no invariant broke{until}"
        parts.append(f"no verdict: see what was not checked{until}" if report.missing else holds)
    counts = [f"{plural(report.moved, 'request')} moved KV"]
    if report.requests["failed"]:
        counts.append(f"{report.requests['failed']:,} failed")
    if report.requests["unread"]:
        counts.append(f"{report.requests['unread']:,} never read")
    if report.requests["recomputed"]:
        counts.append(f"{report.requests['recomputed']:,} computed again")
    if report.hung:
        counts.append(f"{report.hung:,} left after waiting in vain")
    if slow := sum(bool(speed.slowdowns) for speed in report.speeds):
        counts.append(plural(slow, "slow pair"))
    return f"{'; '.join(parts)} ({', '.join(counts)})"
