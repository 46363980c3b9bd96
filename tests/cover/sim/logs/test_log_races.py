"""``kvpoll list races`` on logs.

Stock engines wrote the logs beside this file; only paths are shortened. sglang-NUMBER: the case of ``make upstream`` in
the release with that race (``kvpoll fuzz --replay --log``). The others: servers of ``make incidents``, in which SGLang's
decode had an abort, a paused prefill and a reused room, and vLLM's decode was killed.
"""

import functools
import gzip
import io
import json
import re
import tracemalloc
from pathlib import Path

import pytest

from kvpoll.cli import main
from kvpoll.sim.logs import reading
from kvpoll.sim.logs.diagnosis import Diagnosis
from kvpoll.sim.logs.messages import GAP, known_messages
from kvpoll.sim.outcomes.catalogue import known_races
from kvpoll.spec.protocol import load

HERE = Path(__file__).parent
DECODE = gzip.decompress((HERE / "sglang-decode.log.gz").read_bytes()).decode()
races = functools.cache(lambda: known_races(load()))


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("kvpoll.sim.outcomes.catalogue.known_races", lambda protocol: races())


@pytest.fixture
def listed(capsys):
    def run(*words, status=0):
        assert main(["list", "races", *map(str, words)]) == status
        printed = capsys.readouterr()
        return json.loads(printed.out) if "--json" in words else printed.out + printed.err

    return run


@pytest.mark.parametrize(
    ("log", "race", "place"),
    [
        ("sglang-25125", "sglang-25125", 1), ("sglang-22901", "sglang-22901", 3), ("sglang-24772", "sglang-24772", 4),
        ("sglang-27028", "sglang-26912", 7), ("sglang-decode", "sglang-40125", 3),
    ],
)  # fmt: skip
def test_the_race_that_wrote_a_log_is_a_candidate(listed, log, race, place):
    assert race in [each["name"] for each in listed(HERE / f"{log}.log.gz", "--json")["races"][:place]]


def test_the_report_has_the_meaning_the_side_the_fix_and_the_command(listed):
    printed = listed(HERE / "sglang-25125.log.gz", HERE / "vllm-prefill.log.gz")
    wanted = ["gave up registering", "Look at prefill", "lease-expired (vLLM)", "Candidates", "Fixed in: SGLang 0.5.12"]
    assert [each for each in (*wanted, "kvpoll reproduce sglang-25125") if each not in printed] == []


def test_healthy_logs_and_unknown_errors_match_nothing(listed):
    Path("healthy").write_text(DECODE[: DECODE.index("Decode transfer failed")])
    assert "No known transfer error" in listed("healthy", HERE / "vllm-decode.log.gz")
    Path("cancelled").write_text(DECODE[: DECODE.index("AbortReq.") + 9])
    assert "No known race matches" in listed("cancelled")
    assert "no known transfer error" in listed("CUDA out of memory. " * 30)


def each_line(change):
    return lambda text: "".join(change(line) + "\n" for line in text.split("\n")).encode()


FORMS = {
    "kubectl": each_line(lambda line: f"[pod/decode-0/sglang] 2026-01-01T00:00:00.1Z stderr F {line}"),
    "compose": each_line(lambda line: f"\x1b[36mdecode-1  |\x1b[0m {line}\r"),
    "ray": each_line(lambda line: f"\x1b[2m(Worker pid=7, ip=10.0.0.1)\x1b[0m {line}"),
    "highlighted": each_line(lambda line: re.sub(r"\w+", "\x1b[01;31m\x1b[K\\g<0>\x1b[m", line)),
    "docker": each_line(lambda line: json.dumps({"log": f"\x1b[31m{line}\x1b[0m\n"}).replace("=", "\\u003d")),
    "nested json": each_line(lambda line: "pod " + json.dumps({"log": json.dumps({"message": f"{line}\x1b[0m"})})),
    "gzip": lambda text: gzip.compress(text[:9000].encode()) + gzip.compress(text[9000:].encode()),
    "copied from a page": lambda text: text.replace(" ", "\xa0").encode(),
    "utf-16": lambda text: text.encode("utf-16"),
    "bad bytes": lambda text: b"\xff\0" + text.encode().rstrip(),
}


@pytest.mark.parametrize("form", FORMS)
def test_the_form_of_a_log_makes_no_difference(listed, monkeypatch, form):
    def piped(data):
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(data)))
        return listed("-", "--json") | {"files": None}

    plain = piped(DECODE.encode())
    monkeypatch.setattr(reading, "BLOCK_BYTES", 1001)
    assert piped(FORMS[form](DECODE)) == plain and len(plain["errors"]) == 4


def test_every_message_is_recognized_when_pasted_and_every_race_names_known_ones():
    for name, message in known_messages().items():
        for text in message.texts:
            (found := Diagnosis()).paste("[TP0] " + text.replace(GAP, "7") + "x")
            assert list(found.groups) == [name]
    assert {name for race in races() for name in race.logs} <= known_messages().keys()


def test_a_message_may_be_unquoted_wrapped_partial_or_repeated_by_ray(listed):
    for words in (["Lost", "connection", "with", "prefill"], ["Lost connection with\n  prefill instance"]):
        assert "prefill-lost" in listed(*words)
    assert listed("KV checksum mismatch [repeated 7x across cluster]", "--json")["errors"][0]["count"] == 7


def test_a_truncated_file_is_read_with_a_warning_and_an_unreadable_one_is_refused(listed):
    Path("cut.gz").write_bytes(gzip.compress(DECODE.encode())[:-30])
    assert re.search(r"prefill-lost.*ends early", listed("cut.gz"), re.DOTALL)
    Path("logs.zip").write_bytes(b"PK\x03\x04")
    assert "unpack this archive" in listed("logs.zip", status=2)
    assert "cannot be read" in listed("gone.log", status=2)


def test_a_long_log_is_streamed_with_progress():
    Path("long").write_text(DECODE * 300)
    found, told = Diagnosis(), []
    tracemalloc.start()
    try:
        found.read("long", told.append)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert found.groups["aborted"].count == 300 and len(told) > 10 and peak < len(DECODE) * 100
