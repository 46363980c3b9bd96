"""What differs between the two trees' runs of one case.

Events are never compared, because a harmless change alters most of them.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterator, Sequence
from typing import Final, Literal, NamedTuple

from kvpoll.fuzzing.case import Case
from kvpoll.fuzzing.checks.sources import without_line
from kvpoll.fuzzing.comparing.hunks import Hunk
from kvpoll.fuzzing.comparing.renames import Shown, is_renamed, shown_in
from kvpoll.fuzzing.comparing.side import Seen, refused_run
from kvpoll.fuzzing.playing.behaviour import Behaviour
from kvpoll.fuzzing.playing.router import Ending
from kvpoll.spec.invariants import INVARIANTS

Kind = Literal["new", "gone", "refused", "result", "cause", "wait", "held", "renamed"]
"""The most important first."""

CHANGE_MIN_S: Final = 1.0
CHANGE_MIN_SHARE: Final = 0.1
"""A time has changed if it differs by both. An idle cluster's clock moves in steps of that size."""

_VARYING: Final = re.compile(r"\b(?=\w*\d)[\da-f]{6,}\b|\d+(\.\d+)?")
"""The ids and numbers in the cause of a failure."""

ABSENT: Final = "no such violation"


class Change(NamedTuple):
    """One difference. ``kind`` and ``what`` identify it in other cases; the rest is of this one."""

    kind: Kind
    what: str
    before: str
    after: str

    @property
    def key(self) -> tuple[Kind, str]:
        return self.kind, self.what


def changes_between(case: Case, old: Seen, new: Seen, hunks: Sequence[Hunk]) -> list[Change]:
    """Return what differs. Where the violations do, the rest is their effect and is left out."""
    if new.refusal:
        return [] if old.refusal else [_refused(case, new)]
    changes = list(_of_violations(old, new, hunks))
    if old.refusal:
        what = f"the new tree runs what the old one refuses: {_plain(old.refusal.reason)}"
        changes = [change._replace(before="it refuses the deployment") for change in changes]
        return [*changes, Change("refused", what, old.refusal.reason, "it runs")]
    if old.unfired != new.unfired:
        # The runs had different faults. That can expose a violation, but does not show a fix.
        return [change for change in changes if change.kind != "gone"]
    if old.behaviour and new.behaviour and all(change.kind == "renamed" for change in changes):
        changes += _of_behaviour(old.behaviour, new.behaviour)
    return changes


def _refused(case: Case, new: Seen) -> Change:
    assert new.refusal is not None
    reason = new.refusal.reason
    if new.is_unsupported or new.refusal.is_gap:
        what = f"only the old tree could be tested: {_plain(reason)}"
        return Change("refused", what, "it runs", reason)
    (shown,) = shown_in(refused_run(case, new.refusal).violations).values()
    return Change("new", name_of(shown), "the deployment starts", _text_of(shown))


def _of_violations(old: Seen, new: Seen, hunks: Sequence[Hunk]) -> Iterator[Change]:
    were, are = shown_in(old.violations), shown_in(new.violations)
    gone = [shown for symptom, shown in were.items() if symptom not in are]
    for shown in (shown for symptom, shown in are.items() if symptom not in were):
        earlier = next((other for other in gone if is_renamed(other, shown, hunks)), None)
        if earlier:
            gone.remove(earlier)
            yield renamed(earlier, shown)
        else:
            yield Change("new", name_of(shown), ABSENT, _text_of(shown))
    for shown in gone:
        yield Change("gone", name_of(shown), _text_of(shown), ABSENT)


def renamed(old: Shown, new: Shown) -> Change:
    """Return the change for a violation that both trees have."""
    return Change("renamed", name_of(new), _text_of(old), _text_of(new))


def name_of(shown: Shown) -> str:
    """Name a symptom."""
    invariant, key = shown.symptom
    return f"{invariant} {INVARIANTS[invariant].name}, {key}".removesuffix(", ")


def _text_of(shown: Shown) -> str:
    return f"{shown.violated.node}: {shown.violated.text}"


def _of_behaviour(old: Behaviour, new: Behaviour) -> Iterator[Change]:
    has_ended_alike = True
    for leg, was in old.endings.items():
        (room, _), side = leg
        now = new.endings.get(leg)
        if now is None:
            continue
        texts = [f"room {room} on {side}: {_in_words(ending)}" for ending in (was, now)]
        if _result(was) != _result(now):
            has_ended_alike = False
            yield Change("result", f"{side}: {_result(now)} instead of {_result(was)}", *texts)
            continue
        if _plain(was.cause or "") != _plain(now.cause or ""):
            yield Change("cause", f"{side} fails with: {_plain(now.cause or '')}", *texts)
        if how := _how_changed(was.after_s, now.after_s):
            has_ended_alike = False
            verb = "serves" if now.cause is None else "fails"
            yield Change("wait", f"{side} {verb} a request {how}", *texts)
        elif how := _how_changed(old.held_s.get(leg), new.held_s.get(leg)):
            times = (
                f"room {room} on {side}: released after {b.held_s[leg]:.1f} s" for b in (old, new)
            )
            yield Change("held", f"{side} releases a request's pages {how}", *times)
    if has_ended_alike and (how := _how_changed(old.cleanup_s, new.cleanup_s)):
        times = (f"empty {b.cleanup_s:.1f} s after the last answer" for b in (old, new))
        yield Change("held", f"the pools and tables are empty {how}", *times)


def _result(ending: Ending) -> str:
    if ending.after_s == math.inf:
        return "unanswered"
    return "served" if ending.cause is None else "failed"


def _in_words(ending: Ending) -> str:
    after = "" if ending.after_s == math.inf else f" after {ending.after_s:.1f} s"
    return _result(ending) + after + (f" ({ending.cause})" if ending.cause else "")


def _how_changed(old_s: float | None, new_s: float | None) -> str:
    """Return "later", "sooner", or "" for times that are alike or unknown."""
    if old_s is None or new_s is None:
        return ""
    if math.isclose(old_s, new_s, rel_tol=CHANGE_MIN_SHARE, abs_tol=CHANGE_MIN_S):
        return ""
    return "later" if new_s > old_s else "sooner"


def _plain(text: str) -> str:
    return _VARYING.sub("N", without_line(text))
