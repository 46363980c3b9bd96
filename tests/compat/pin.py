"""Pins a release: its own code writes the files and the interface snapshot that later versions are
tested against.

    mkdir /tmp/release && git archive COMMIT | tar -x -C /tmp/release
    PYTHONPATH=/tmp/release/src:tests .venv/bin/python tests/compat/pin.py tests/compat/COMMIT

Programs that already are in COMMIT/programs are kept. Put one there first for each documented
feature that the examples do not use; those of the previous release serve if they follow the manual.
Likewise, put findings, files of known findings and corpora of a new format into COMMIT/files, as
finding-*.jsonl, known-*.json and corpus-*.json; writing them needs an engine.

Then delete `programs/` and `interface.json` of the previous release. The stored files of a pinned
release are never changed.
"""

from __future__ import annotations

import contextlib
import json
import re
import shutil
import sys
import tempfile
from pathlib import Path
from typing import Any
from unittest import mock

import snapshot
from snapshot import LIMIT_S, run_json

import kvpoll

SOURCE = Path(kvpoll.__file__).resolve().parents[2]

DEFECTS = {
    "adds-a-row.toml": ("set-up-overwrites-failed", "sglang-24772", "after-sglang-24772"),
    "removes-a-row.toml": ("ready-after-enough-puts", "bootstrap-double-put", "reference"),
    "sets-a-number.toml": ("one-attempt-to-register", "sglang-25125", "after-sglang-25125"),
    "sets-a-decision.toml": ("dp-conflict-is-unchecked", "sglang-22901", "reference"),
    "needs-another.toml": (
        "early-abort-is-forgotten",
        "retry-reaches-decode-first",
        "reference+router-waits-for-both-legs",
    ),
}
"""Defect files, as a user would derive them: the shipped defect that is copied, and a scenario and
profile to run it in.
"""

COUNTEREXAMPLES = {
    "counterexample-setup.toml": (
        "S3",
        "one-room-small --profile before-sglang-24772 --states 2000",
    ),
    "counterexample-cleared-room.toml": (
        "S4",
        "one-room-small --profile before-sglang-24772 --states 2000",
    ),
    "counterexample-late-write.toml": (
        "S1",
        "late-write --defect pages-reused-at-once --states 20000",
    ),
    "counterexample-late-start.toml": ("S4", "late-start --profile sglang-1.0.1 --states 3000"),
}

FINDINGS = (
    "fuzz/vllm-pull-window",
    "fuzz/vllm-pull-partner",
    "fuzz/vllm-push-blocks",
    "fuzz/nixl-pipeline",
    "fuzz/pegaflow-logprobs",
    "fuzz/sglang-hicache-optimistic-mamba",
    "fuzz/vllm-pull-chunked",
    "upstream/25125",
)

BRIEF = """\
title = "one request, and a prefill that crashes while decode looks for it"

[workload]
kind = "requests"
requests = [{ at_s = 1.0, input_tokens = 512, output_tokens = 2 }]

[timing]
hostile_s = 10
probes = 1

[[fault]]
kind = "rank_crash"
target = "P0"
trigger = { event = "Answered", node = "D0", route = "GET /route", status = 200 }
for_s = 4
"""

ONE_LINK = """\
[[fault]]
kind = "partition"
target = "P0"
peer = "D0"
at_s = 1.0
for_s = 2
"""


def blocks(page: Path, language: str) -> list[str]:
    return re.findall(
        rf"^```{language}\n(.*?)^```$", page.read_text(encoding="utf-8"), re.MULTILINE | re.DOTALL
    )


def copy_programs(programs: Path) -> None:
    programs.mkdir(parents=True, exist_ok=True)
    shutil.copytree(
        SOURCE / "examples",
        programs,
        dirs_exist_ok=True,
        ignore=shutil.ignore_patterns("*.yml", "__pycache__"),
    )
    pages = {"readme": "README.md", "library": "docs/library.md", "transport": "docs/transports.md"}
    for name, page in pages.items():
        for number, text in enumerate(blocks(SOURCE / page, "python"), 1):
            (programs / f"{name}_{number}.py").write_text(text, encoding="utf-8")


def write_scenarios() -> list[dict[str, Any]]:
    """Scenario files, defect files and counterexamples. Returns how each is run and which
    invariants must then break.
    """
    smallest, every_key = blocks(SOURCE / "docs" / "scenarios.md", "toml")[:2]
    own_defect = blocks(SOURCE / "docs" / "library.md", "toml")[-1]
    texts = {"smallest.toml": smallest, "every-key.toml": every_key, "brief.toml": BRIEF}
    texts["one-link.toml"] = BRIEF.partition("[[fault]]")[0] + ONE_LINK
    mechanisms = blocks(SOURCE / "docs" / "mechanisms.md", "toml")
    texts["mechanism.toml"], texts["link-lag.toml"] = mechanisms
    texts["own-defect.toml"] = own_defect.replace("sglang-0.5.23", "after-sglang-24772").replace(
        "\n\n", f"\n{BRIEF}\n", 1
    )
    for name, text in texts.items():
        Path(name).write_text(text, encoding="utf-8")
    violated = {"own-defect.toml": ["S3"], "mechanism.toml": ["R1"]}
    runs = {name: ([f"./{name}"], violated.get(name, [])) for name in texts}
    shrunk = run_json(
        "shrink", "sglang-24772", "--profile", "before-sglang-24772", "--out", "shrunk.toml"
    )[1]
    runs["shrunk.toml"] = (["./shrunk.toml"], [shrunk["invariant"]])
    for name, (invariant, line) in COUNTEREXAMPLES.items():
        found = run_json("explore", *line.split(), "--out", "explored")[1]
        Path(found["broken"][invariant]["scenario"]).rename(name)
        runs[name] = ([f"./{name}"], [invariant])
    shutil.rmtree("explored")
    late_start = Path("counterexample-late-start.toml").read_text(encoding="utf-8")
    assert " passes: " in late_start
    lone_deadline = late_start.replace(" passes: ", " passes before all others: ")
    Path("lone-deadline.toml").write_text(lone_deadline, encoding="utf-8")
    runs["lone-deadline.toml"] = (["./lone-deadline.toml"], ["S4"])
    for name, (shipped, scenario, profile) in DEFECTS.items():
        shutil.copy(SOURCE / "spec" / "defects" / f"{shipped}.toml", name)
        words = [scenario, "--profile", profile, "--defect", name]
        meant = re.findall(
            r"\w+",
            re.search(r"^breaks = (.*)", Path(name).read_text(encoding="utf-8"), re.MULTILINE)[1],
        )
        runs[name] = (words, sorted(set(meant) & broken(run_json("run", *words)[1])))
    shrunk = run_json("shrink", *runs["needs-another.toml"][0], "--out", "shrunk-needs.toml")[1]
    runs["shrunk-needs.toml"] = (["./shrunk-needs.toml"], [shrunk["invariant"]])
    return [
        {"file": name, "run": words, "breaks": invariants}
        for name, (words, invariants) in runs.items()
    ]


def broken(printed: dict[str, Any]) -> set[str]:
    return {each["invariant"] for each in printed["violations"]}


def write_traces() -> list[dict[str, Any]]:
    """Traces of the simulator and of two endpoints. Returns what `kvpoll validate` reports for
    them.
    """
    run_json("run", "./brief.toml", "--record", "simulator-holds.jsonl")
    run_json("run", "./counterexample-setup.toml", "--record", "simulator-breaks.jsonl")
    run_json("run", "./brief.toml", "--adapter", "sglang", "--record", "simulator-adapter.jsonl")
    run_json("run", "./one-link.toml", "--record", "simulator-link.jsonl")
    record_endpoints()
    sides = ["endpoint-prefill.jsonl", "endpoint-decode.jsonl"]
    found = []
    simulated = [[f"simulator-{name}.jsonl"] for name in ("holds", "breaks", "adapter", "link")]
    for files in (*simulated, sides[:1], sides[1:], sides):
        printed = run_json("validate", *files)[1]
        assert printed["unexplained"] == 0, printed
        counts = {
            "lines": printed["lines"],
            "steps": printed["steps"],
            "notes": len(printed["notes"]),
        }
        found.append({"files": files, **counts, "breaks": sorted(broken(printed))})
    return found


def record_endpoints() -> None:
    """One transfer that succeeds and one that decode aborts."""
    from kvpoll.runtime import (
        BootstrapServer,
        DecodeEndpoint,
        KVPoll,
        Layout,
        PrefillEndpoint,
        Settings,
    )
    from kvpoll.spec.protocol import load

    layout = Layout(
        layers=(0,), pages=4, page_tokens=4, heads=1, head_dim=8, rows=2, weights="test"
    )
    with (
        BootstrapServer(load(), load().profile("reference"), port=0) as server,
        PrefillEndpoint(
            Settings(layout, bootstrap=server.address, trace="endpoint-prefill.jsonl")
        ) as prefill,
        DecodeEndpoint(
            Settings(layout, name="decode0", trace="endpoint-decode.jsonl", skip_checks=["prompt"])
        ) as decode,
    ):
        prefill.wait_registered(LIMIT_S)
        for room in (1, 2):
            source, target = prefill.admit(room), decode.admit(room, server.address)
            target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
            target.publish([room])
            source.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
            source.send([room], last=True) if room == 1 else target.abort()
            if target.wait(timeout_s=LIMIT_S) == KVPoll.Success:
                target.commit()
            for transfer in (source, target):
                transfer.wait(timeout_s=LIMIT_S)
                transfer.release()
                assert transfer.wait_pages_reusable(LIMIT_S)


def write_recordings() -> list[dict[str, Any]]:
    """Folders of the watcher, whose own code records scripted events of both engines. Returns what
    `kvpoll validate` reports for each.
    """
    from support import recordings

    from kvpoll.engines.watch import recording
    from kvpoll.engines.watch.recorder import files

    for name in ("sglang", "vllm", "gap"):
        Path(f"recording-{name}").mkdir()
    recordings.late_write(Path("recording-sglang")).until(45)

    vllm = recordings.VllmStory(Path("recording-vllm"))
    vllm.prefill.at(0.5).leased("warm-up")
    vllm.read(0.6, 0.7, "warm-up", "warm-up", decode=1)
    vllm.prefill.at(1.0).leased("lease")
    vllm.read(1.1, 1.2, "first", "lease")
    vllm.prefill.at(1.2).lease_ended("lease", has_expired=False)
    vllm.read(3.0, 3.1, "retry", "lease", decode=1)
    vllm.prefill.at(4.0).leased("window")
    decode = vllm.decodes[0]
    decode.at(4.1).arrived("unlucky", "p", "window")
    decode.events.reads("unlucky")
    decode.at(4.2).read("unlucky", is_complete=True)
    decode.events.runs("unlucky", recording.UNLOADED_WINDOW, "the block of token 31")
    vllm.until(10)

    with mock.patch.object(files, "FILE_BYTES", 4000):  # so that each rank has several files
        story = recordings.SglangStory(Path("recording-gap"))
        for room in range(1, 7):
            story.serve(room, f"r{room}", room, [1])
            story.release(room + 0.2, room)
            if room == 3:
                story.prefill.at(3.5).gap()
        story.until(8)

    found = []
    for folder in sorted(Path().glob("recording-*")):
        status, printed = run_json("validate", folder.name)
        names = sorted(path.as_posix() for path in folder.iterdir())
        found.append({"folder": folder.name, "files": names, "status": status, "report": printed})
    return found


def write_stores() -> list[dict[str, Any]]:
    """Seed stores of a user's scenario and of a shipped one. Returns the command that
    wrote each.
    """
    stores = {
        "seeds-holds.jsonl": ["./brief.toml"],
        "seeds-breaks.jsonl": ["sglang-24772", "--profile", "before-sglang-24772"],
    }
    for name, words in stores.items():
        run_json("run", *words, "--seeds", "2", "--jobs", "1", "--store", name)
    return [{"file": name, "run": words} for name, words in stores.items()]


def copy_findings() -> list[dict[str, Any]]:
    """Files of `kvpoll fuzz`. Returns the steps of each, and what `kvpoll validate` reports
    for it.
    """
    from kvpoll.fuzzing.case import describe
    from kvpoll.fuzzing.findings.finding import read_case

    for name in FINDINGS:
        recorded = SOURCE / "reports" / "results" / f"{name}.jsonl"
        shutil.copy(recorded, f"finding-{recorded.name}")

    found = []
    for path in sorted(Path().glob("finding-*.jsonl")):
        printed = run_json("validate", path.name)[1]
        steps = len(describe(read_case(path))) - 1
        found.append(
            {
                "file": path.name,
                "steps": steps,
                "lines": printed["lines"],
                "breaks": sorted(broken(printed)),
            }
        )
    return found


def list_known() -> list[dict[str, Any]]:
    """Files of known findings. Returns how many causes the release reads from each."""
    from kvpoll.fuzzing.findings.known import read_known

    return [
        {"file": path.name, "causes": len(read_known(path))}
        for path in sorted(Path().glob("known-*.json"))
    ]


def list_corpora() -> list[dict[str, Any]]:
    """Corpora of the fuzzer. Returns how many cases the release reads from each."""
    from kvpoll.fuzzing.guidance.corpus_file import load_corpus

    return [
        {"file": path.name, "cases": len(load_corpus(path).cases)}
        for path in sorted(Path().glob("corpus-*.json"))
    ]


def list_tables() -> dict[str, Any]:
    """What a defect can quote or use: by role, its rows as in a defect file, and its words."""
    from kvpoll.spec.protocol import load
    from kvpoll.spec.rows import WORDS

    protocol = load()
    found = {}
    for name, role in protocol.roles.items():
        rows: dict[str, list[str]] = {}
        for trigger, states, row in role.lines():
            if trigger in role.facts:
                rows.setdefault(trigger, []).append(f"{', '.join(states)}{row}")
            else:
                rows.setdefault("pairs", []).append(f"{', '.join(states)} with {trigger}{row}")
        words = {kind: sorted(protocol.words_of(name, kind)) for kind in WORDS}
        found[name] = {"rows": rows, "words": words}
    return found


def pin(release: Path) -> None:
    copy_programs(release / "programs")
    (release / "files").mkdir(exist_ok=True)
    with contextlib.chdir(release / "files"):
        manifest = {
            "scenarios": write_scenarios(),
            "traces": write_traces(),
            "stores": write_stores(),
            "recordings": write_recordings(),
        }
        manifest |= {"findings": copy_findings(), "known": list_known(), "corpora": list_corpora()}
    with tempfile.TemporaryDirectory() as scratch, contextlib.chdir(scratch):
        interface = snapshot.take()
    assert {route["status"] for route in interface["http_routes"].values()} == {200}, interface[
        "http_routes"
    ]
    assert interface["failure_causes"] == sorted(snapshot.CAUSES.split()), interface[
        "failure_causes"
    ]
    for name, content in {"manifest.json": manifest, "interface.json": interface}.items():
        text = json.dumps(content, indent=1)
        one_line_lists = re.sub(
            r'\[(\s+"[^\n]*)+\s+\]', lambda found: json.dumps(json.loads(found[0])), text
        )
        (release / name).write_text(one_line_lists + "\n", encoding="utf-8")
    tables = json.dumps(list_tables(), indent=1)
    (release / "tables.json").write_text(tables + "\n", encoding="utf-8")


if __name__ == "__main__":
    if len(sys.argv) != 2 or Path(__file__).resolve().is_relative_to(SOURCE):
        sys.exit(__doc__)
    pin(Path(sys.argv[1]).resolve())
