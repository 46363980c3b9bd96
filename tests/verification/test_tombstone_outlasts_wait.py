"""Prefill must remember a Success for as long as a decode that has missed it can send anything."""

import logging

import pytest
from support.endpoint_stage import Stage

from kvpoll import sim
from kvpoll.cli import main
from kvpoll.engines.tombstones import with_tombstone
from kvpoll.engines.vllm import timeouts
from kvpoll.spec.adapters import ADAPTERS
from kvpoll.spec.protocol import load
from kvpoll.statemachine.prefill.receipts import Receipts
from kvpoll.testing import UncheckedWarning

ADVICE = "must be less than tombstone_timeout_s"


def invariants_broken_without_status(**options):
    """Lose every Status, and also the first aborts of the decode that then times out."""
    loss = {"kind": "message_loss", "count": 100_000}
    scenario = {
        "format": 3,
        "timing": {"hostile_s": 400, "probes": 0},
        "workload": {
            "kind": "requests",
            "requests": [{"at_s": 1, "input_tokens": 4000, "output_tokens": 4}],
        },
        "fault": [
            loss | {"target": "P0", "message": "Status", "at_s": 0.5, "for_s": 399.5},
            loss | {"target": "D0", "message": "Abort", "at_s": 300, "for_s": 15},
        ],
    }
    with pytest.warns(UncheckedWarning, match="less often than its count"):
        result = sim.run(scenario, adapter="sglang", **options)
    return {violation.invariant for violation in result.violations}


def test_with_sglangs_timeouts_a_late_abort_re_creates_no_room():
    assert "S4" not in invariants_broken_without_status()


@pytest.mark.parametrize("tombstone_s", [150, 310])
@pytest.mark.parametrize("knows_publication", [True, False])
def test_a_shorter_tombstone_gets_a_warning_and_leaves_only_the_publication_to_know_an_abort(
    tombstone_s, knows_publication, monkeypatch
):
    if not knows_publication:
        monkeypatch.setattr(Receipts, "is_closed", lambda *_: False)
    with pytest.warns(UserWarning, match=ADVICE):
        broken = invariants_broken_without_status(values={"tombstone_timeout_s": tombstone_s})
    assert ("S4" not in broken) == knows_publication


@pytest.mark.parametrize("adapter", ["", *ADAPTERS])
def test_no_bundled_profile_gets_the_warning(adapter):
    protocol = load()
    for name in protocol.profiles:
        assert protocol.limit_warnings(protocol.profile(name, adapter)) == []


def test_the_warning_does_not_fail_a_command(capsys):
    assert main(["run", "happy", "--set", "waiting_timeout_s=300", "--require-checked"]) == 0
    assert ADVICE in " ".join(capsys.readouterr().err.split())


@pytest.mark.parametrize(("waiting_s", "count"), [(120, 0), (300, 2)])
def test_each_endpoint_logs_the_warning_and_serves(caplog, waiting_s, count):
    with caplog.at_level(logging.WARNING), Stage(numbers={"waiting_timeout_s": waiting_s}) as stage:
        stage.served()
    assert caplog.text.count(ADVICE) == count


@pytest.mark.parametrize(
    ("adapter", "given", "tombstone_s", "warning_count"),
    [
        ("vllm", {}, 150, 0),
        ("vllm", {"waiting_timeout_s": 10}, 150, 0),
        ("vllm", {"waiting_timeout_s": 600}, 630, 0),
        ("sglang", {}, 330, 0),
        ("sglang", {"decode_tombstone_timeout_s": 60}, 370, 0),
        ("sglang", {"waiting_timeout_s": 900}, 930, 0),
        ("sglang", {"waiting_timeout_s": 100_000}, 330, 1),
        ("sglang", {"tombstone_timeout_s": 100}, 100, 1),
    ],
)
def test_an_adapters_tombstone_follows_the_wait(adapter, given, tombstone_s, warning_count):
    protocol = load()
    numbers = with_tombstone({**ADAPTERS[adapter].numbers, **given}, given)
    profile = protocol.sound(protocol.changed(protocol.profile("reference"), values=numbers))
    assert profile.number("tombstone_timeout_s") == tombstone_s
    assert len(protocol.limit_warnings(profile)) == warning_count


def test_the_vllm_adapter_derives_its_tombstone():
    assert timeouts.numbers({"waiting_timeout_s": "600"})["tombstone_timeout_s"] == 630
