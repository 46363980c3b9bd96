"""The cells of the matrix that gate a commit. `make matrix-sample` records their results."""

import json
from pathlib import Path

from tools.matrix.matrix import Task, perform

RECORDED = Path(__file__).with_suffix(".json")

QUICK_CELLS = [
    Task("explored", "one-room-small", "reference"),
    Task("explored", "shared-room-small", "reference"),
    Task("explored", "two-rooms-small", "reference"),
    Task("explored", "dp-plain-replicas", "reference"),
    Task("explored", "drain", "reference"),
    Task("explored", "chunks", "reference", adapter="vllm"),
    Task("explored", "shared-room-small", "reference", adapter="sglang"),
    Task("explored", "lost-message", "reference", adapter="sglang"),
    Task("explored", "one-room-small", "sglang-0.5.23"),
    Task("run", "sglang-24772", "before-sglang-24772"),
    Task("run", "sglang-26912", "before-sglang-27028"),
]
SLOW_CELLS = [
    Task("explored", "shared-room-small", "sglang-0.5.23"),
    Task("explored", "write-unsettled", "reference", transport="nixl"),
    Task("explored", "notices", "reference"),
    Task("explored", "peer-restart-small", "reference"),
    Task("explored", "prefill-first", "reference"),
    Task("explored", "false-suspicion", "reference"),
    Task("explored", "write-unsettled", "reference"),
    Task("explored", "next-attempt", "reference"),
    Task("explored", "tp-small", "reference"),
    Task("explored", "decode-pipeline", "reference"),
    Task("explored", "clock-tombstones", "reference"),
    Task("explored", "any-call", "reference"),
    Task("explored", "stale-resume", "reference"),
]


def counts_and_verdicts(result):
    """The parts of a cell that only a change of behaviour changes. Its time and its wording are
    left out.
    """
    compared = {
        key: result.get(key) for key in ("states", "whole", "broken", "not_played", "judged")
    }
    compared["unjudged"] = sorted(result.get("unjudged", ()))
    return compared


def name_of(task):
    return " ".join(filter(None, task))


def recorded(task):
    return json.loads(RECORDED.read_text(encoding="utf-8"))[name_of(task)]


def record():
    results = {}
    for task in (*QUICK_CELLS, *SLOW_CELLS):
        print(name_of(task), flush=True)
        results[name_of(task)] = counts_and_verdicts(perform(task))
    # One line for each cell keeps a diff readable.
    lines = [f" {json.dumps(name)}: {json.dumps(cell)}" for name, cell in results.items()]
    RECORDED.write_text("{\n" + ",\n".join(lines) + "\n}\n", encoding="utf-8")


if __name__ == "__main__":
    record()
