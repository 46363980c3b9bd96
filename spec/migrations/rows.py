"""Brings a stored defect up to date with the rows that were edited after it was written.

``superseded.toml`` declares each edit. A defect that quotes only today's rows is left as it is.

* One row has changed, or was split. The defect removes all of its successors. What it puts in
  their place gets both changes, its own and the edit. Where they conflict, its own stays.
* Rows were removed or merged. The defect has no row of today to change, so it gets the old ones
  back and changes those.
"""

from __future__ import annotations

import difflib
from collections.abc import Iterable, Iterator, Sequence
from typing import TypeVar

from kvpoll.spec.edits import Edit, has_row, outdated_cells
from kvpoll.spec.rows import IGNORED, POSITION, Line, Row
from kvpoll.spec.tables import Key, Role, always_matches, keys_of

Word = TypeVar("Word")


def migrated(
    lines: Sequence[tuple[str, Line]], role: Role, edits: Sequence[Edit]
) -> list[tuple[str, Line]]:
    """Return a defect's lines for one role, each with its fact, so that they fit today's rows."""
    outdated = outdated_cells(lines, role)
    # An edit may treat the states of a line differently, so each cell gets lines of its own.
    by_cell: dict[tuple[str, Key], list[Line]] = {}
    for trigger, line in lines:
        for cell in keys_of(line, trigger):
            state, lease = cell
            single = line._replace(states=(state,), leases=(lease,) if line.leases else ())
            by_cell.setdefault((trigger, cell), []).append(single)

    result = []
    for (trigger, cell), own in by_cell.items():
        for edit in edits:
            if cell in outdated and (edit.role, edit.cell) == (role.name, cell):
                own = _after(edit, own)
        result += [(trigger, line) for line in own]
    return result


def _after(edit: Edit, lines: list[Line]) -> list[Line]:
    """Rewrite the lines of one cell for one edit."""
    lines = [_moved(line, edit) if line.sign == POSITION else line for line in lines]
    quotes = [line for line in lines if line.sign == "-" and has_row(edit.was, line.row)]
    if all(has_row(edit.now, line.row) for line in quotes):
        return lines
    if len(edit.was) == 1 and edit.now:
        return list(_following(edit, lines))

    first = quotes[0]
    position = first._replace(sign=POSITION, row=edit.below or first.row)
    undo = _removals(edit.now, first) or [position]
    undo += [first._replace(sign="+", row=row) for row in edit.was]
    index = lines.index(first)
    return lines[:index] + undo + lines[index:]


def _moved(position: Line, edit: Edit) -> Line:
    """Let a position follow an edit of the row that marks it."""
    successor = edit.now[0] if edit.now else edit.below
    if successor is not None and has_row(edit.was, position.row):
        return position._replace(row=successor)
    return position


def _removals(rows: Iterable[Row], quote: Line) -> list[Line]:
    """Return lines that remove these rows. An error in them points to the defect's own line."""
    return [quote._replace(row=row._replace(place=quote.row.place)) for row in rows]


def _following(edit: Edit, lines: list[Line]) -> Iterator[Line]:
    """Rewrite the lines that remove or replace the one row which an edit has changed."""
    [was] = edit.was
    removed: list[Row] = []
    for line in lines:
        if line.sign == "-":
            removed.append(line.row)
            yield from _removals(edit.now, line) if line.row.does(was) else [line]
        elif _replaces(line.row, was, removed):
            yield from (line._replace(row=row) for row in _successors(was, edit.now, line.row))
        else:
            yield line


def _replaces(added: Row, was: Row, removed: list[Row]) -> bool:
    """Return whether an added row stands for ``was``.

    It stands for the removed row that has the same guards, or else for the last removed one.
    """
    if not added.defect:  # It marks a position, or an earlier edit has put it back.
        return False
    candidates = [row for row in removed if row.guards == added.guards] or removed
    return bool(candidates) and candidates[-1].does(was)


def _successors(was: Row, now: tuple[Row, ...], own: Row) -> list[Row]:
    """Return the rows that take the place of ``own``, which is a defect's version of ``was``."""
    rows = []
    for part in now:
        guards = _merged(was.guards, part.guards, own.guards)
        can_hold = not any(f"not {guard}" in guards for guard in guards)
        if can_hold:
            rows.append(_with_effects(was, part, own)._replace(guards=guards))
    if not rows:
        return [own]

    # Otherwise the merged guards would hide the rows below, or leave the fact without a row.
    *others, last = rows
    keeps_shape = not always_matches(tuple(others)) and bool(last.guards) == bool(own.guards)
    return rows if keeps_shape else [own]


def _with_effects(was: Row, now: Row, own: Row) -> Row:
    """Give ``own`` what the edit has changed after the guards, unless the two conflict."""
    keeps_effects = own._replace(guards=was.guards).does(was)
    if keeps_effects:
        return now._replace(why=own.why, place=own.place, defect=own.defect)

    # The effects of a row suit its target, so they are not mixed across different targets.
    has_other_target = was.to not in (now.to, own.to) and now.to != own.to
    if has_other_target or was.end or now.end or own.end:
        return own
    row = own._replace(
        to=now.to if own.to == was.to else own.to,
        cause=now.cause if own.cause == was.cause else own.cause,
        updates=_merged(was.updates, now.updates, own.updates),
        actions=_merged(was.actions, now.actions, own.actions),
    )
    has_effect = row.to or row.cause or row.updates or row.actions
    return row if has_effect else row._replace(end=IGNORED)


def _merged(
    was: tuple[Word, ...], now: tuple[Word, ...], own: tuple[Word, ...]
) -> tuple[Word, ...]:
    """Apply the change from ``was`` to ``now`` to a defect's list of guards, updates or actions."""
    if own == was:
        return now
    words = list(own)
    for old, new in _changes(was, now):
        # A defect that leaves a word out also leaves out the word that has replaced it.
        if new and any(word not in own for word in old):
            continue
        for word in new:
            later = [each for each in (*old, *now[now.index(word) :]) if each in words]
            if word not in words:
                words.insert(words.index(later[0]) if later else len(words), word)
        words = [word for word in words if word not in old]
    return tuple(words)


def _changes(
    was: tuple[Word, ...], now: tuple[Word, ...]
) -> Iterator[tuple[list[Word], list[Word]]]:
    """Yield the words that an edit has removed, with those that it has put in their place."""
    matcher = difflib.SequenceMatcher(a=was, b=now)
    for _, was_start, was_end, now_start, now_end in matcher.get_opcodes():
        old = [word for word in was[was_start:was_end] if word not in now]
        new = [word for word in now[now_start:now_end] if word not in was]
        if len(old) == len(new):
            yield from (([gone], [added]) for gone, added in zip(old, new, strict=True))
        else:
            yield old, new
