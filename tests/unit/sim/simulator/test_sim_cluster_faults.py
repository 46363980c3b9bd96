"""Slow requests, pauses, drains and delayed ranks fail nothing; a dead peer and the overall limit
end a request.
"""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from support.sim_stage import Played, scenario

from kvpoll.runtime import transports
from kvpoll.sim.inputs.scenario import find
from kvpoll.sim.inputs.topology import CHOICES, TRANSPORTS
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import NodeStopped, Released, Reserved, Resulted, Stepped, WriteSettled

both_orders = pytest.mark.parametrize("dispatch", CHOICES["dispatch"])


def bundled(name: str, topology: str = "") -> str:
    """The text of a bundled scenario without its title, with these keys in [topology]."""
    return (
        f"{find(name).read_text(encoding='utf-8').partition(chr(10))[2]}\n[topology]\n{topology}\n"
    )


def result(run: Played, rid: str = "r0") -> Resulted:
    (found,) = run.of(Resulted, rid=rid)
    return found


# -- groups


def test_a_group_reuses_pages_only_when_every_rank_is_free() -> None:
    run = Played(bundled("group-release"))
    late_s = run.of(WriteSettled, node="P0/tp1")[0].t
    assert late_s > 3.0 and result(run, "r1").ok and run.outcome.violations == {}
    for node in ("D0/tp0", "D0/tp1"):
        first, second = run.of(Reserved, node=node, pool="kv")[:2]
        assert set(first.pages) == set(second.pages)
        assert late_s < run.of(Released, node=node, pool="kv")[0].t <= second.t
    broken = Played(bundled("group-release"), "reference+one-rank-frees-the-group")
    assert broken.outcome.violations["S1"].node == "D0/tp1"


# -- long requests


@both_orders
def test_a_healthy_request_outlasts_every_timeout(dispatch: str) -> None:
    text = bundled("long-prompt", f'dispatch = "{dispatch}"')
    run = Played(text)
    assert result(run).ok and result(run).t > 400 and run.outcome.violations == {}
    fixed = Played(text, "reference+deadlines-are-fixed")
    assert not result(fixed).ok and "L8" in fixed.outcome.violations


@both_orders
def test_the_overall_limit_ends_a_request_that_is_still_renewed(dispatch: str) -> None:
    run = Played(bundled("long-prompt", f'dispatch = "{dispatch}"'), request_timeout_s=330)
    assert (result(run).ok, result(run).cause) == (False, "request_timeout")
    assert 331 <= result(run).t < 346 and run.outcome.violations == {}


def test_the_bound_of_l1_follows_raised_timeouts() -> None:
    """Without renewal, only the settings can tell L1 that 600 s are allowed."""
    text = (
        bundled("long-prompt")
        .replace("800_000", "1_200_000")
        .replace("hostile_s = 450", "hostile_s = 700")
    )
    run = Played(text, "reference+deadlines-are-fixed", waiting_timeout_s=900)
    assert result(run).ok and result(run).t > 600 and run.outcome.violations == {}


# -- pauses, deaths and drains


def struck(kind: str, target: str, at_s: float, for_s: float, topology: str = "") -> str:
    """One request that arrives at 1 s and computes for 10 s, and one fault."""
    return f"""
[topology]
{topology}
[topology.prefill]
tokens_per_s = 2000.0
[workload]
kind = "requests"
requests = [{{ at_s = 1.0, input_tokens = 20_000, output_tokens = 16 }}]
[timing]
hostile_s = 60
[[fault]]
kind = "{kind}"
target = "{target}"
at_s = {at_s}
for_s = {for_s}
"""


@pytest.mark.parametrize("target", ["P0", "D0"])
def test_a_pause_of_20_s_fails_nothing(target: str) -> None:
    text = struck("pause", target, 2.0, 20.0)
    run = Played(text)
    assert result(run).ok and result(run).t > 22 and run.outcome.violations == {}
    assert not result(Played(text, heartbeat_max_silent=2)).ok, (
        "silence must count for less than a closed connection"
    )


@pytest.mark.parametrize(
    ("target", "peer", "cause"), [("P0", "D0", "prefill_lost"), ("D0", "P0", "decode_lost")]
)
def test_a_killed_peer_is_reported_within_5_s(target: str, peer: str, cause: str) -> None:
    """The router is cut off and no write is posted for 10 s, so the rank has only its heartbeats to
    go by.
    """
    late = '[[fault]]\nkind = "partition"\ntarget = "R"\npeer = "*"\nat_s = 1.5\nfor_s = 40\n'
    text = struck("rank_crash", target, 2.0, 40.0, "chunk_tokens = 20480") + late

    def noticed(run: Played) -> Stepped:
        return run.of(Stepped, node=peer, poll_after="Failed")[0]

    failed = noticed(Played(text))
    assert (failed.fact, failed.cause) == ("PeerSuspected", cause) and failed.t < 2.0 + 5.0
    assert noticed(Played(text, heartbeat_max_failure=15)).t > 2.0 + 5.0


@both_orders
@pytest.mark.parametrize("target", ["P0", "D0"])
@pytest.mark.parametrize("at_s", [1.0001, 1.002, 1.005, 1.01, 5.0])
def test_a_drain_fails_no_admitted_request(dispatch: str, target: str, at_s: float) -> None:
    """The moments are: before the request reaches a rank, during the lookup, after it, and during
    the transfer.
    """
    run = Played(struck("drain", target, at_s, 20.0, f'dispatch = "{dispatch}"'))
    assert result(run).ok and run.outcome.violations == {}
    assert run.of(NodeStopped, node=target)[0].t > 11.0


# -- scenario keys


def test_the_presets_state_what_the_shipped_transports_can_prove() -> None:
    caps = {name: transports._class(name).caps for name in transports.NAMES if name != "cuda_ipc"}
    cuda_ipc = transports.make(
        "cuda_ipc", "P0", 0, lambda: None, print, device=SimpleNamespace(kind="cuda")
    )
    caps["cuda_ipc"] = cuda_ipc.caps
    cuda_ipc.close()
    assert {
        name: (preset["refuses_writes"], preset["proves_exit"])
        for name, preset in TRANSPORTS.items()
    } == {
        name: (not each.one_sided, each.proves_death)
        for name, each in (caps | dict.fromkeys(("unfenced", "nvlink"), caps["nixl"])).items()
    }


def test_a_room_has_64_bits() -> None:
    text = '[workload]\nkind = "requests"\nrequests = [{{ at_s = 1, input_tokens = 9, output_tokens = 2, room = {} }}]'
    found = result(Played(text.format(2**64 - 1)))
    assert found.ok and found.pair == (2**64 - 1, 0)
    with pytest.raises(BadInput, match=r"below 2\*\*64"):
        scenario(text.format(2**64))


def test_a_paused_rank_is_not_blamed_for_the_health_of_its_engine() -> None:
    """It cannot register again or answer a health check, and O2 took its last answer for a false
    one.
    """
    run = Played("""
[topology.prefill]
tp = 2
[workload]
kind = "requests"
requests = [{ at_s = 1.0, input_tokens = 1, output_tokens = 1 }]
[timing]
hostile_s = 10
[[fault]]
kind = "bootstrap_amnesia"
target = "B0"
at_s = 0.1
for_s = 0.1
[[fault]]
kind = "rank_pause"
target = "P0/tp1"
at_s = 0.1
for_s = 8
""")
    assert (run.outcome.violations, run.outcome.unfired) == ({}, []) and result(run).ok
