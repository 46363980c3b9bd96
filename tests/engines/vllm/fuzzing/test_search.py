"""The fuzzer over vLLM's engine core: built-in connectors, ours, and a third party's."""

from __future__ import annotations

import itertools
from pathlib import Path
from typing import Any

import pytest
import vllm.model_executor.models.llama
import vllm.v1.engine.core  # noqa: F401  (each search is forked from here, and so need not import these)
from packaging.version import Version

from kvpoll.engines.vllm import releases
from kvpoll.engines.vllm.queued_kernels import QueuedKernels
from kvpoll.fuzzing.api import replay_all
from kvpoll.fuzzing.case import Case, Engine, Fault, Request, Retry, Setup, Topology, Wait
from kvpoll.spec import trace
from kvpoll.spec.source import BadInput
from kvpoll.testing import fuzz, replay

pytestmark = pytest.mark.ci

PATHS = [(), ("reads",), ("mooncake",), ("mooncake", "reads")]
DRAFTING = [("speculation",), ("speculation", "mamba"), ("speculation", "reads")]
# Whether a drafter's late write hits a load depends on the length of the first prompt.
DRAFTED_LENGTHS = (50, 52)
DRAFTING_CASES = list(itertools.product(DRAFTING, DRAFTED_LENGTHS))
RECIPE = {"kv_connector": "NixlConnector", "kv_role": "kv_both", "kv_buffer_device": "cuda"}
OFFLOADING = {
    "kv_connector": "OffloadingConnector",
    "kv_connector_extra_config": {"cpu_bytes_to_use": 10**11},
}
MEMBERS = {"connectors": [OFFLOADING, {"kv_connector": "KvpollConnector"}]}
CONNECTORS = {
    "pull": RECIPE,
    "push": "NixlPushConnector",
    "mooncake": "MooncakeConnector",
    "kvpoll": "KvpollConnector",
    "multi": {"kv_connector": "MultiConnector", "kv_connector_extra_config": MEMBERS},
}


@pytest.mark.parametrize("name", CONNECTORS)
def test_decode_runs_on_the_bytes_of_both_prefill_ranks(name: str) -> None:
    setup = Setup(options=("async_scheduling", "chunks", "window"))
    found = replay(
        CONNECTORS[name], Case(Topology(Engine(tp=2)), (Request(tokens=70),), setup=setup)
    )
    assert not found.violations
    own = [each for each in found.events if getattr(each, "incarnation", (0,))[0] == 7001]
    writes = {
        (each.node, each.target) for each in own if isinstance(each, trace.WritePosted)
    }  # a cache has some too
    assert {node for node, target in writes if target == "D0" != node} == {"P0/tp0", "P0/tp1"}
    assert [
        each.chunk for each in own if isinstance(each, trace.Computed) and each.node == "D0"
    ] == [2]


def reusing_blocks(options: tuple[str, ...], tokens: int) -> Case:
    """Return a case in which the second request waits for the blocks of the first."""
    first = Request(1, tokens=tokens, answer=5)
    steps = first, Wait(until="transfer"), Request(2, tokens=78, answer=5)
    return Case(steps=steps, setup=Setup(decode_pages=7, options=options))


@pytest.fixture(scope="module")
def ours() -> dict[Any, Any]:
    """The runs of kvpoll's connector, which share one warm-up."""
    steps = (
        Fault("message_drop", "decode", 3),
        Request(),
        Wait(until="transfer"),
        Fault("crash", "prefill", 0),
    )
    cases: dict[Any, Any] = {
        each: Case(steps=(Request(tokens=40),), setup=Setup(options=each)) for each in PATHS
    }
    cases |= {key: reusing_blocks(*key) for key in DRAFTING_CASES}
    cases["brief waits"] = Case(steps=steps, setup=Setup(options=("async_scheduling",)))
    cases["overtaken"] = Case(
        steps=(Request(), Retry("prefill")), setup=Setup(options=("priorities",))
    )
    cases["stuck write"] = (
        Path(__file__).parents[4] / "reports/results/fuzz/kvpoll-slow-write.jsonl"
    )
    return dict(zip(cases, replay_all("KvpollConnector", list(cases.values())), strict=True))


def test_kvpoll_reads_exactly_in_the_cases_with_that_option(ours: dict[Any, Any]) -> None:
    runs = [ours[each] for each in PATHS]
    assert [(each.broken, "reads from P0" in str(each.events)) for each in runs] == [
        ([], False),
        ([], True),
    ] * 2


def test_a_finished_requests_drafter_overwrites_a_load_only_if_nobody_waits(
    ours: dict[Any, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    assert [ours[key].broken for key in DRAFTING_CASES] == [[]] * len(DRAFTING_CASES)

    monkeypatch.setattr(QueuedKernels, "plan_step", lambda self, step, loads: set())
    release = Version(releases.version()).release[:2]
    vllm_waits = release >= (0, 36)
    # On 0.35, the case with Mamba layers does not reach the race.
    racing = [options for options in DRAFTING if release != (0, 35) or "mamba" not in options]
    cases = [reusing_blocks(*key) for key in DRAFTING_CASES]
    runs = dict(zip(DRAFTING_CASES, replay_all("KvpollConnector", cases), strict=True))
    for options in racing:
        broken = {name for tokens in DRAFTED_LENGTHS for name in runs[options, tokens].broken}
        assert broken == (set() if vllm_waits else {"S5"}), options


def test_a_read_of_freed_blocks_is_reported_but_no_call_that_the_fuzzer_blocks() -> None:
    """NixlConnector's lease ends after 30 s. No other request has to reuse the blocks.

    From vLLM 0.36 on, prefill sends the end of the lease to decode, which then declines the late read.
    """
    late_read = [] if Version(releases.version()).release >= (0, 36) else ["S5"]
    cases = [Case(steps=(Request(late="decode", late_s=late_s),)) for late_s in (20, 45)]
    cases.append(Case(steps=(Fault("transfer_block", "decode", 8), Request())))
    assert [each.broken for each in replay_all(RECIPE, cases)] == [[], late_read, []]


def test_blocks_whose_answer_the_proxy_has_discarded_may_wait_for_their_timeout(
    ours: dict[Any, Any],
) -> None:
    assert not ours["overtaken"].broken and "bootstrap_timeout" in str(ours["overtaken"].logged)


def test_brief_waits_in_many_steps_are_no_blocked_step(ours: dict[Any, Any]) -> None:
    assert not ours["brief waits"].broken


def test_a_stuck_write_to_a_decode_that_has_restarted_keeps_no_other_blocks(
    ours: dict[Any, Any],
) -> None:
    assert not ours["stuck write"].broken


def test_a_short_search_finds_nothing_in_kvpoll() -> None:
    report = fuzz("KvpollConnector", seed=1, cases=48)
    assert not report.findings and not report.refused
    assert report.loaded > 36


@pytest.mark.long
def test_a_planted_bug_is_found_in_a_connector_from_the_working_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "theirs.py").symlink_to(Path(__file__).with_name("careless_connector.py"))
    monkeypatch.chdir(tmp_path)
    config = {"kv_connector": "CarelessConnector", "kv_connector_module_path": "theirs"}

    def is_planted(finding: Any) -> bool:
        has_wrong_kv = any(each.invariant == "S5" for each in finding.violations)
        return has_wrong_kv and all(
            each.invariant != "S5" for each in replay(RECIPE, finding.case).violations
        )

    assert any(map(is_planted, fuzz(config, seed=2, cases=80, until=is_planted).findings))


@pytest.mark.parametrize(
    ("config", "remedy"),
    [
        ({"kv_connector": "NixConnector"}, "NixlConnector"),
        ({**RECIPE, "kv_connector_extra": {}}, "kv_connector_extra_config"),
        ({**RECIPE, "kv_load_failure_policy": "retry"}, "'recompute' or 'fail'"),
        (
            {"kv_connector": "Mine", "kv_connector_module_path": "no_such_module"},
            "run this in its folder",
        ),
        ({"kv_connector": "MultiConnector"}, '"connectors"'),
    ],
)
def test_a_wrong_configuration_is_refused_with_a_remedy(
    config: dict[str, Any], remedy: str
) -> None:
    with pytest.raises(BadInput, match=remedy):
        fuzz(config, cases=1)


def test_a_failed_notification_has_its_effect() -> None:
    """With MLA, decode reads from one prefill rank and only notifies the other."""
    steps = (Fault("notify_fail", "decode", 0.0), Request())
    found = replay(RECIPE, Case(Topology(Engine(tp=2)), steps, setup=Setup(options=("mla",))))
    assert found.unfired == []
