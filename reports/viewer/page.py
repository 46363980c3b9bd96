"""Packs one or two runs, the scripts and the style sheet into a single HTML file.

Text from a trace reaches the page in two ways only: inside the gzipped, base64-encoded data, which
the scripts put into text nodes, and HTML-escaped in the title and the summary. The content security
policy allows the page's own script and no network access.
"""

from __future__ import annotations

import base64
import gzip
import hashlib
import json
from collections import defaultdict
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from html import escape
from pathlib import Path
from string import Template
from typing import Any, Final, NamedTuple

from kvpoll.reports.drawing import palette
from kvpoll.reports.drawing.timeline import Timeline
from kvpoll.reports.viewer import wording
from kvpoll.reports.viewer.leads import leads_of
from kvpoll.reports.viewer.story import REGISTRATION, Story
from kvpoll.reports.viewer.tally import Tally, tally_of
from kvpoll.sim.campaigns.causes import Cause
from kvpoll.sim.outcomes.cause_text import Paragraph, paragraph_of
from kvpoll.sim.outcomes.results import by_importance
from kvpoll.sim.outcomes.symptoms import symptom
from kvpoll.spec import trace
from kvpoll.spec.defects import Defect
from kvpoll.spec.evidence.rendering import Remark
from kvpoll.spec.invariants import INVARIANTS, Invariant
from kvpoll.spec.invariants.catalogue import Severity, with_severity
from kvpoll.spec.protocol import Profile
from kvpoll.spec.rows import IGNORED, Row
from kvpoll.spec.tables import Key
from kvpoll.spec.trace import Pair

ASSETS: Final = Path(__file__).parent
SCRIPTS: Final = (
    "model.js", "lanes.js", "detail.js", "pane.js", "overview.js", "story.js", "address.js",
    "main.js",
)  # fmt: skip

FAULTS: Final = (trace.FaultBegan, trace.FaultEnded, trace.NodeStopped, trace.Healed)
TROUBLE: Final = (
    trace.IllegalFactRaised,
    trace.LoopStopped,
    trace.Lost,
    trace.GivenUp,
    trace.Overwritten,
    trace.Misread,
)
ROUTINE: Final = (
    trace.CollectiveEntered, trace.Queued, trace.HealthReported, trace.Marked, trace.Stalled,
    trace.Computed, trace.Addressed, trace.Surveyed,
)  # fmt: skip


@dataclass(frozen=True)
class Shown:
    """One run on the page.

    name: its heading, usually the profile's name. profile: None if it is not known. notices: what
    the reader must know, such as a truncation. rows, unexplained: by event index, the table rows
    that a step took, or why there are none.
    is_shrunk: every request plays a part in the violation, so all are shown at first, unless
    ``leaked`` names the rooms of a leak.
    about: the invariants that the scenario is about, the most important first.
    causes: what experiments have shown about the violations.
    tally: how the requests have ended, if the timeline may have only a part of them.
    suffering: the event of a request that has failed or hung, and a sentence about it, if the page
    is about that and not about a violation.
    started: the wall clock at time 0, in seconds since 1970. hosts: by node. Both if known.
    """

    name: str
    timeline: Timeline
    profile: Profile | None = None
    notices: Sequence[str] = ()
    rows: Mapping[int, Sequence[tuple[Key, Row]]] = field(default_factory=dict)
    unexplained: Mapping[int, str] = field(default_factory=dict)
    invariants: Mapping[str, Invariant] = field(default_factory=lambda: INVARIANTS)
    is_shrunk: bool = False
    leaked: Sequence[object] = ()
    about: Sequence[str] = ()
    causes: Sequence[Cause] = ()
    tally: Tally | None = None
    suffering: tuple[int, str] | None = None
    started: float | None = None
    hosts: Mapping[str, str] = field(default_factory=dict)

    @cached_property
    def story(self) -> Story:
        """The turning points of the run."""
        return Story(self.timeline)

    @cached_property
    def first_violations(self) -> dict[str, int]:
        """Maps each broken invariant to the index of its first violation, in order of time."""
        first: dict[str, int] = {}
        for index, event in enumerate(self.timeline.events):
            if isinstance(event, trace.Violated):
                first.setdefault(event.invariant, index)
        return first

    @cached_property
    def main_violation(self) -> int | None:
        """The index of the violation at which the page opens, if there is any."""
        ranked = by_importance(list(self.first_violations), self.about)
        return self.first_violations[ranked[0]] if ranked else None

    @property
    def focus(self) -> Pair | None:
        """The request of the main violation, or else the one that the timeline suggests."""
        blamed = None if self.main_violation is None else self.timeline.blamed[self.main_violation]
        suffering = self.timeline.pairs[self.suffering[0]] if self.suffering else None
        return blamed or suffering or self.timeline.focus

    def blamed_for(self, defect: Defect) -> tuple[str, ...]:
        """Return the broken invariants that a defect has caused, or may have.

        An experiment overrules what the defect declares. One that declares nothing may break any.
        """
        culprits = {cause.invariant: cause.culprits for cause in self.causes}
        blamed = []
        for invariant in self.first_violations:
            if invariant in culprits:
                is_blamed = defect.name in culprits[invariant]
            else:
                is_blamed = invariant in defect.breaks or not defect.breaks
            if is_blamed:
                blamed.append(invariant)
        return tuple(blamed)

    @property
    def main_cause(self) -> Paragraph | None:
        """The cause of the main violation in words, if it is known."""
        if self.main_violation is None:
            return None
        return self.cause_of(self.timeline.events[self.main_violation].invariant)

    def cause_of(self, invariant: str) -> Paragraph | None:
        """Return the cause of an invariant's violation in words, if it is known."""
        for cause in self.causes:
            if cause.invariant == invariant:
                return paragraph_of(cause)
        return None

    @property
    def losses(self) -> str:
        """A sentence on how many requests failed, or "" if the headline tells that."""
        if self.headline()[0] is None:
            return ""
        return (self.tally or tally_of(self.timeline.events)).sentence()

    def headline(self) -> tuple[int | None, str]:
        """The index of the ``suffering``, else of the main violation, else of the first unexplained
        step, else None; and a sentence about it.
        """
        events = self.timeline.events
        if self.suffering:
            return self.suffering
        if self.main_violation is not None:
            event = events[self.main_violation]
            what = symptom(event.invariant, self.invariants)
            where = "" if event.node == "R" else f" on {event.node}"
            sentence = f"{what[0].upper()}{what[1:]}{where}: {self.evidence(event)}."
            return self.main_violation, sentence
        for index, why in self.unexplained.items():
            return (
                index,
                f"{self.name} does not explain {events[index].fact} on {events[index].node}: "
                f"{why}.",
            )
        results = [event.ok for event in events if isinstance(event, trace.Resulted)]
        has_request = any(isinstance(event, trace.Admitted | trace.Stepped) for event in events)
        if not results and not has_request:
            return None, "There is no request to check."
        served = f"; {sum(results):,} of {len(results):,} requests succeed" if results else ""
        where = f" in these {len(events):,} events" if self.notices else ""
        return None, f"No invariant is violated{where}{served}."

    def evidence(self, event: trace.Violated) -> str:
        """Return what a violation saw, with the request names of the rest of the page."""
        pulls = self.profile is not None and self.profile["transfer"] == "pull"
        return event.evidence.plain(self.timeline.names, pulls=pulls)


def html(
    runs: Sequence[Shown],
    title: str,
    *,
    story: str = "",
    command: str = "",
    request: str | None = None,
    by_order: bool = True,
) -> str:
    """The whole page. The same runs give the same text.

    command: what makes this page again. request: the name of the request to open with, if not the
    run's own focus.
    """
    data = {
        "title": title,
        "story": " ".join(story.split()),
        "command": command,
        "request": request,
        "byOrder": by_order,
        "invariants": {name: each.sentence for name, each in runs[0].invariants.items()},
        "outages": with_severity(Severity.OUTAGE),
        "looks": _looks(runs),
        "runs": [_run(shown, _common_defects(runs)) for shown in runs],
    }
    packed = gzip.compress(
        json.dumps(data, separators=(",", ":")).encode(), compresslevel=6, mtime=0
    )
    script = "\n".join(['"use strict";', *map(_asset, SCRIPTS)])
    summary = [f"{shown.name}: {line}" for shown in runs for line in _summary(shown)]
    return Template(_asset("page.html")).substitute(
        title=escape(title),
        summary="".join(f"<p>{escape(line)}</p>" for line in summary),
        style=_asset("page.css"),
        script=script,
        script_hash=base64.b64encode(hashlib.sha256(script.encode()).digest()).decode(),
        data=base64.b64encode(packed).decode(),
    )


def _summary(shown: Shown) -> list[str]:
    """Return what a reader without JavaScript sees of a run."""
    lines = [shown.headline()[1], shown.losses]
    if cause := shown.main_cause:
        lines += [f"{cause.heading}:", *cause.items, *cause.remarks]
    return [line for line in (*lines, *shown.notices) if line]


def _common_defects(runs: Sequence[Shown]) -> set[str]:
    """Return the defects that cannot explain a difference between the runs."""
    names = [{each.name for each in shown.profile.defects} for shown in runs if shown.profile]
    return set.intersection(*names) if names else set()


def _asset(name: str) -> str:
    return (ASSETS / name).read_text(encoding="utf-8")


def _looks(runs: Sequence[Shown]) -> list[list[str]]:
    """[machine, state, fill, text colour, short name] of each state that occurs, in the palette's
    order.
    """
    seen = dict.fromkeys(
        (span.machine, span.state) for shown in runs for span in shown.timeline.spans
    )
    found = []
    for machine, looks in (("poll", palette.POLL_LOOKS), ("lease", palette.LEASE_LOOKS)):
        for state in dict.fromkeys([*looks, *(state for _, state in seen)]):
            if (machine, state) in seen:
                look = looks.get(state) or palette.neutral_look(state)
                found.append([machine, state, look.fill, look.text, look.short])
    return found


class _Table(dict[Hashable, int]):
    """Numbers distinct values in order of first use, so that each is stored once."""

    def __missing__(self, value: Hashable) -> int:
        self[value] = len(self)
        return self[value]


def _run(shown: Shown, common_defects: set[str]) -> dict[str, Any]:
    """One run as model.js reads it. Lanes and requests are referred to by index; -1 is none."""
    timeline = shown.timeline
    events = timeline.events
    lane = {name: index for index, name in enumerate(timeline.roles)}
    request: dict[Pair | None, int] = {
        None: -1,
        **{pair: index for index, pair in enumerate(timeline.names)},
    }
    nodes, notes, details = _Table(), _Table(), _Table()
    micros = [round(event.t * 1e6) for event in events]
    columns = {
        "gap": [after - before for before, after in zip([0, *micros], micros, strict=False)],
        "node": [nodes[event.node] for event in events],
        "request": [request[pair] for pair in timeline.pairs],
        "note": [notes[_note(shown, index)] for index in range(len(events))],
        "detail": [details[_detail(shown, index, common_defects)] for index in range(len(events))],
    }
    first, sentence = shown.headline()
    is_leak = first is not None and getattr(events[first], "invariant", "") == "R1"
    leaked = (name for pair, name in timeline.names.items() if is_leak and pair[0] in shown.leaked)
    return {
        "name": shown.name,
        "opening": {"request": next(leaked, None)} if shown.is_shrunk else None,
        "notices": list(shown.notices),
        "first": first,
        "headline": sentence,
        "losses": shown.losses,
        "cause": cause._asdict() if (cause := shown.main_cause) else None,
        "focus": request.get(shown.focus, -1),
        "blows": shown.story.blows,
        "harm": shown.story.harm,
        "overdue": list(shown.story.overdue.items()),
        "started": shown.started,
        "hosts": dict(shown.hosts),
        "lanes": list(timeline.roles.items()),
        "blamed": {index: request.get(pair, -1) for index, pair in timeline.blamed.items()},
        "leads": leads_of(timeline),
        "unreleased": [
            [lane[node], request[pair]] for node, pair in timeline.unreleased if node in lane
        ],
        "requests": _requests(timeline, request),
        "nodes": [[node, [lane[name] for name in timeline.lanes_of(str(node))]] for node in nodes],
        "events": columns,
        "notes": list(notes),
        "details": list(details),
        **_shapes(shown, lane, request),
    }


def _shapes(shown: Shown, lane: dict[str, int], request: dict[Pair | None, int]) -> dict[str, Any]:
    """Return the bars, arrows and shading of a run, given the indices of its lanes and requests."""
    timeline = shown.timeline
    return {
        "spans": [
            [
                lane[span.node],
                request[span.pair],
                span.machine,
                span.state,
                span.begin,
                span.end - span.begin,
            ]
            for span in timeline.spans
            if span.node in lane
        ],
        "links": [
            [
                link.kind,
                lane[link.source],
                lane[link.target],
                link.begin,
                link.end - link.begin,
                link.outcome,
            ]
            for link in timeline.links
            if link.source in lane and link.target in lane
        ],
        "holds": [
            [
                lane[hold.node],
                request[hold.pair],
                wording.pages_of(hold.pool, hold.pages),
                hold.begin,
                hold.end + hold.is_open - hold.begin,
            ]
            for hold in timeline.holds
            if hold.node in lane
        ],
        "faults": _shading(shown, lane),
    }


def _shading(shown: Shown, lane: dict[str, int]) -> list[list[Any]]:
    """[lanes, first event, length] of each fault while it acts."""
    timeline = shown.timeline
    shaded = [
        ({*each.struck, *each.severed}, each.begin, each.end - each.begin)
        for each in timeline.outages
        if each.begin not in shown.story.armed
    ]
    for index in shown.story.strikes:
        shaded.append(({*timeline.lanes_of(timeline.events[index].node)}, index, 0))
    return [[sorted(lane[name] for name in names), *when] for names, *when in shaded]


def _requests(timeline: Timeline, request: Mapping[Pair | None, int]) -> list[list[Any]]:
    """[name, room, attempt, related requests]. Requests are related by a room, a page or a
    violation.

    The room is text, because JavaScript's numbers have only 53 bits.
    """
    rooms: dict[int, list[Pair]] = defaultdict(list)
    related: dict[Pair | None, list[Pair | None]] = defaultdict(list)
    for pair in timeline.names:
        rooms[pair[0]].append(pair)
    for link, owner in timeline.trespasses:
        related[owner].append(link.pair)
        related[link.pair].append(owner)
    for event in timeline.events:
        if isinstance(event, trace.Violated):
            named = event.evidence.pairs
            related[event.pair] += [
                pair for pair in named if pair != event.pair and pair in request
            ]
    found = []
    for pair, name in timeline.names.items():
        attempts = [other for other in rooms[pair[0]] if abs(other[1] - pair[1]) == 1]
        found.append(
            [
                name,
                str(pair[0]),
                pair[1],
                sorted({request[other] for other in (*related[pair], *attempts)}),
            ]
        )
    return found


class _Note(NamedTuple):
    """What the row of an event shows.

    * invariant: the id of the one that it violates, or "".
    * is_lasting: it matters to every request of its node, also to a much later one.
    * plain_label: the label without the event's part in the story, or "" if it has none.
    """

    type: str
    label: str
    tone: str
    invariant: str
    is_lasting: bool
    plain_label: str


def _note(shown: Shown, index: int) -> _Note:
    event = shown.timeline.events[index]
    if isinstance(event, trace.Violated):
        plain = f"{event.invariant} violated: {shown.evidence(event)}"
    else:
        plain = Remark(wording.label(event)).plain(shown.timeline.names)
    label = shown.story.label(index, plain)
    tone = _tone(shown, index)
    is_lasting = (
        tone in ("fault", "violation")
        or isinstance(event, trace.NodeStarted)
        or getattr(event, "route", "") == REGISTRATION
    )
    invariant = getattr(event, "invariant", "")
    return _Note(
        type(event).__name__, label, tone, invariant, is_lasting, "" if plain == label else plain
    )


def _tone(shown: Shown, index: int) -> str:
    """How an event is drawn. The page hides "routine" events until they are asked for."""
    event, timeline = shown.timeline.events[index], shown.timeline
    if isinstance(event, trace.Violated) or index in shown.unexplained:
        return "violation"
    if index in shown.story.armed:
        return "plain"
    if isinstance(event, FAULTS) or index in shown.story.strikes:
        return "fault"
    if index in shown.story.last_tries or (shown.suffering and index == shown.suffering[0]):
        return "trouble"
    if isinstance(event, TROUBLE) or index in timeline.mismatches or not getattr(event, "ok", True):
        return "trouble"
    is_chatter = isinstance(event, trace.Sent | trace.Delivered) and timeline.pairs[index] is None
    if (
        is_chatter
        or isinstance(event, ROUTINE)
        or (isinstance(event, trace.NodeStarted) and event.t == 0)
    ):
        return "routine"
    return "step" if isinstance(event, trace.Stepped) else "plain"


def _detail(shown: Shown, index: int, common_defects: set[str]) -> Hashable:
    """(facts as heading and value, table rows) of an event."""
    event = shown.timeline.events[index]
    facts, rows = wording.facts(event), shown.rows.get(index)
    if index in shown.unexplained:
        facts = {"Not explained": shown.unexplained[index], **facts}
    elif isinstance(event, trace.Stepped) and not rows:
        unknown = "unknown: the step could not be replayed"
        facts["Table row"] = (
            unknown if rows is None else "none: the event is for another attempt or epoch"
        )
    elif isinstance(event, trace.Violated) and shown.profile:
        if cause := shown.cause_of(event.invariant):
            facts = _cause_facts(cause, is_main=index == shown.main_violation)
        else:
            facts = _suspects(shown.profile, event.invariant, common_defects)
    effective = [(key, row) for key, row in rows or () if row.end != IGNORED] or rows or ()
    return tuple(facts.items()), tuple(_row(shown, event, key, row) for key, row in effective)


def _cause_facts(cause: Paragraph, *, is_main: bool) -> dict[str, str]:
    """Return a violation's cause, of which the main one is above the timeline already."""
    facts = {}
    if not is_main:
        facts["Cause"] = "\n".join([*cause.items, *cause.remarks]) or cause.heading
    if cause.command:
        facts["With only the cause"] = cause.command
    return facts


def _suspects(profile: Profile, invariant: str, common_defects: set[str]) -> dict[str, str]:
    """Return the defects that can break an invariant, first those that the other run lacks.

    This is for a violation without experiments, such as one in a recorded trace.
    """
    own: list[str] = []
    common: list[str] = []
    for defect in profile.defects:
        if invariant in defect.breaks:
            lines = common if defect.name in common_defects else own
            lines.append(f"{defect.name}: {defect.title}")
    groups = {"Untested suspects": common}
    if own:
        groups = {"Untested suspects, only in this run": own, "In both runs": common}
    return {heading: "\n".join(lines) for heading, lines in groups.items() if lines}


def _row(shown: Shown, event: Any, key: Key, row: Row) -> Hashable:
    """(the row as in its file, its comment, file name and line, the defect that added it, the
    invariants for which that defect is blamed).
    """
    profile = shown.profile
    is_pair = profile is not None and key[1] in profile.roles[event.role].leases
    text = f"{key[0]} with {key[1]}{row}" if is_pair else f"{key[1]}: {key[0]}{row}"
    defect = (
        next((each for each in profile.defects if each.name == row.defect), None)
        if profile
        else None
    )
    about = (f"{defect.name}: {defect.title}", shown.blamed_for(defect)) if defect else ("", ())
    return text, row.why, Path(row.place).name, *about
