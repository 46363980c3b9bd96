"""Pins the first release, whose command line differs from what `pin.py` drives. Its own code writes
every file.

    mkdir /tmp/release && git archive 324105f | tar -x -C /tmp/release && pip install joblib
    PYTHONPATH=/tmp/release/src .venv/bin/python tests/compat/pin_324105f.py tests/compat/324105f

`recorded.json` has the flags of each subcommand, the exported names, and what the release made of
each file.
"""

import contextlib
import gzip
import json
import re
import shutil
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import kvpoll

SOURCE = Path(kvpoll.__file__).resolve().parents[2]
VERBS = "list reproduce run campaign replay shrink explore check matrix mutants report demo diagram up serve doctor validate bench"
FACES = (
    "kvpoll",
    "kvpoll.sim",
    "kvpoll.runtime",
    "kvpoll.statemachine",
    "kvpoll.reports",
    "kvpoll.testing",
)

BURSTS = """\
title = "bursts, a labelled expectation with rules, and a trigger on a queue"

[workload]
kind = "bursts"
rate_per_s = 0
burst_rate_per_s = 4
burst_s = 1
period_s = 2
input_tokens = 600
output_tokens = 2

[timing]
hostile_s = 4
probes = 1

[[fault]]
kind = "slow_link"
target = "P0"
trigger = { event = "Queued", node = "P0", queue = "num_prefill_bootstrap_queue_reqs", delta = 1 }
for_s = 2
factor = 2

[[expect]]
profile = "sglang-0.5.23"
label = "with tombstones"
rules = { clear_leaves = "tombstone", waiting_timeout_s = 50 }
"""

LATE = """\
title = "a write fails and lands late, in a page that the next request wants"
topology = { decode = { kv_pages = 1 } }
timing = { hostile_s = 10, probes = 0 }
fault = [{ kind = "write_partial", target = "P0", for_s = 1.4, share = 1.0, settle_s = 3 }]

[workload]
kind = "requests"
requests = [{ at_s = 1.0, input_tokens = 500, output_tokens = 2 }, { at_s = 1.5, input_tokens = 500, output_tokens = 2 }]
"""

EDITS = (
    ("waiting_timeout_s = 120", "waiting_timeout_s = 77"),
    (
        'actions = ["ReleasePages"], when = { release_requires_quiescence = "never" }, defect = ["S1"],',
        'actions = ["ReleasePages"],',
    ),
    ('cause = "transfer_error"', 'cause = "link_down"'),
    (
        "[bounds]",
        '[profile.mine]\ntitle = "mine"\nbase = "reference"\nrules = { success_is_final = "no" }\n\n[bounds]',
    ),
)
"""What a user might have changed in a copy of the spec: a number, the condition of a row, a cause,
a new profile.
"""

RUNS = {
    "holds.jsonl": ["./bursts.toml"],
    "breaks.jsonl": ["sglang-24772", "--profile", "before-sglang-24772"],
    "every-fault.jsonl.gz": ["main", "--minutes", "0.1", "--seed", "1"],
    "labelled.jsonl": ["./bursts.toml", "--profile", "with tombstones"],
}


def old(*words):
    done = subprocess.run(
        [sys.executable, "-P", "-m", "kvpoll", *words], capture_output=True, text=True
    )
    assert done.returncode in (0, 1), (words, done.stderr)
    return json.loads(done.stdout) if "--json" in words else done.stdout


def write_inputs():
    Path("bursts.toml").write_text(BURSTS)
    Path("late.toml").write_text(LATE)
    shutil.copy(SOURCE / "sim/scenarios/sglang-22901.toml", "labels.toml")
    shutil.copytree(SOURCE / "spec/models", "models")
    spec = (SOURCE / "spec/kvpoll.toml").read_text()
    Path("kvpoll.toml.gz").write_bytes(gzip.compress(spec.encode(), mtime=0))
    for before, after in EDITS:
        assert spec.count(before) == 1, before
        spec = spec.replace(before, after)
    return spec


def write_traces():
    found = {}
    for name, words in RUNS.items():
        plain = Path(name.removesuffix(".gz"))
        old("run", *words, "--record", str(plain))
        if name.endswith(".gz"):
            Path(name).write_bytes(gzip.compress(plain.read_bytes(), mtime=0))
            plain.unlink()
    old(
        "explore",
        "one-room-small",
        "--profile",
        "before-sglang-24772",
        "--invariant",
        "S3",
        "--first",
        "--out",
        ".",
    )
    for picture in Path().glob("*.png"):
        picture.unlink()
    for name in (*RUNS, "one-room-small-before-sglang-24772-S3.jsonl"):
        printed = old("validate", name, "--json")
        found[name] = {
            "lines": printed["lines"],
            "steps": printed["steps"],
            "breaks": sorted(each["invariant"] for each in printed["violations"]),
        }
    return found


def write_stores():
    breaking = ["sglang-24772", "--profile", "before-sglang-24772"]
    campaign = old(
        "campaign", *breaking, "--faults", "scenario", "--seeds", "2", "--workers", "1", "--json"
    )
    old("campaign", "happy", "--seeds", "3", "--workers", "1")
    old("run", *breaking, "--seeds", "2", "--jobs", "1", "--out", "seeds")
    old("shrink", *breaking, "--out", "shrunk.toml")
    return {"campaign_keys": sorted(campaign), "summary": old("campaign", "--summary", "--json")}


def pin(release):
    (release / "files").mkdir(parents=True)
    with contextlib.chdir(release / "files"):
        Path("edited.toml").write_text(write_inputs())
        edited = old("run", "./late.toml", "--spec", "edited.toml", "--json")
        Path("edited.toml").unlink()
        recorded = {
            "traces": write_traces(),
            **write_stores(),
            "edits": EDITS,
            "edited": {key: edited[key] for key in ("violations", "failed_by_first_cause")},
        }
    recorded["flags"] = {
        verb: sorted(
            {*re.findall(r"^  (--[\w-]+)|, (--no-\w+)", old(verb, "--help"), re.MULTILINE)}
        )
        for verb in VERBS.split()
    }
    recorded["flags"] = {
        verb: ["".join(each) for each in flags] for verb, flags in recorded["flags"].items()
    }
    recorded["names"] = {name: import_module(name).__all__ for name in FACES}
    lines = ",\n".join(f"{json.dumps(key)}: {json.dumps(value)}" for key, value in recorded.items())
    (release / "recorded.json").write_text(f"{{\n{lines}\n}}\n")


if __name__ == "__main__":
    if len(sys.argv) != 2 or Path(__file__).resolve().is_relative_to(SOURCE):
        sys.exit(__doc__)
    pin(Path(sys.argv[1]).resolve())
