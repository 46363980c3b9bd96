"""Edits copies of the watcher's recordings."""

import json


def copy_with_skew(folder, target, **skew_s):
    """Copy recordings as if the wall clock of each role had been ahead by so many seconds."""
    target.mkdir(exist_ok=True)
    for path in folder.glob("*.jsonl"):
        first, _, rest = path.read_text().partition("\n")
        header = json.loads(first)
        header["started"] += skew_s.get(header["role"], 0.0)
        (target / path.name).write_text(f"{json.dumps(header)}\n{rest}")
