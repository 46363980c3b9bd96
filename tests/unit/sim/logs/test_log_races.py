"""``kvpoll list races`` on logs.

Stock engines wrote the logs beside this file; only paths are shortened. sglang-NUMBER: the case of
``make upstream`` in the release with that race (``kvpoll fuzz --replay --log``). The others:
servers of ``make incidents``, in which SGLang's decode had an abort, a paused prefill and a reused
room, and vLLM's decode was killed.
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
from kvpoll.sim.logs.families import families
from kvpoll.sim.logs.search import Search
from kvpoll.sim.outcomes.catalogue import known_races
from kvpoll.spec.causes import GAP, cause_in
from kvpoll.spec.messages import known_messages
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
    [("sglang-25125", "sglang-25125", 1), ("sglang-decode", "sglang-40125", 2)],
)
def test_the_race_that_wrote_a_log_is_a_candidate(listed, log, race, place):
    assert race in [
        each["name"] for each in listed(HERE / f"{log}.log.gz", "--json")["races"][:place]
    ]


def test_the_report_has_the_meaning_the_side_the_fix_and_the_command(listed):
    printed = listed(HERE / "sglang-25125.log.gz", HERE / "vllm-prefill.log.gz")
    wanted = [
        "gave up registering",
        "Look at prefill",
        "lease-expired",
        "Candidates",
        "Fixed in: SGLang 0.5.12",
    ]
    assert [
        each for each in (*wanted, "kvpoll reproduce sglang-25125") if each not in printed
    ] == []


def test_healthy_logs_and_unknown_errors_match_nothing(listed):
    Path("healthy").write_text(DECODE[: DECODE.index("Decode transfer failed")])
    assert "No known transfer error" in listed("healthy")
    Path("cancelled").write_text(DECODE[: DECODE.index("AbortReq.") + 9])
    assert "No known race matches" in listed("cancelled")
    assert "no known transfer error" in listed("The answers are slow. " * 30)


@pytest.mark.parametrize("log", ["sglang-22901", "sglang-27028"])
def test_bare_timeouts_name_no_race_and_ask_for_the_other_log(listed, log):
    printed = listed(HERE / f"{log}.log.gz")
    assert all(
        each in printed
        for each in ("Look at decode", "Add the other side's log", "No known race matches")
    )
    assert "First error" not in printed


TIMEOUT = "[2026-01-02 10:05:00] Request 1 timed out after 300.0s in KVPoll.WaitingForInput\n"
CONFLICT = "follow_bootstrap_room conflict"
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
        (
            ["Fatal Python error: Segmentation fault"],
            "Fatal Python error: Segmentation fault",
            None,
        ),
        (
            ["Exception in thread T (bootstrap_thread):", "ValueError: Page size mismatch"],
            "ValueError",
            "unequal-cache",
        ),
        ([WORKER + "KeyError('a')"], "KeyError('a')", None),
        (["[host:7 :0:7] Caught signal 11 (Segmentation fault)"], "Caught signal 11", None),
        ([WORKER + each for each in TRACEBACK], "AssertionError: assert a == b", None),
        (
            ["[TP0] Scheduler hit an exception: Traceback (most recent call last):", "KeyError: 3"],
            "KeyError: 3",
            None,
        ),
        (
            [WORKER + "zmq.error.ZMQError: Address already in use"],
            "zmq.error.ZMQError",
            "port-in-use",
        ),
        (
            ["E0102 10:00:00.1 7 r.cpp:2] Failed to register memory 0x1: Bad address [14]"],
            "E0102 10",
            "no-gpudirect",
        ),
    ],
)
def test_the_first_real_error_is_shown_and_what_follows_is_its_consequence(
    listed, lines, first, cause
):
    Path("a").write_text(
        NOISE + "\n".join([*lines, "Aborted by AbortReq.", "ValueError: later", TIMEOUT])
    )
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
    crash, symptoms = "Segmentation fault (core dumped)\n", TIMEOUT + CONFLICT + "\n"
    for text, is_explained in ((crash + symptoms, True), (symptoms + crash, False)):
        Path("a").write_text(text)
        found = listed("a", "--json")
        assert (
            any(each["consequence"] for each in found["errors"])
            == is_explained
            != bool(found["races"])
        )


def test_the_logs_are_ordered_by_the_time_of_their_first_errors(listed):
    Path("a").write_text(TIMEOUT + "[2026-01-02 10:06:00] OSError: second")
    found = listed("a", HERE / "vllm-decode.log.gz", "--json")
    Path("b").write_text(WORKER + "OSError: first")
    assert [each["place"] for each in listed("a", "b", "--json")["first_errors"]] == ["b:1", "a:2"]
    assert not any(each["kind"] for each in found["errors"]), (
        "vLLM's warning about ulimit is routine"
    )


@pytest.mark.parametrize("words", [["prefill"], ["log"], ["abort", "decode"]])
def test_a_word_that_names_a_folder_is_read(listed, words):
    Path(words[-1]).mkdir()
    Path(words[-1], "0").write_text(TIMEOUT)
    assert "waiting-timeout" in listed(*words)


def at(time, *lines):
    """Lines as SGLang logs them: only the first has a time."""
    return f"[2026-01-02 {time}:00 TP0] " + "".join(f"{each}\n" for each in lines)


def serving(time):
    return at(time, "Decode batch, #running-req: 1") * 300


HEADER = "Traceback (most recent call last):"
DEATH = (
    f"Scheduler hit an exception: {HEADER}",
    '  File "/x/a.py", line 1, in step',
    "KeyError: 3",
)
SERVED = 'INFO:     127.0.0.1:1 - "POST /v1/completions HTTP/1.1" 200 OK\n'
REFUSED = "Error fetching prefill server info from bootstrap: Connection refused"


def leads(found):
    return [
        each["name"] for each in found["errors"] if not each["consequence"] and not each["hint"]
    ]


HARMLESS = {
    "a prompt": at("10:00", "Receive: obj=GenerateReqInput(text='why RuntimeError: CUDA out of memory?')"),
    "a rejected request": at("10:00", HEADER, "ValueError: This model's maximum context length is 9 tokens"),
    "a handled chain": at("10:00", "freeze_gc failed", "ConnectionRefusedError: 111", "During handling of the above exception", "OSError: 1"),
    "an optional import": at("10:00", "ImportError: a.so: undefined symbol: b", "Application startup complete."),
    "a warning in JSON": json.dumps({"message": "skipped: OSError: Too many open files", "level": "warning"}) + "\n",
    "JSON in a message": 'INFO 01-02 10:00:00 answered {"text": "ValueError: no"}\n',
    "old exceptions": at("08:00", *(f"ValueError: {each}" for each in "abcdef")) + serving("08:00"),
    "a stray request": at("10:00", "Disaggregated request received without room") + serving("10:00"),
    "a retry": at("10:00", "Prefill register attempt 1 failed: Failed to establish a new connection"),
    "a fault during the startup": at("10:00", "OSError: Cannot assign requested address", "Application startup complete."),
    "errors between requests": at("10:00", *(f"ValueError: {each}" for each in "abcdef")) + SERVED * 300,
    "an earlier shutdown": SERVED + at("10:00", "SIGTERM received.", "RuntimeError: closed", "server_args=()"),
    "a late prefill": at("08:00", REFUSED) + serving("08:00"),
}  # fmt: skip


@pytest.mark.parametrize("before", HARMLESS)
def test_what_a_server_has_survived_is_not_its_first_error(listed, before):
    Path("a").write_text(
        HARMLESS[before] + at("10:01", *DEATH, "asyncio.exceptions.CancelledError")
    )
    found = listed("a", "--json")
    assert [each["text"] for each in found["first_errors"]] == ["KeyError: 3"]
    assert not any(each["kind"] for each in found["errors"])
    assert re.search(r"consequences.*CancelledError.*no known set-up fault", listed("a"), re.DOTALL)


@pytest.mark.parametrize(
    "before",
    [
        at("08:00", "OSError: first, Address already in use") + serving("08:00"),
        at("08:00", "Exception in thread T:", "OSError: first") + serving("08:00"),
        at("08:00", "OSError: first")
        + serving("08:00")
        + at("09:59", "OSError: first")
        + serving("09:59"),
        at("08:00", "OSError: first") + at("08:05", "Session a:1 failed.") + serving("08:05"),
        at("08:00", "idle", "UCX  ERROR first") + serving("10:00"),
        json.dumps({"levelname": "ERROR", "exc_info": f"{HEADER}\nOSError: first"}) + "\n",
        f"syslog: {HEADER}#012  raise e#012socket.gaierror: first\n",
    ],
    ids=[
        "a set-up fault",
        "a dead thread",
        "recurring",
        "followed by a failure",
        "undated",
        "JSON",
        "one line",
    ],
)
def test_an_error_that_can_still_matter_stays_first(listed, before):
    Path("a").write_text(before + at("10:01", *DEATH))
    assert "first" in listed("a", "--json")["first_errors"][0]["text"]


@pytest.mark.parametrize("is_merged", [False, True])
@pytest.mark.parametrize("time", ["10:00", "11:00"])
def test_a_peers_death_explains_only_what_happened_after_it(listed, time, is_merged):
    logs = {"decode": at("10:01", REFUSED, CONFLICT), "prefill": at(time, *DEATH)}
    if is_merged:
        logs = {
            "all": "".join(
                re.sub(r"(?m)^(?=.)", f"[pod/{name}/main] ", text) for name, text in logs.items()
            )
        }
    for name, text in logs.items():
        Path(name).write_text(text)
    found, is_explained = listed(*logs, "--json"), time == "10:00"
    assert (found["first_errors"][0]["text"] == "KeyError: 3") == is_explained
    assert bool(leads(found)) == bool(found["races"]) != is_explained


@pytest.mark.parametrize("end", ["", "Application startup complete."])
def test_a_warning_is_shown_if_the_server_hangs_after_it(listed, end):
    Path("a").write_text(
        f"[W102 10:00:00.1 socket.cpp:1] gai error: Name or service not known\n{end}"
    )
    assert ("unresolved-name" in listed("a")) == (not end)


@pytest.mark.parametrize(
    ("text", "proof"),
    [
        (
            "{}\nERROR 01-02 10:00:00 EngineDeadError: ended",
            "INFO [shutdown] EngineCore: exiting busy loop",
        ),
        (
            SERVED + "{}\nSIGQUIT received. It usually means one child failed.\nKilled",
            "SIGTERM received.",
        ),
        ("ERROR:    Exception in ASGI application\nKeyError: 3\n{}", SERVED),
        (
            "I0102 10:00:00.1 1 a.cpp:1] Failed to load plugin 'A' from any directory\n{}",
            "INFO request completed status=success",
        ),
    ],
)
def test_a_requested_shutdown_or_a_later_success_makes_an_error_harmless(listed, text, proof):
    for line in (proof, ""):
        Path("a").write_text(text.format(line))
        assert ("No known transfer error" in listed("a")) == bool(line)


@pytest.mark.parametrize("between", ["", SERVED])
def test_a_success_after_a_restart_does_not_excuse_the_last_exception_before_it(listed, between):
    optional = (HEADER, DEATH[1], "ImportError: no plugin")
    life = at("10:00", *optional, "server_args=()", "Application startup complete.") + SERVED
    Path("a").write_text(life + at("10:00", HEADER, *DEATH[1:]) + between + life)
    assert [each["text"] for each in listed("a", "--json")["first_errors"]] == ["KeyError: 3"] * (
        not between
    )


def test_a_fault_that_the_server_has_outlived_counts_if_a_transfer_fails_in_any_log(listed):
    fault = "E0102 10:00:00.1 7 r.cpp:2] Failed to register memory 0x1: Bad address [14]\n"
    Path("a").write_text(f"{fault}Application startup complete.\n{SERVED}")
    Path("b").write_text(TIMEOUT)
    assert [leads(listed(*logs, "--json")) for logs in ("a", "ab", "ba")] == [
        [],
        ["no-gpudirect"],
        ["no-gpudirect"],
    ]


@pytest.mark.parametrize("level", ["info", "warning", "error"])
def test_a_collectors_level_changes_no_answer(listed, level):
    text = NOISE + at("10:01", *DEATH, "zmq.error.ZMQError: Too many open files")
    Path("a").write_text(text)
    plain = listed("a")
    Path("a").write_bytes(
        each_line(lambda line: json.dumps({"level": level, "message": line}))(text.strip())
    )
    assert listed("a") == plain


def test_routine_lines_are_not_examined_one_by_one(monkeypatch):
    examined = []
    monkeypatch.setattr(Diagnosis, "_add_line", lambda self, line, *rest: examined.append(line))
    Path("a").write_text(
        "".join(f"INFO request {number:x}: failed=0\n{SERVED}" for number in range(1000))
    )
    Diagnosis().read("a")
    assert examined == [SERVED.strip()]


def test_a_fault_of_the_restart_is_not_the_cause_of_the_crash(listed):
    Path("a").write_text(
        at("10:00", *DEATH) + serving("10:00") + at("10:05", "OSError: Address already in use")
    )
    assert leads(listed("a", "--json")) == [] and "Address already in use" in listed("a")


def test_a_bare_status_is_named_by_the_call_of_its_own_rank_unless_the_library_has_said_more(
    listed,
):
    text = """\
(Worker pid=1)   File "/x/nixl/_api.py", line 1, in register_memory
(Worker pid=2)   File "/x/nixl/_api.py", line 2, in create_backend
(Worker pid=1) nixl._bindings.nixlBackendError: NIXL_ERR_BACKEND
"""
    assert leads(listed(text, "--json")) == ["registration-failed"]
    assert leads(listed("UCX  ERROR Please set max locked memory\n" + text, "--json")) == [
        "locked-memory"
    ]


WORDINGS = {
    "kernel-crashed": "E0102 10:00:00.1 7 a.cpp:1] NvlinkTransport: copy failed: an illegal memory access",
    "unusable-build": "RuntimeError: this wheel was built without EFA",
    "unequal-interface": "TypeError: load() got an unexpected keyword argument 'a'",
    "exhausted": "[2026-01-02 10:00:00 TP0] mmap failed: Cannot allocate memory",
    "no-permission": "PermissionError: [Errno 13] Permission denied: '/dev/a'",
    "no-gpu": "RuntimeError: CUDA error: invalid device ordinal",
    "unusable-address": "E0102 10:00:00.1 7 a.cpp:1] setup failed\nE0102 10:00:00.2 7 a.cpp:2] Invalid port: a",
    "unequal-settings": "KVTransferError(bootstrap_room=1): the remote head size differs from ours",
    "refused-setting": "serve: error: unrecognized arguments: --a\nconnect: Connection refused",
    "registration-failed": "UCX  ERROR ibv_reg_dmabuf_mr(length=1) failed: Unknown error",
    "peer-silent": "E0102 10:00:00.1 7 rdma_endpoint.cpp:1] read: End of file",
    "fabric-error": "[1.5] [host:7 :0]  ib_iface.c:1  UCX  ERROR something new",
    "server-unreachable": "[2m10:00[0m [33mWARN[0m router: failed to connect to http://a",
    "backend-failed": "10:00 WARN dynamo_run::subprocess: nixl.nixlBackendError: NIXL_ERR_BACKEND",
    "ranks-stuck": "[rank1]:[E102 10:00:00.1 Group.cpp:1] collective operation timeout",
    "unexplained-failure": f"{WORKER}{HEADER} {WORKER}RuntimeError: Transfer Return Error",
}


@pytest.mark.parametrize("family", families())
def test_an_unknown_error_gets_its_kind_from_its_wording(listed, family):
    Path("a").write_text(WORDINGS[family])
    assert listed("a", "--json")["errors"][0]["name"] == family and "Likely cause" not in listed(
        "a"
    )
    assert ("Add the other side's log" in listed("a")) == known_messages()[family].is_symptom


@pytest.mark.parametrize(
    "text",
    [
        "ValueError: State index length mismatch: prefill=3, decode=4",
        "KeyError: 3\nRuntimeError: failed to connect to the engine",
        "E0102 10:00:00.1 7 metadata_plugin.cpp:1] key not found",
        "AttributeError: 'Args' object has no attribute 'timeout'",
        "WARNING failed to open the RDMA device\nApplication startup complete.",
        "WARNING failed to open the RDMA device, falling back to TCP",
        "INFO failed to open the RDMA device",
    ],
)
def test_the_wording_of_a_bug_or_a_harmless_line_names_nothing(listed, text):
    Path("a").write_text(text)
    assert listed("a", "--json")["errors"] == []


def test_a_message_that_several_races_share_names_none_until_another_error_tells_them_apart(listed):
    printed = listed(
        "Releasing expired KV blocks for request a\nPotentially invalid KV blocks for unrecognized request"
    )
    assert "vllm-" not in printed and "list races read-after-expiry" in " ".join(printed.split())
    assert "vllm-43509" in listed("read-after-expiry")
    shared = "Could not fetch bootstrap info for rank 0\n"
    assert listed(shared, "--json")["races"] == []
    found = listed(shared + "has no attribute 'bootstrap_infos'", "--json")
    assert [each["name"] for each in found["races"]] == ["sglang-24772"]


def test_a_folder_may_hold_other_files_and_stand_beside_a_message(listed):
    Path("logs").mkdir()
    assert "no UTF-8 text or gzip file" in listed("logs", status=2)
    for name, data in {
        "a.zip": b"PK\x03\x04",
        "core": b"ELF\0\0\0\0 Bus error",
        "z": TIMEOUT.encode(),
    }.items():
        Path("logs", name).write_bytes(data)
    printed = listed("KV checksum mismatch", "-", "logs")
    assert all(
        each in printed
        for each in ("wrong-kv", "waiting-timeout", "1 binary file", "unpack this archive")
    )
    assert "Bus error" not in printed


def each_line(change):
    return lambda text: "".join(change(line) + "\n" for line in text.split("\n")).encode()


FORMS = {
    "kubectl": each_line(
        lambda line: f"[pod/decode-0/sglang] 2026-01-01T00:00:00.1Z stderr F {line}"
    ),
    "compose": each_line(lambda line: f"\x1b[36mdecode-1  |\x1b[0m {line}\r"),
    "ray": each_line(lambda line: f"\x1b[2m(Worker pid=7, ip=10.0.0.1)\x1b[0m {line}"),
    "highlighted": each_line(lambda line: re.sub(r"\w+", "\x1b[01;31m\x1b[K\\g<0>\x1b[m", line)),
    "docker": each_line(
        lambda line: json.dumps({"log": f"\x1b[31m{line}\x1b[0m\n"}).replace("=", "\\u003d")
    ),
    "nested json": each_line(
        lambda line: "pod " + json.dumps({"log": json.dumps({"message": f"{line}\x1b[0m"})})
    ),
    "gzip": lambda text: gzip.compress(text[:9000].encode()) + gzip.compress(text[9000:].encode()),
    "copied from a page": lambda text: text.replace(" ", "\xa0").encode(),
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
            assert list(found.groups) == [name] or (
                message.cause and found.known()[0].message is message
            )
    assert {name for race in races() for name in race.logs} <= known_messages().keys()


def test_a_message_may_be_unquoted_wrapped_partial_or_repeated_by_ray(listed):
    for words in (
        ["Lost", "connection", "with", "prefill"],
        ["Lost connection with\n  prefill instance"],
    ):
        assert "prefill-lost" in listed(*words)
    assert (
        listed("KV checksum mismatch [repeated 7x across cluster]", "--json")["errors"][0]["count"]
        == 7
    )


def test_a_truncated_file_is_read_with_a_warning_and_an_unreadable_one_is_refused(listed):
    Path("cut.gz").write_bytes(gzip.compress(DECODE.encode())[:-30])
    assert re.search(r"prefill-lost.*ends early", listed("cut.gz"), re.DOTALL)
    Path("logs.zip").write_bytes(b"PK\x03\x04")
    assert "unpack this archive" in listed("logs.zip", status=2)
    assert "cannot be read" in listed("gone.log", status=2)


def test_a_long_log_is_streamed_with_progress(monkeypatch):
    monkeypatch.setattr(reading, "BLOCK_BYTES", 1 << 13)
    Path("long").write_text(DECODE * 60)
    Diagnosis().paste(TIMEOUT)  # loads the tables
    found, told = Diagnosis(), []
    tracemalloc.start()
    try:
        found.read("long", told.append)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert found.groups["aborted"].count == 60 and len(told) > 10 and peak < len(DECODE) * 20


@pytest.mark.parametrize(
    "start",
    ["INFO Received request cmpl-7: prompt: '", "[TP0] Receive: obj=GenerateReqInput(text='"],
)
def test_logged_prompts_are_not_searched_one_by_one(start):
    searched = []
    search = Search([("error",)], lambda line, anchors: searched.append(line) or anchors)
    lines = [f"{start}{word} error'".encode() for word in ("this", "that", "no")]
    assert not search.hits(b"\n".join(lines), lines) and not searched
    joined = [lines[0] + b"\rKeyError: 3", json.dumps({"log": f"{start}'\nKeyError: 3"}).encode()]
    assert list(search.hits(b"\n".join(joined), joined)) == [0, 1]


NO_TOKENS = "RuntimeError: Prefill out of memory. Try to lower your batch size.\nTry to allocate 512 tokens.\n"
NO_BYTES = "torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 2.00 GiB. "


@pytest.mark.parametrize(
    ("text", "name"),
    [
        (NO_TOKENS, "cache-too-small"),
        (NO_TOKENS + "Available tokens: 511", "cache-too-small"),
        (NO_TOKENS + "Available full tokens: 70000", "allocation-refused"),
        (NO_TOKENS + "Available full tokens: 70000\nAvailable swa: 8", "cache-too-small"),
        (NO_BYTES + "GPU 0 has 80.00 GiB of which 30.50 MiB is free.", "out-of-memory"),
        (NO_BYTES + "GPU 0 has 80.00 GiB of which 30.50 GiB is free.", "allocation-refused"),
        (WORKER + "Force freed expired request: a.", "lease-expired"),
    ],
)
def test_the_cause_agrees_with_what_the_log_states(listed, text, name):
    Path("a").write_text(text)
    assert leads(listed("a", "--json")) == leads(listed(text, "--json")) == [name]


@pytest.mark.parametrize("failure", [TIMEOUT, at("10:05", *DEATH)], ids=["timeout", "crash"])
@pytest.mark.parametrize(
    "warning",
    [
        "W0102 08:00:00.000001 7 lane.h:1] the ring is odd\n",
        "[1.5] [host:7 :0] ucp_ep.c:1 UCX  WARN  the ring is odd\n",
        "host:7:7 [0] net.cc:1 NCCL WARN the ring is odd\n",
    ],
)
def test_a_librarys_warning_is_shown_only_if_a_failure_soon_follows(listed, warning, failure):
    Path("a").write_text(warning * 3 + failure)
    assert listed("a").count("the ring is odd") == 1
    for text in (warning, failure + warning, warning + serving("08:00") + failure):
        Path("a").write_text(text)
        assert "the ring is odd" not in listed("a")


NOT_FOUND = "cannot open shared object file: No such file or directory"


@pytest.mark.parametrize(
    ("error", "cause"),
    [
        (f"libnuma.so.1: {NOT_FOUND}", "missing-library"),
        (f"libcurl.so.4: {NOT_FOUND}", "missing-library"),
        (f"libcudart.so.12: {NOT_FOUND}", "wrong-libraries"),
        ("libstdc++.so.6: version `GLIBCXX_3.4.32' not found (required by a.so)", "old-library"),
        ("engine.so: undefined symbol: ibv_reg_dmabuf_mr", "old-library"),
        ("_C.so: undefined symbol: _ZN3c104cuda9SetDeviceEi", "wrong-libraries"),
    ],
)
def test_only_a_library_of_cuda_or_torch_gets_the_advice_of_another_wheel(listed, error, cause):
    line = f"ImportError: {error}"
    Path("a.log").write_text(line)
    [found] = listed("a.log", "--json")["errors"]
    assert (found["name"], found["example"]) == (cause, line)
    assert cause_in(line).name == cause


def test_a_wrong_ucx_is_shown_although_the_server_starts(listed):
    warning = "UCX  WARN  UCP API version is incompatible: required >= 1.20, actual 1.17.0"
    Path("a.log").write_text(f"{warning}\nThe server is fired up and ready to roll!\n")
    assert "Warning that may be related: wrong-ucx" in listed("a.log")


@pytest.mark.parametrize(
    ("assertion", "race"),
    [
        ("req_id in self.requests", "vllm-43226"),
        ("RequestStatus.is_finished(req.status)", "vllm-51786"),
    ],
)
def test_vllms_assertion_on_a_completion_leads_to_its_race(listed, assertion, race):
    lines = [
        "EngineCore encountered a fatal error.",
        '  File "sched/scheduler.py", line 3224, in _update_from_kv_xfer_finished',
        f"    assert {assertion}",
        "AssertionError",
    ]
    text = "".join(f"(EngineCore pid=7) ERROR [core.py:1] {line}\n" for line in lines)
    Path("a.log").write_text(text)
    for given in ("a.log", text):
        assert listed(given, "--json")["races"][0]["name"] == race
