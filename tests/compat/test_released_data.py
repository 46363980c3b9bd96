"""Files that a release wrote open whole, and mean what they meant.

A later simulator need not repeat an old run byte for byte. It must read the whole file, check it,
leave it intact, and say that it comes from another version. `manifest.json` records what the
release itself made of each file.
"""

from __future__ import annotations

import gzip
import json
import re
import shutil
import tomllib
from pathlib import Path
from typing import Any

import msgspec
import pytest
from snapshot import run_json
from support.release_source import CHECKOUT, COMMITS, LAST_COMMIT

from kvpoll.engines.watch.checks.files import Source, read_header
from kvpoll.fuzzing.findings.finding import read_case
from kvpoll.fuzzing.findings.known import add_known, read_known
from kvpoll.fuzzing.guidance.corpus_file import load_corpus, save_corpus
from kvpoll.sim import load_scenario
from kvpoll.spec import source
from kvpoll.spec.protocol import load
from kvpoll.spec.trace import encode, read_trace

Json = dict[str, Any]
MANIFESTS = sorted(
    Path(__file__).parent.glob("*/manifest.json"),
    key=lambda path: (path.parent.name != LAST_COMMIT, path),
)
"""The last release comes first, so that a case which it shares is a quick one."""

SOURCE = CHECKOUT / "src"
BEFORE_0_8 = COMMITS[: COMMITS.index("04520b63")]
BEFORE_0_10 = COMMITS[: COMMITS.index("906f07fc")]


def each(kind: str, prefix: str = "", is_slow: bool = False) -> pytest.MarkDecorator:
    """Parametrize `case` with the manifests' entries of one kind, whose file name has this prefix.

    An entry that several releases share, with the same files, is one case. With ``is_slow``, only
    the last release's cases are quick ones.
    """
    cases = {}
    for release in (path.parent for path in MANIFESTS):
        for entry in json.loads((release / "manifest.json").read_text(encoding="utf-8")).get(
            kind, ()
        ):
            names = entry.get("files") or [entry["file"]]
            if names[0].startswith(prefix):
                contents = [(release / "files" / name).read_bytes() for name in names]
                marks = [pytest.mark.slow] if is_slow and release.name != LAST_COMMIT else []
                label = f"{release.name}/{'+'.join(names)}"
                cases.setdefault(
                    repr((entry, contents)), pytest.param((release, entry), id=label, marks=marks)
                )
    assert cases
    return pytest.mark.parametrize("case", list(cases.values()), indirect=True)


@pytest.fixture
def case(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Json:
    """An entry of a manifest, with a copy of its release's files as the working directory."""
    release, entry = request.param
    monkeypatch.chdir(shutil.copytree(release / "files", tmp_path / "files"))
    return entry | {"release": release.name}


def records(name: str) -> list[Json]:
    with (gzip.open if name.endswith(".gz") else open)(name, "rt", encoding="utf-8") as lines:
        return [json.loads(line) for line in lines]


def broken(printed: Json) -> set[str]:
    return {violation["invariant"] for violation in printed["violations"]}


def is_from_another_protocol(trace: str) -> bool:
    header = records(trace)[0]
    profile = load().profile(header["profile"])
    return header["spec"] != profile.with_adapter(header.get("adapter", "")).digest


@each("scenarios")
def test_a_scenario_defect_or_counterexample_runs_and_shows_its_violation(case: Json) -> None:
    status, printed = run_json("run", *case["run"])
    assert status == (1 if case["breaks"] else 0)
    assert broken(printed) >= set(case["breaks"])


def test_every_release_has_its_stored_files() -> None:
    assert {path.parent.name for path in MANIFESTS} == {"fe572e7", *COMMITS}


@pytest.mark.parametrize(
    "name", ["counterexample-late-start.toml", "lone-deadline.toml", "shrunk-needs.toml"]
)
def test_a_scenario_of_format_4_keeps_its_steps_and_its_defects(name: str) -> None:
    path = Path(__file__).with_name("508f5cee") / "files" / name
    stored, scenario = tomllib.loads(path.read_text(encoding="utf-8")), load_scenario(path, load())
    assert stored["format"] == 4
    assert list(scenario.order) == stored.get("order", [])
    assert {defect.name: defect.entry for defect in scenario.defects} == stored.get("defect", {})


@pytest.mark.parametrize("name", ["needs-another.toml", "sets-a-number.toml"])
def test_a_defect_of_format_2_keeps_what_it_needs(name: str) -> None:
    text = (Path(__file__).with_name("508f5cee") / "files" / name).read_text(encoding="utf-8")
    stored, defect = tomllib.loads(text), load().read_defect(source.Source(name, text))
    assert stored["format"] == 2
    assert defect.entry == stored
    assert list(defect.needs) == stored["needs"]
    assert set(defect.needs) <= load().defects.keys()


@each("traces")
def test_no_event_or_field_of_a_trace_is_lost_in_reading(case: Json) -> None:
    for name in case["files"]:
        header, *stored = records(name)
        with Path(name).open(encoding="utf-8") as file:
            found, events = read_trace(file, name)
            read = [json.loads(encode(event)) for event in events]
        assert found.items() >= header.items()
        assert [
            {key: new.get(key) for key in old} for old, new in zip(stored, read, strict=True)
        ] == stored


@each("traces")
def test_a_trace_is_validated_to_its_end_with_the_same_violations(case: Json) -> None:
    status, printed = run_json("validate", *case["files"])
    assert status == (1 if case["breaks"] else 0)
    assert printed["unexplained"] == 0
    assert (printed["lines"], printed["steps"]) == (case["lines"], case["steps"])
    assert broken(printed) >= set(case["breaks"]) and bool(broken(printed)) == bool(case["breaks"])
    if is_from_another_protocol(case["files"][0]):
        assert len(printed["notes"]) > case["notes"], (
            "a note must say that another protocol recorded the trace"
        )


@each("traces", "simulator")
def test_replay_repeats_a_trace_or_shows_where_it_differs(case: Json) -> None:
    [name] = case["files"]
    before = Path(name).read_text(encoding="utf-8")
    status, printed = run_json("replay", name)
    assert status == (0 if printed["identical"] else 1)
    # Up to 0.7.0, a partition was marked as fired before it had stopped anything.
    fired_early = name == "simulator-link.jsonl" and case["release"] in BEFORE_0_8
    must_differ = is_from_another_protocol(name) or fired_early
    assert printed["identical"] != must_differ
    if not printed["identical"]:
        difference = printed["difference"]
        assert (
            difference["recorded"]
            == [*before.splitlines(keepends=True), None][difference["number"] - 1]
        )
    assert Path(name).read_text(encoding="utf-8") == before


@each("traces", "simulator-breaks", is_slow=True)
def test_a_trace_with_a_violation_can_be_shrunk(case: Json) -> None:
    status, printed = run_json(
        "shrink", *case["files"], "--invariant", "S3", "--out", "smaller.toml"
    )
    assert status in (0, 1) and printed["invariant"] == "S3"
    assert "S3" in broken(run_json("run", "./smaller.toml")[1])


@each("recordings")
def test_no_event_or_field_of_a_recording_is_lost_in_reading(case: Json) -> None:
    sources: dict[tuple[str, str], Source] = {}
    stored: dict[tuple[str, str], list[Json]] = {}
    for name in case["files"]:
        first, *events = records(name)
        header = read_header(Path(name))
        assert header is not None
        assert json.loads(msgspec.json.encode(header)).items() >= first.items()
        process = (header.node, header.instance)
        sources.setdefault(process, Source(header)).add(Path(name), header)
        stored.setdefault(process, []).extend(events)
    for process, events in stored.items():
        read = [json.loads(encode(event)) for event in sources[process].events()]
        assert [
            {key: new.get(key) for key in old} for old, new in zip(events, read, strict=True)
        ] == events


def findings_of(report: Json) -> list[tuple[str, str, str, list[Json]]]:
    return [
        (found["kind"], found["invariant"], found["harm"], found["requests"])
        for found in report["findings"]
    ]


@each("recordings")
def test_a_recording_names_the_same_requests(case: Json) -> None:
    status, printed = run_json("validate", case["folder"])
    report = case["report"]
    expected = (case["status"], report["verdict"])
    # A recording with a gap passed in 0.9.0.
    if expected == (0, "holds") and report["incomplete"]:
        expected = (4, "inconclusive")
    assert (status, printed["verdict"]) == expected
    for key in ("wrong_kv", "exposed", "moved", "paired", "ranks"):
        assert printed[key] == report[key]
    assert findings_of(printed) == findings_of(report)
    assert len(printed["incomplete"]) == len(report["incomplete"])
    assert printed.keys() >= report.keys()
    assert run_json("view", case["folder"], "--out", "page.html")[0] == 0


@each("findings")
def test_a_finding_of_the_fuzzer_keeps_its_steps_and_its_violations(case: Json) -> None:
    assert len(read_case(Path(case["file"])).steps) == case["steps"]
    status, printed = run_json("validate", case["file"])
    assert (status, printed["lines"]) == (1, case["lines"]) and broken(printed) >= set(
        case["breaks"]
    )
    assert run_json("view", case["file"], "--out", "page.html")[0] == 0


@each("findings", "finding-vllm-pull-partner")
def test_the_commands_of_a_converted_finding_name_only_modules_that_exist(case: Json) -> None:
    def missing(header: Json) -> set[str]:
        named = re.findall(r"kvpoll(?:\.\w+)+", json.dumps(header["commands"]))
        assert named
        return {name for name in named if not (SOURCE / f"{name.replace('.', '/')}.py").exists()}

    assert run_json("convert", case["file"])[0] == 0
    old, *old_events = records(case["file"])
    new, *new_events = records(f"converted/{case['file']}")
    assert bool(missing(old)) == (case["release"] in BEFORE_0_10) and not missing(new)
    assert new_events == old_events
    assert new | {"commands": None} == old | {"commands": None}


@each("known")
def test_a_file_of_known_findings_is_read_whole_and_survives_an_update(case: Json) -> None:
    path = Path(case["file"])
    stored, causes = json.loads(path.read_text(encoding="utf-8"))["known"], read_known(path)
    assert len(causes) == case["causes"] > 0
    for old, new in zip(stored, json.loads(msgspec.json.encode(causes)), strict=True):
        assert new.items() >= old.items()
    add_known(path, causes)
    assert read_known(path) == causes


def assert_kept(stored: Any, read: Any) -> None:
    """Check that the structs which were read have every value of the stored JSON."""
    if isinstance(stored, dict):
        fields = msgspec.structs.asdict(read) | {"step": read.__struct_config__.tag}
        for key, value in stored.items():
            assert_kept(value, fields[key])
    elif isinstance(stored, list):
        for stored_item, read_item in zip(stored, read, strict=True):
            assert_kept(stored_item, read_item)
    else:
        assert read == stored


@each("corpora")
def test_a_corpus_is_read_whole_and_survives_being_saved(case: Json) -> None:
    path = Path(case["file"])
    stored = json.loads(path.read_text(encoding="utf-8"))["cases"]
    corpus = load_corpus(path)
    assert len(corpus.cases) == case["cases"] > 0
    assert_kept(stored, corpus.cases)
    save_corpus(path, corpus.tested, corpus.cases)
    assert load_corpus(path) == corpus


@each("stores")
@pytest.mark.parametrize(
    "simulator", ["as released", pytest.param("unknown", marks=pytest.mark.slow)]
)
def test_a_seed_store_resumes_and_keeps_every_result(case: Json, simulator: str) -> None:
    """Old results are either reused, or listed under `earlier` with their header while their seeds
    run again.
    """
    store, (header, *stored) = Path(case["file"]), records(case["file"])
    if simulator == "unknown":
        store.write_bytes(store.read_bytes().replace(header["simulator"].encode(), b"0" * 12, 1))
    before, written_by = store.read_bytes(), records(case["file"])[0]["simulator"]
    command = [
        "run",
        *case["run"],
        "--seeds",
        str(len(stored) + 1),
        "--jobs",
        "1",
        "--store",
        case["file"],
    ]

    status, printed = run_json(*command)
    assert status == (1 if any(result["violations"] for result in stored) else 0)
    assert [result["seed"] for result in printed["runs"]] == [*range(len(stored) + 1)]
    if simulator == "unknown" or printed["runs"][:-1] != stored:
        [earlier] = printed["earlier"]
        assert (earlier["runs"], earlier["identity"]["simulator"]) == (stored, written_by)
        assert "simulator" in earlier["differs_in"]
    after = store.read_bytes()
    assert after.startswith(before)

    assert run_json(*command) == (status, printed), "the second call has nothing left to run"
    assert store.read_bytes() == after
