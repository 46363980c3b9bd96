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
    ("log", "race", "place"), [("sglang-25125", "sglang-25125", 1), ("sglang-decode", "sglang-40125", 2)]
)
def test_the_race_that_wrote_a_log_is_a_candidate(listed, log, race, place):
    assert race in [each["name"] for each in listed(HERE / f"{log}.log.gz", "--json")["races"][:place]]


def test_the_report_has_the_meaning_the_side_the_fix_and_the_command(listed):
    printed = listed(HERE / "sglang-25125.log.gz", HERE / "vllm-prefill.log.gz")
    wanted = ["gave up registering", "Look at prefill", "lease-expired", "Candidates", "Fixed in: SGLang 0.5.12"]
    assert [each for each in (*wanted, "kvpoll reproduce sglang-25125") if each not in printed] == []


def test_healthy_logs_and_unknown_errors_match_nothing(listed):
    Path("healthy").write_text(DECODE[: DECODE.index("Decode transfer failed")])
    assert "No known transfer error" in listed("healthy")
    Path("cancelled").write_text(DECODE[: DECODE.index("AbortReq.") + 9])
    assert "No known race matches" in listed("cancelled")
    assert "no known transfer error" in listed("The answers are slow. " * 30)


@pytest.mark.parametrize("log", ["sglang-22901", "sglang-27028"])
def test_bare_timeouts_name_no_race_and_ask_for_the_other_log(listed, log):
    printed = listed(HERE / f"{log}.log.gz")
    assert all(each in printed for each in ("Look at decode", "Add the other side's log", "No known race matches"))
    assert "First error" not in printed


TIMEOUT = "[2026-01-02 10:05:00] Request 1 timed out after 300.0s in KVPoll.WaitingForInput\n"
WORKER = "(Worker pid=7) ERROR 01-02 10:00:00 [core.py:9] "
TRACEBACK = [
    "WorkerProc hit an exception.",
    '  File "/x/v1/worker.py", line 4, in load',
    "    assert a == b",
    "AssertionError",
]
NOISE = """\
WARNING 01-02 09:00:00 [a.py:1] Could not import: ImportError: libamd.so: cannot open shared object file
E0102 09:00:01.000001 7 topology.cpp:1] an optional device is missing
INFO:     Application startup complete.
"""


@pytest.mark.parametrize(
    ("lines", "first", "cause"),
    [
        (["Fatal Python error: Segmentation fault"], "Fatal Python error: Segmentation fault", None),
        (
            ["Exception in thread T (bootstrap_thread):", "ValueError: Page size mismatch"],
            "ValueError",
            "unequal-cache",
        ),
        (["[host:7 :0:7] Caught signal 11 (Segmentation fault)"], "Caught signal 11", None),
        ([WORKER + each for each in TRACEBACK], "AssertionError: assert a == b", None),
        (["[TP0] Scheduler hit an exception: Traceback (most recent call last):", "KeyError: 3"], "KeyError: 3", None),
        ([WORKER + "zmq.error.ZMQError: Address already in use"], "zmq.error.ZMQError", "port-in-use"),
        (["E0102 10:00:00.1 7 r.cpp:2] Failed to register memory 0x1: Bad address [14]"], "E0102 10", "no-gpudirect"),
    ],
)
def test_the_first_real_error_is_shown_and_what_follows_is_its_consequence(listed, lines, first, cause):
    Path("a").write_text(NOISE + "\n".join([*lines, "Aborted by AbortReq.", "ValueError: later", TIMEOUT]))
    found = listed("a", "--json")
    assert found["first_errors"][0]["text"].startswith(first) and not found["races"]
    kinds = {each["name"]: each["consequence"] for each in found["errors"] if not each["hint"]}
    assert (
        kinds["aborted"]
        and kinds["waiting-timeout"]
        and [name for name in kinds if not kinds[name]] == [cause] * bool(cause)
    )
    assert "ValueError: later" in listed("a") and "normal by itself" not in listed("a")


def test_a_crash_explains_what_follows_it_and_nothing_before_it(listed):
    crash, symptoms = "Segmentation fault (core dumped)\n", TIMEOUT + "Could not fetch bootstrap info for rank 0\n"
    for text, is_explained in ((crash + symptoms, True), (symptoms + crash, False)):
        Path("a").write_text(text)
        found = listed("a", "--json")
        assert any(each["consequence"] for each in found["errors"]) == is_explained != bool(found["races"])


def test_the_logs_are_ordered_by_the_time_of_their_first_errors(listed):
    Path("a").write_text(TIMEOUT + "[2026-01-02 10:06:00] OSError: second")
    found = listed("a", HERE / "vllm-decode.log.gz", "--json")
    Path("b").write_text(WORKER + "OSError: first")
    assert [each["place"] for each in listed("a", "b", "--json")["first_errors"]] == ["b:1", "a:2"]
    assert not any(each["kind"] for each in found["errors"]), "vLLM's warning about ulimit is routine"


@pytest.mark.parametrize("words", [["prefill"], ["log"], ["abort", "decode"]])
def test_a_word_that_names_a_folder_is_read(listed, words):
    Path(words[-1]).mkdir()
    Path(words[-1], "0").write_text(TIMEOUT)
    assert "waiting-timeout" in listed(*words)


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
            assert list(found.groups) == [name] or (message.cause and found.known()[0].message is message)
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
