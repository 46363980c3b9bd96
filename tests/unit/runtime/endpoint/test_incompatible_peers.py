"""A prefill that decode cannot talk to is reported by what is wrong, and not as lost."""

import json

import pytest
from msgspec.structs import replace
from support.endpoint_stage import LIMIT_S, SOON, Stage

import kvpoll
from kvpoll.cli import main
from kvpoll.runtime import KVPoll
from kvpoll.runtime.api import endpoint
from kvpoll.runtime.control.messages import RUNS, VERSION
from kvpoll.runtime.hosting.lookups import rank_info


def doctor(capsys, stage, *options):
    status = main(["doctor", "--peer", f"http://{stage.address}", "--json", *options])
    found = json.loads(capsys.readouterr().out)
    has_skipped = any(step["result"] == "skipped" for step in found["steps"])
    assert status == (1 if found["failed"] else 4 if has_skipped else 0)
    assert found["healthy"] == (status == 0)
    return found["failed"], found["steps"][-1]["note"]


def test_a_wrong_secret(capsys, tmp_path, monkeypatch):
    monkeypatch.setattr("kvpoll.harness.peer_check.LOOK_S", 0.2)
    with Stage(
        transport="shm", numbers=SOON, prefill={"secret": b"one"}, decode={"secret": b"two"}
    ) as stage:
        for _ in range(2):  # the second finds the rank known to be unusable
            transfer = stage.admit()[1]
            assert transfer.wait(timeout_s=LIMIT_S) is KVPoll.Failed
            assert (
                transfer.failure
                == f"wrong_secret: {stage.address} rejects this rank's secret; give both sides the same one"
            )
        assert doctor(capsys, stage)[0] == "secret"
        (tmp_path / "secret").write_bytes(b"one\r\n")
        assert doctor(capsys, stage, "--secret-file", str(tmp_path / "secret")) == (
            None,
            "every rank wrote 64256 bytes over shm",
        )


def test_another_wire_version(capsys, monkeypatch):
    def of_the_next_release(*given, **named):
        info = rank_info(*given, **named)
        return type(info)(
            **{name: getattr(info, name) for name in info.__struct_fields__}
            | {"wire_version": VERSION + 1}
        )

    monkeypatch.setattr(endpoint, "rank_info", of_the_next_release)
    with Stage(transport="tcp") as stage:
        transfer = stage.admit()[1]
        assert transfer.wait(timeout_s=LIMIT_S) is KVPoll.Failed
        told = f"{stage.address} has wire version {VERSION + 1}, this process version {VERSION}; run the same kvpoll on both sides"
        assert transfer.failure == f"wrong_version: {told}" and doctor(capsys, stage) == (
            "wire version",
            told,
        )


@pytest.mark.parametrize(("release", "is_refused"), [("0.9 or older", True), ("0.10.0", False)])
def test_the_doctor_fails_for_a_prefill_that_decode_would_refuse(
    capsys, monkeypatch, release, is_refused
):
    def of_that_release(*given, **named):
        info = rank_info(*given, **named)
        others = [feature for feature in info.features if not feature.startswith(RUNS)]
        registered = [] if is_refused else [RUNS + release]  # 0.9 registers none.
        return replace(info, features=(*others, *registered))

    monkeypatch.setattr(endpoint, "rank_info", of_that_release)
    with Stage(transport="tcp") as stage:
        failed, note = doctor(capsys, stage)
    assert (failed is not None) == note.startswith(f"prefill runs kvpoll {release}") == is_refused


def test_both_sides_report_their_own_and_each_others_release():
    with Stage() as stage:
        stage.served()
        prefill, decode = stage.prefill.health(), stage.decode.health()
        assert prefill["version"] == decode["version"] == kvpoll.__version__ == "0.11.0"
        assert prefill["peer_versions"] == {"D": "0.11.0"}
        assert decode["peer_versions"] == {stage.address: "0.11.0"}
