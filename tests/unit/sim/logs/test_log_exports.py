"""A log gives the same answer as text and in the JSON of a collector or a log service."""

import gzip
import json
import tracemalloc
from pathlib import Path

import pytest

from kvpoll.commands.list_logs import as_json
from kvpoll.sim.logs import exports, reading
from kvpoll.sim.logs.diagnosis import Diagnosis

SERVED = 'INFO:     127.0.0.1:1 - "POST /v1/completions HTTP/1.1" 200 OK'
CRASHED = (
    gzip.decompress(Path(__file__).with_name("sglang-decode.log.gz").read_bytes())
    .decode()
    .split("\n")
)
SURVIVED = [
    "Application startup complete.",
    "KeyError: 'é'",
    SERVED,
    SERVED.replace("v1/completions", "flush_cache"),
]
LABELS = {"annotations": {"note": "failed to pull once"}, "path": "/var/log/error.log"}


@pytest.fixture
def answer(tmp_path):
    def read(text, encoding="utf-8"):
        (path := tmp_path / "log").write_bytes(text.encode(encoding))
        (found := Diagnosis()).read(str(path))
        return as_json(found, []) | {"files": None}

    return read


def records(lines, key="message", **more):
    return [
        {key: line, "timestamp": 1_700_000_000_000 + number, **more}
        for number, line in enumerate(lines)
    ]


def series(values, **options):
    return "\n".join(json.dumps(each, **options) for each in values)


FORMS = {
    "an array in one line": lambda lines: json.dumps(records(lines)),
    "an array of strings": lambda lines: json.dumps(lines, indent=1, ensure_ascii=False),
    "an unknown key": lambda lines: json.dumps(records(lines, "entry"), indent=1),
    "indented records": lambda lines: series(records(lines), indent=2).replace("\n", "\r\n"),
    "gcloud": lambda lines: json.dumps(records(lines, "textPayload", severity="ERROR", labels=LABELS)[::-1], indent=2),
    "after its command": lambda lines: f"```\n$ gcloud logging read\n{FORMS['gcloud'](lines)}\n",
    "CloudWatch": lambda lines: json.dumps({"events": records(lines), "nextForwardToken": "f/1"}, indent=4),
    "Elasticsearch": lambda lines: json.dumps({"took": 1, "hits": {"hits": [{"_source": each} for each in records(lines)]}}),
    "Loki": lambda lines: json.dumps({"data": {"result": [{"values": [[str(10**18 + at), line] for at, line in enumerate(lines)][::-1]}]}}),
    "newest first": lambda lines: series(records(lines, "line")[::-1]),
    "escaped slashes": lambda lines: series(records(lines)).replace("/", "\\/"),
    "metadata": lambda lines: series(records(lines, "log", kubernetes=LABELS, file="error.log")),
    "cut off": lambda lines: json.dumps(records([*lines, "x" * 100]), indent=2)[:-70],
}  # fmt: skip


@pytest.mark.parametrize("is_large", [False, True])
@pytest.mark.parametrize("form", FORMS)
def test_the_wrapper_changes_no_answer(answer, monkeypatch, form, is_large):
    if is_large:
        monkeypatch.setattr(reading, "BLOCK_BYTES", 2001)
        monkeypatch.setattr(exports, "VALUE_CHARACTERS_MAX", 2 * max(map(len, CRASHED)))
        monkeypatch.setattr(exports, "BATCH", 7)
    for lines, errors in ((CRASHED, ["ValueError: Unexpected poll case: 4"]), (SURVIVED, [])):
        found = answer(FORMS[form](lines), "utf-8-sig")
        assert [each["text"] for each in found["first_errors"]] == errors
        assert found == answer("\n".join(lines))


@pytest.mark.parametrize(
    "start",
    [
        json.dumps({"model": "a", "ranks": [{"tp": 0}]}, indent=2),
        '{"log": "a line that was cut',
        '["serve", "--port", "1"]\nloading',
        series({"log": "two clocks", "ts": each} for each in (5, 4, 6, 5, 7, 6)),
        '{"a": ' * 5000,
        f'[{{"n": {"9" * 5000}}}]',
        json.dumps({"warmup": [{"message": "hello"}]}, indent=2) + "\nloading" * 9,
    ],
    ids=[
        "settings",
        "broken",
        "arguments",
        "unordered",
        "deep",
        "a huge number",
        "a message in the settings",
    ],
)
def test_a_log_that_only_begins_like_an_export_keeps_its_lines(answer, start):
    (first,) = answer(f"{start}\n\n[10:00:00] KeyError: 3\nOSError: later")["first_errors"]
    assert first["text"] == "KeyError: 3" and first["place"].endswith(
        f":{len(start.splitlines()) + 2}"
    )


@pytest.mark.parametrize(
    "wrap",
    [
        "{}  | {}".format,
        lambda pod, line: json.dumps({"log": line, "kubernetes": {"pod_name": pod}}),
    ],
)
def test_only_a_pods_own_success_shows_that_it_has_survived(answer, wrap):
    lines = [
        ("a", "KeyError: 1"),
        ("b", "KeyError: 2"),
        ("a", SERVED),
        ("c", SERVED),
        ("c", SERVED),
    ]
    found = answer("\n".join(wrap(*each) for each in lines))
    assert [each["text"] for each in found["first_errors"]] == ["KeyError: 2"]


@pytest.mark.parametrize("indent", [None, 1])
@pytest.mark.parametrize(
    "record",
    [
        {"message": "stderr", "data": "KeyError: 3"},
        {"msg": "worker died", "logger": "a", "extra": {"exception": "KeyError: 3"}},
        {"fields": {"content": "KeyError: 3"}, "spans": [{"name": "a"}]},
        {"content": "KeyError: 3", "notes": [{"message": "a"}]},
        {"message": "ok", "logs": [{"log": "KeyError: 3"}]},
    ],
)
def test_an_error_under_an_unknown_key_is_found(answer, record, indent):
    assert [each["text"] for each in answer(json.dumps(record, indent=indent))["first_errors"]] == [
        "KeyError: 3"
    ]


@pytest.mark.parametrize("level", [{"severity": "ERROR"}, {"level": "error"}, {"status": "Error"}])
def test_a_collectors_level_does_not_make_every_line_worth_examining(answer, monkeypatch, level):
    examined = []
    monkeypatch.setattr(Diagnosis, "_add_line", lambda self, line, *rest: examined.append(line))
    answer(series(records([*["Decode batch"] * 9, "KeyError: 3"], **level)))
    assert list(filter(None, examined)) == ["KeyError: 3"]


def test_a_long_export_is_streamed(tmp_path, monkeypatch):
    monkeypatch.setattr(reading, "BLOCK_BYTES", 1 << 13)
    monkeypatch.setattr(exports, "VALUE_CHARACTERS_MAX", 1 << 13)
    monkeypatch.setattr(exports, "BATCH", 10)
    size = (path := tmp_path / "log").write_text(
        FORMS["gcloud"](["Aborted by AbortReq.", *["x" * 900] * 99] * 30)
    )
    Diagnosis().paste("loads the tables")
    tracemalloc.start()
    try:
        (found := Diagnosis()).read(str(path))
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert found.groups["aborted"].count == 30 and peak < size / 3
