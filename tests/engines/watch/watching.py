"""Traffic for a watched pair of servers, and `kvpoll validate` on its recordings."""

import asyncio
import json
import os
import random
import signal
import time
from collections import Counter

from engines.support import renamed_internals
from support import processes
from support.waiting import until

from kvpoll.engines.watch.recorder import used_names
from kvpoll.engines.watch.recorder.recorder import FLUSH_S, EngineChanged
from kvpoll.harness.servers.server import prompt

CLIENTS = 4


def validated(folder):
    """Return the JSON report, once each rank has written what has happened until now."""
    sizes = {path: path.stat().st_size for path in folder.glob("*.jsonl")}
    deadline_s = time.monotonic() + 10 * FLUSH_S
    time.sleep(2 * FLUSH_S)
    while time.monotonic() < deadline_s:
        if all(path.stat().st_size > size for path, size in sizes.items()):
            break
        time.sleep(FLUSH_S)
    done = processes.run(processes.kvpoll("validate", str(folder), "--json"), status=None)
    assert done.stdout, done.stderr
    return json.loads(done.stdout)


def restart(pair, side, may_start=lambda: True):
    validated(pair.recordings)
    former = getattr(pair, side)
    os.kill(former.pid, signal.SIGTERM)
    until(former.has_ended, limit_s=120)
    former.close()
    until(may_start, limit_s=120)
    setattr(pair, side, pair.start(side))
    pair.wait_ready()


def restart_in_turn(pair, ask, lengths, may_start=lambda: True):
    """Replace prefill and then decode, with traffic before and after each. Return the answers."""
    answered = traffic(ask, lengths, 8)["answered"]
    for count, side in enumerate(("prefill", "decode"), 9):
        restart(pair, side, may_start)
        answered += traffic(ask, lengths, count)["answered"]
    return answered


def unnoticed_changes(table, version):
    """Return the changes of a signature that leave the watcher on. Raises if it is off as it is."""
    backends = table.uses.keys()
    names = used_names.require(table, version, *backends)

    def report():
        try:
            used_names.require(table, version, *backends)
        except EngineChanged as error:
            return str(error)
        return ""

    return renamed_internals.unnoticed_signatures(table, names, report)


def loads_the_watcher(code, folder):
    """Return whether code that starts an engine's plugin imports any hook of the watcher."""
    script = f"{code}\nimport sys\nprint('kvpoll.engines.watch.recorder.recorder' in sys.modules)"
    done = processes.run(processes.python("-c", script), variables={"KVPOLL_WATCH": folder})
    return done.stdout.splitlines()[-1] == "True"


def kinds(report):
    return [finding["kind"] for finding in report["findings"]]


def failures(report):
    """Return how many requests have failed or were never read, by cause."""
    counts = Counter()
    for group in report["failures"]:
        if group["outcome"] != "abandoned":
            counts[group["cause"]] += group["count"]
    return counts


def traffic(ask, lengths, count, leaving=0.0):
    """Send prompts from several clients, half of them with a shared prefix. Return the outcomes.

    * ask: returns the awaitable answer to a prompt.
    * leaving: the share of the clients that disconnect at a random time.
    """
    draw = random.Random(count)
    numbers = iter(range(count))
    outcomes = Counter()

    async def client():
        took_s = 0.2
        for number in numbers:
            prefix = prompt(64, draw.randrange(3)) if draw.random() < 0.5 else []
            answer = asyncio.create_task(ask(prompt(draw.choice(lengths), number, prefix)))
            began_s = time.monotonic()
            patience_s = draw.random() * took_s if draw.random() < leaving else None
            await asyncio.wait([answer], timeout=patience_s)
            if answer.cancel():
                outcomes["left"] += 1
            else:
                answer.result()
                outcomes["answered"] += 1
                took_s = time.monotonic() - began_s

    async def clients():
        await asyncio.gather(*(client() for _ in range(CLIENTS)))

    asyncio.run(clients())
    return outcomes
