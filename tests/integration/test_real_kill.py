"""SIGKILL of every kind of process at every poll state of a request, and restarts at the same
address.

Time runs no faster than the wall's: a new process that has to wait for a core is not taken for a
dead one.
"""

from __future__ import annotations

from itertools import product
from pathlib import Path

import pytest
from integration.real_cluster import MOMENTS, Play

from kvpoll.spec.trace import NodeStarted, Resulted, Stepped

NEED_THE_SERVER = [("P0", "Bootstrapping"), ("D0", "Bootstrapping")]
"""Later, nobody asks it anything."""


@pytest.mark.slow
def test_every_process_is_killed_at_every_poll_state_of_a_request(tmp_path: Path) -> None:
    """Twenty requests, each brought to a moment and struck there; each time the cluster serves
    again afterwards.
    """
    with Play(tmp_path, speed=1.0) as play:
        play.registered()
        play.served()
        for victim, (node, poll) in [
            *product(("P0", "D0"), MOMENTS),
            *product(["B0"], NEED_THE_SERVER),
        ]:
            kill_at(play, victim, node, poll)
        play.heal()
        verdict = play.verdict()
    assert verdict.broken == {}
    lives = [event.node for event in verdict.events if isinstance(event, NodeStarted)]
    assert [lives.count(node) for node in ("P0", "D0", "B0")] == [len(MOMENTS) + 1] * 2 + [
        len(NEED_THE_SERVER) + 1
    ]


def kill_at(play: Play, victim: str, node: str, poll: str) -> None:
    """One request reaches ``poll`` on ``node``, which stands still there; then the victim is
    killed.
    """
    request = play.bring(node, poll)
    fault = play.began(victim, "rank_crash")
    play.kill(victim)
    if node != victim:
        play.go_on(node)
    survivors = {"P0", "D0"} - {victim}
    play.over(request, *survivors)
    play.answered(request)
    for survivor in survivors:
        accounted = (
            f"every page of {survivor} having a reason, after {victim} died at {poll} of {node}"
        )
        play.until(lambda survivor=survivor: is_accounted_for(play, survivor), accounted)
    play.restart(victim)
    play.ended(victim, "rank_crash", fault)
    play.registered()
    play.served()


def is_accounted_for(play: Play, node: str) -> bool:
    """Pages that are still held belong to a request that decodes, or whose lease says why they are
    kept.
    """
    leases = [
        [
            step.lease_after
            for step in play.seen(Stepped, node=node)
            if step.incarnation.pair == pair
        ][-1]
        for pair in play.held(node)
    ]
    return set(leases) <= {"Draining", "Quarantined", "Settled"}


@pytest.mark.slow
def test_a_peer_is_back_at_its_address_before_anybody_missed_it_or_long_after(
    tmp_path: Path,
) -> None:
    """Restarted within a tenth of the suspicion time, and again: the former life's requests end,
    new ones succeed.

    The other side stands still at each poll of a request while its peer dies and comes back, so
    what it hears first comes from the new life, at the old address. Nobody is suspected: that
    somebody died is proven, not guessed. In the end prefill stays away until decode has given it
    up: what comes meanwhile fails, what comes later is served.
    """
    with Play(tmp_path, speed=1.0) as play:
        play.registered()
        play.served()
        addresses = {node: play.child(node).endpoint for node in ("P0", "D0")}
        for survivor, poll in MOMENTS:
            victim = "D0" if survivor == "P0" else "P0"
            request = play.bring(survivor, poll)
            fault = play.began(victim, "quick_restart")
            play.kill(victim)
            play.restart(victim)
            play.ended(victim, "quick_restart", fault)
            assert play.child(victim).endpoint == addresses[victim]
            play.go_on(survivor)
            play.registered()
            play.answered(request)
            play.over(request, survivor)
            play.served()
        fault = play.began("P0", "rank_crash")
        request = play.bring("D0", "WaitingForInput")
        play.kill("P0")
        play.go_on("D0")
        assert play.answered(play.submit()).cause == "connection_refused"
        assert play.answered(request).ok is False
        play.past(15.0)
        play.restart("P0")
        play.ended("P0", "rank_crash", fault)
        play.registered()
        play.heal()
        verdict = play.verdict()
    assert verdict.broken == {}
    assert [event.ok for event in verdict.events if isinstance(event, Resulted)][-2:] == [
        True,
        True,
    ]
