"""What the fuzzer generates from a driver's declarations and a user's configuration. No engine
runs.
"""

import itertools
import json

import msgspec
import pytest

from kvpoll.commands.verbs import perform
from kvpoll.fuzzing.adapter_options import kvpoll_paths
from kvpoll.fuzzing.api import EngineCluster, configured
from kvpoll.fuzzing.case import Abort, Case, Fault, Request, Reset, Wait
from kvpoll.fuzzing.generation.generator import batches, generate, step_sources
from kvpoll.fuzzing.generation.interleavings import REPEATS, Batch, overlaps
from kvpoll.fuzzing.generation.mutation import Mutator, inserted
from kvpoll.fuzzing.generation.shrinker import shrink
from kvpoll.fuzzing.generation.values import Random
from kvpoll.fuzzing.given import Given
from kvpoll.fuzzing.guidance.corpus import Entry, Parent
from kvpoll.fuzzing.guidance.tracer import Moment
from kvpoll.fuzzing.playing.refusals import obstacle
from kvpoll.spec import trace
from kvpoll.spec.vocabulary import Incarnation

DECLARED = {
    "options": (kvpoll_paths({}),),
    "fields": {"cache_salt": {}},
    "has_limits": True,
    "batch": 20,
}
Transfers = type("Transfers", (EngineCluster,), DECLARED | {"check": lambda given: None})
Caches = type(
    "Caches", (Transfers,), {"is_cache": True, "cache_faults": ("transfer_slow", "transfer_fail")}
)


def drawn(driver):
    cases = list(itertools.islice(generate(0, driver), 600))
    mutator = Mutator(step_sources(driver, rng := Random(0)), rng)
    cases += [
        mutator.mutate(Parent(Entry(each, (Moment(len(each.steps), 3),), False), 0))
        for each in cases
    ]
    assert all(obstacle(driver, each) is None for each in cases)
    assert msgspec.json.decode(msgspec.json.encode(cases), type=list[Case]) == cases
    return cases, [step for each in cases for step in each.steps]


def test_cases_read_abort_in_bursts_and_follow_the_users_sizes_and_limits():
    driver = configured(Transfers, prefill_flags="-tp=2", decode_flags="--max_model_len 90")
    cases, steps = drawn(driver)
    assert {(each.topology.prefill.tp, each.given) for each in cases} == {(2, driver.given)}
    assert {(), ("reads",), ("mooncake", "reads")} < {each.setup.options for each in cases}
    assert any(
        len({step.back for step in each.steps if isinstance(step, Abort)}) == 4 for each in cases
    )
    requests = [each for each in steps if isinstance(each, Request)]
    assert {89, 90, 91} < {each.tokens for each in requests} and any(
        each.fields for each in requests
    )
    assert shrink(cases[0], lambda _: True).given == driver.given


def test_a_cache_runs_alone_with_resets_conversations_and_faults_of_its_own():
    cases, steps = drawn(Caches)
    assert all(each.topology.alone for each in cases) and {
        Reset("decode"),
        Reset("decode", True),
    } < {*steps}
    assert any(isinstance(each, Request) and each.text and each.answered for each in steps)
    assert {each.part for each in steps if isinstance(each, Fault) and "transfer" in each.kind} == {
        "cache"
    }


def test_the_case_whose_abort_has_met_a_write_gets_the_further_interleavings():
    posted = trace.WritePosted(0, "P0", 0, Incarnation(1, 0, 0), "D0", 0, False, (), (), None)
    settled, aborted = (
        trace.WriteSettled(0, "P0", 0, True),
        trace.GivenUp(0, "R", (1, 0), "aborted"),
    )
    cases = next(each for each in batches(0, Transfers) if len(each) > 20)
    promising = max(cases, key=lambda each: len(each.steps))
    for case in (batch := Batch(cases)):
        batch.overlaps[case] = overlaps(
            [posted, aborted, settled] if case == promising else [posted, settled, aborted]
        )
    assert (
        len({each.interleaving for each in batch.overlaps if each.steps == promising.steps})
        == 1 + REPEATS
    )


def test_steps_that_are_added_during_a_wait_split_it_and_an_abort_keeps_its_request():
    steps, new = (Request(1), Wait(10), Abort("decode")), Request(2)
    assert inserted(steps, Moment(1, 3, 0.03), [new]) == [
        Request(1),
        Wait(3),
        new,
        Wait(7),
        Abort("decode", 1),
    ]
    assert inserted(steps, Moment(3, 40, 30.1), [new]) == [*steps, Wait(for_s=30.1), new]


@pytest.mark.parametrize(
    ("words", "problem"),
    [
        (["nixl", "--flags=vllm serve"], "without a command"),
        (["nixl", "--flags=--tp-size 8"], "1, 2 or 4"),
        (["nixl", "--flags=--context-length"], "whole number"),
        (["nixl", "--flags=--a 'b"], "closing quotation"),
        (["nixl", "--fields=[]"], "JSON object"),
        (["ascend"], "lacks a stand-in"),
        (["LMCacheMPConnector"], "lacks LMCache's server"),
    ],
)
def test_what_cannot_run_gets_one_line(words, problem, capsys):
    assert perform(["fuzz", *words]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert problem in line


def test_a_finding_alone_cannot_make_an_engine_load_code(tmp_path, capsys):
    assert (
        Given(
            ("--swa-full-tokens-ratio=0.5", "--page-size", "1"), fields='{"a": {"b": [true]}}'
        ).unsafe()
        is None
    )
    for flag in (
        "--disaggregation-decode-enable-radix-cache",
        "--encoder-only",
        "--hicache-io-backend=direct",
    ):
        assert Given((flag,)).unsafe() is None
    for flag in (
        "--trust-remote-code",
        "--decode-log-directory",
        "--code-revision",
        "--profile-dir",
    ):
        assert Given((flag,)).unsafe() == flag
    case = {"given": {"decode_flags": ["--scheduler-cls", "theirs.Scheduler"]}}
    (path := tmp_path / "case.jsonl").write_text(json.dumps({"kvpoll_fuzz": 3, "case": case}))
    assert perform(["fuzz", "NixlConnector", "--replay", str(path)]) == 2
    assert "add '--decode-flags=--scheduler-cls theirs.Scheduler'" in capsys.readouterr().err
