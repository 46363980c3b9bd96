"""Every tool carries out a change from its one file, and ``kvpoll check`` gives a verdict on it."""

import base64
import gzip
import json
import re
import shlex
from pathlib import Path

import pytest
from support.changes import LEASE, QUIET, RECEIPT, profile_of, with_mistake
from support.snippets import snippets

from kvpoll import sim
from kvpoll.cli import main
from kvpoll.proof.api import prove_profile
from kvpoll.sim.hooks import TransportHooks

REQUEST = {"at_s": 1, "input_tokens": 512, "output_tokens": 2}
ONE_PAGE = {"kv_pages": 1, "rows": 1}
SLOW_PROMPT = {
    "format": 6,
    "title": "a prompt takes 4 s",
    "topology": {
        "answers_take_pages": False,
        "prefill": {**ONE_PAGE, "tokens_per_s": 128},
        "decode": ONE_PAGE,
    },
    "workload": {"kind": "requests", "requests": [REQUEST]},
    "timing": {"hostile_s": 12, "probes": 0},
}
CLOCK = {"hostile_s": 12, "probes": 0, "tick_s": 0.5}
SHORT_LEASE = {"defects": [LEASE], "values": {"lease_s": 2, "heartbeat_s": 0.5}}


@pytest.fixture(autouse=True)
def in_a_folder_of_its_own(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def causes_in(scenario, **options):
    with Path("trace.jsonl").open("w") as trace:
        sim.run(scenario, record=trace, **options)
    return Path("trace.jsonl").read_text().partition("\n")[2]


@pytest.mark.filterwarnings("ignore:.*")
@pytest.mark.slow
def test_a_fault_and_a_hook_name_a_declared_message():
    class SendsNoRenewal(TransportHooks):
        """renewals are never sent"""

        def send(self, message):
            if message.name != "Renew":
                super().send(message)

    loss = {"kind": "message_loss", "target": "D0", "message": "Renew", "count": 20}
    assert "lease_expired" not in causes_in(SLOW_PROMPT, **SHORT_LEASE)
    assert "lease_expired" in causes_in({**SLOW_PROMPT, "fault": [loss]}, **SHORT_LEASE)
    assert "lease_expired" in causes_in(SLOW_PROMPT, hooks=[SendsNoRenewal], **SHORT_LEASE)


@pytest.mark.slow
def test_a_trace_with_declared_words_is_validated_and_drawn(capsys):
    change = ["--defect", str(RECEIPT)]
    assert main(["run", "happy", *change, "--record", "trace.jsonl"]) in (0, 4)
    assert main(["validate", "trace.jsonl", *change]) in (0, 4)
    assert main(["view", "happy", *change, "--out", "run.html"]) == 0
    [data] = re.findall(r'<script id="data"[^>]*>([^<]*)', Path("run.html").read_text("utf-8"))
    assert b"ReceiptReceived" in gzip.decompress(base64.b64decode(data))
    capsys.readouterr()
    assert main(["diagram", "receiver", *change]) == 0
    assert "Publishing" in capsys.readouterr().out


def is_confirmed(scenario, profile):
    result = sim.explore(scenario, profile=profile, only=["L8"], first=True)
    return bool(result.counterexamples) and result.save("L8") is not None


@pytest.mark.slow
def test_a_failure_after_a_lost_message_replays():
    scenario = {**SLOW_PROMPT, "timing": CLOCK, "faults": {"message_loss": 1}}
    assert is_confirmed(scenario, "reference+lost-messages-stay-lost,waiting_timeout_s=5")


def test_a_counterexample_replays_if_an_iteration_outlasts_a_tick():
    topology = {
        "answers_take_pages": False,
        "prefill": {"kv_pages": 2, "rows": 2},
        "decode": {"kv_pages": 1, "rows": 2, "iteration_s": 1},
    }
    requests = [{**REQUEST, "output_tokens": 6}, {**REQUEST, "at_s": 1.5}]
    workload = {"kind": "requests", "requests": requests}
    scenario = {**SLOW_PROMPT, "timing": CLOCK, "topology": topology, "workload": workload}
    timeouts = "admission_timeout_s=3,bootstrap_timeout_s=3.5"
    assert is_confirmed(scenario, f"reference+deadlines-are-fixed,{timeouts}")


def checked(path, capsys, *options):
    status = main(["check", str(path), "--json", *options])
    return status, json.loads(capsys.readouterr().out)


def test_a_file_without_rows_has_no_verdict(capsys):
    Path("empty.toml").write_text('title = "nothing yet"\n')
    assert checked("empty.toml", capsys)[0] == 4


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize(
    ("mistake", "tool"),
    [
        ("first-report-frees", "proof"),
        ("quiet-too-soon", "proof"),
        ("no-second-receipt", "explorer"),
    ],
)
def test_a_wrong_change_breaks(mistake, tool, tmp_path, capsys):
    status, result = checked(with_mistake(mistake, tmp_path), capsys)
    last = result["parts"][-1]
    assert (status, last["tool"]) == (1, tool)
    if tool != "proof":
        assert main(shlex.split(last["repeat"])[1:]) == 1


@pytest.mark.slow
@pytest.mark.long
def test_a_set_of_acknowledgements_is_proved_and_holds(capsys):
    status, result = checked(QUIET, capsys, "--seeds", "1")
    assert (status, result["unreached"]) == (0, [])


def write_the_tutorials_files():
    *parts, scenario = snippets("docs/change.md", "toml")
    Path("lease.toml").write_text("\n".join(parts))
    Path("lossy.toml").write_text(scenario)


def correct_the_tutorials_lease():
    [diff] = snippets("docs/change.md", "diff")
    wrong, right = re.findall(r"^[-+](.*)", diff, re.MULTILINE)
    Path("lease.toml").write_text(Path("lease.toml").read_text().replace(wrong, right))


def test_the_tutorial_ends_with_the_example_and_its_comparison(capsys):
    write_the_tutorials_files()
    correct_the_tutorials_lease()
    assert Path("lease.toml").read_text() == LEASE.read_text()
    assert main(shlex.split(snippets("docs/change.md", "sh")[-1])[1:]) == 0
    assert snippets("docs/change.md", "text")[-1] in capsys.readouterr().out


@pytest.mark.slow
def test_the_tutorials_mistake_is_caught(capsys):
    write_the_tutorials_files()
    status, result = checked("lease.toml", capsys)
    [finding] = result["parts"][-1]["findings"]
    assert (status, finding["name"]) == (1, "L8")
    assert "lease_expired" in finding["evidence"][0]


@pytest.mark.slow
@pytest.mark.long
def test_the_finished_lease_holds(capsys):
    assert checked(LEASE, capsys)[0] == 0


@pytest.mark.slow
@pytest.mark.long
def test_a_row_that_can_never_fire_is_named(tmp_path, capsys):
    status, result = checked(with_mistake("repeats-not-counted", tmp_path), capsys)
    assert status == 4
    assert "no_receipt" in result["unreached"][0]


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize(
    ("sending", "is_needless"),
    [
        ("AbortRequested = ['+ Failed: Send(Stop)']", False),
        ("LinkRestored = ['+ Bootstrapping: Send(Stop)']", True),
    ],
)
def test_only_a_message_about_a_failure_may_fail_a_request(sending, is_needless):
    Path("stop.toml").write_text(f"""
        title = "decode can stop a request"
        causes = ["stopped"]
        messages.Stop = {{ to = "sender" }}
        receiver.{sending}
        sender.StopReceived = [
          "+ Bootstrapping -> Failed because stopped:",
          "    CancelDeadline(bootstrap), NotifyDecode(Failed)",
        ]
    """)
    result = prove_profile(profile_of(Path("stop.toml")), only_changed=True)
    assert ("succeeds" in [found.name for found in result.failures]) == is_needless
