"""What the operator does. Each episode gets a fleet and its clients, and runs on both fleets at
once.
"""

import time
from concurrent.futures import wait
from contextlib import nullcontext, suppress
from functools import partial

from support.waiting import until
from tools.day.fleet import SIDES, SLOTS

IDLE_S, LONG_PAUSE_S = 125, 190
"""Longer than ``engine_stall_s``; and than that plus vLLM's ``bootstrap_timeout_s``."""

PAGES_LIMIT_S = 15


def upgrade(fleet, clients):
    """A rolling upgrade from the last release, prefill first. The built-in connector's servers are
    replaced likewise.
    """
    for old in fleet.servers:
        fleet.add(old.side)
        wait([clients.ask(f"beside the old {old.side} {number}") for number in range(6)])
        fleet.remove(old)
        wait([clients.ask(f"without the old {old.side} {number}") for number in range(2)])


def burst(fleet, clients):
    """Forty requests at once, ten times decode's slots."""
    with fleet.timed("answer all"):
        wait([clients.ask(f"burst {number}", length=20 + 7 * number) for number in range(40)])


def idle(fleet, clients):
    """Two minutes without a request, and then a slow prompt."""
    with clients.away():
        time.sleep(IDLE_S)
    fleet.slow_down("prefill", 1)
    with fleet.timed("first answer"):
        clients.ask("first").result()
    fleet.slow_down("prefill", 0)


def pause(fleet, clients, kind, sides=SIDES, hold_s=1):
    """Requests are running, queued on decode, being computed, and arrive during the pause."""
    fleet.slow_down("decode", 0.4)
    for number in range(SLOTS):
        clients.ask(f"running {number}", tokens=20)
    time.sleep(2.5)
    clients.ask("queued")
    time.sleep(1)
    fleet.slow_down("prefill", 0.4)
    clients.ask("being computed", length=800)
    time.sleep(0.5)
    with fleet.timed("pause"), fleet.aborting() if kind == "abort" else nullcontext():
        fleet.pause(fleet.PAUSES[kind], sides)
    clients.ask("during the pause")
    clients.is_away = hold_s == LONG_PAUSE_S
    time.sleep(hold_s)
    for side in SIDES:
        fleet.slow_down(side, 0)
    with fleet.timed("resume"):
        fleet.resume(sides)
        clients.ask("after the pause").result()


def reinforcement_learning(fleet, clients):
    """Rollouts, new weights on all servers, and rollouts again."""
    wait([clients.ask(f"before {number}", tokens=16) for number in range(8)])
    fleet.train(fleet.models.trained)
    with fleet.timed("next rollouts"):
        wait([clients.ask(f"after {number}", tokens=16) for number in range(8)])


def replica(fleet, clients):
    """Another decode, from the latest checkpoint, is added and removed."""
    added = fleet.add("decode")
    wait([clients.ask(f"with two {number}") for number in range(8)])
    fleet.remove(added)


def lora(fleet, clients):
    """An adapter is loaded, used with the same prompts as the base model, and unloaded."""
    with fleet.timed("load"):
        fleet.load_adapter()
    with clients.away():  # on a CPU, vLLM applies an adapter to all requests of a batch
        for adapter in (True, False):
            wait(
                [
                    clients.ask(f"{number}, adapter {adapter}", seed=number, adapter=adapter)
                    for number in range(4)
                ]
            )
    with fleet.timed("unload"):
        fleet.unload_adapter()


def rejections(fleet, clients):
    """Invalid requests, one that only one side rejects, and clients that hang up."""
    for why, (length, tokens) in fleet.REJECTED.items():
        with fleet.timed(f"rejection {why}"):
            clients.ask(
                f"too long, rejected {why}", length=length, tokens=tokens, limit_s=fleet.PATIENCE_S
            ).result()
    clients.ask("invalid sampling", top_p=7, limit_s=10).result()
    clients.ask("unknown adapter", adapter=True, limit_s=10).result()
    wait(
        [
            clients.ask(f"hangs up {number}", length=600, tokens=40, limit_s=0.05 * 2**number)
            for number in range(4)
        ]
    )
    # SGLang itself notices a hang-up only after 4 s. The steady requests may wait as long, so their
    # wait counts too.
    with fleet.timed("pages come back after hang-ups"), clients.away(), suppress(TimeoutError):
        # reaching the limit shows in the time
        until(lambda: not fleet.held(), limit_s=PAGES_LIMIT_S)


def of(fleet_class):
    """The episodes for an engine, in order.

    The long pause comes last: SGLang's own /health fails during it, and its router then avoids the
    servers for minutes.
    """
    return {
        "upgrade": upgrade,
        "burst": burst,
        "idle": idle,
        **{f"pause, {kind}": partial(pause, kind=kind) for kind in fleet_class.PAUSES},
        **{
            f"pause of {side}": partial(pause, kind="keep", sides=[side], hold_s=12)
            for side in SIDES
        },
        "RL cycle": reinforcement_learning,
        "replica": replica,
        "LoRA": lora,
        "rejections": rejections,
        "long pause": partial(pause, kind="keep", hold_s=LONG_PAUSE_S),
    }
