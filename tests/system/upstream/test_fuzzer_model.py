"""What the fuzzer's model has to get right on particular releases: make test-upstream."""

import msgspec
import pytest
from support import processes
from tools.upstream.known_bugs import BUGS, close_replayers, in_release, violations

from kvpoll.fuzzing.case import Case, Engine, Fault, Request, Setup, Topology, Wait

pytestmark = pytest.mark.engines


@pytest.fixture(scope="module", autouse=True)
def replayers():
    yield
    close_replayers()


@pytest.mark.parametrize("bug", [bug for bug in BUGS if bug.tuned], ids=lambda bug: bug.title)
def test_a_bug_that_the_model_used_to_hide_shows(bug):
    assert bug.shown_in(violations(bug.engine, bug.present, bug.backend, bug.witness))


def test_a_write_to_pages_that_decode_has_just_allocated_is_not_late():
    setup = Setup(prefill_pages=10, decode_pages=10, slots=4, options=("late_allocation",))
    steps = (Request(1, tokens=60, answer=24), Request(2, tokens=60, answer=24))
    assert violations("sglang", "1.0.1", "mooncake", Case(steps=steps, setup=setup)) == []


def test_mamba_states_are_cached_as_on_a_gpu():
    steps = (
        Request(1, tokens=70, shared=70),
        Wait(until="answer"),
        Request(2, tokens=70, shared=40),
    )
    case = Case(steps=steps, setup=Setup(options=("mamba", "prefix_cache")))
    assert violations("sglang", "1.0.2", "mooncake", case) == []


def test_a_retracted_request_is_computed_again_in_the_room_that_decode_chooses(tmp_path):
    # The fault would excuse a failure, so no invariant shows one.
    steps = (Request(answer=18), Wait(turns=5, until="transfer"), Fault("retract", "decode", 0.5))
    saved = {"kvpoll_fuzz": 6, "case": Case(steps=steps)}
    (path := tmp_path / "case.json").write_bytes(msgspec.json.encode(saved))
    command = in_release("sglang", "1.0.2", "-m", "kvpoll", "fuzz", "mooncake", "--replay", path)
    assert "request in room 7001: served" in processes.run(command, limit_s=900).stdout


@pytest.mark.parametrize(
    ("prefill", "options"),
    [(Engine(tp=2), ("late_allocation", "mla")), (Engine(pp=2), ("mamba", "window"))],
)
def test_a_deployment_that_sglang_refuses_is_no_finding(prefill, options):
    case = Case(Topology(prefill), (Request(),), setup=Setup(options=options))
    assert violations("sglang", "1.0.1", "mooncake", case) is None
