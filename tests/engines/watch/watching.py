"""Traffic for a watched pair of servers, and `kvpoll validate` on its recordings."""

import asyncio
import contextlib
import itertools
import json
import os
import random
import signal
import time
from collections import Counter
from datetime import datetime

from engines.support import renamed_internals
from support import processes
from support.waiting import until

from kvpoll.engines.watch.checks.ranks import STALL_S
from kvpoll.engines.watch.recorder import used_names
from kvpoll.engines.watch.recorder.recorder import FLUSH_S, EngineChanged
from kvpoll.harness.servers.server import Refused, prompt

CLIENTS = 4


def validated(folder, since=None):
    """Return the JSON report, once each rank has written what has happened until now."""
    sizes = {path: path.stat().st_size for path in folder.glob("*.jsonl")}
    deadline_s = time.monotonic() + 10 * FLUSH_S
    time.sleep(2 * FLUSH_S)
    while time.monotonic() < deadline_s:
        if all(path.stat().st_size > size for path, size in sizes.items()):
            break
        time.sleep(FLUSH_S)
    flags = ["--since", since.isoformat()] if since else []
    done = processes.run(processes.kvpoll("validate", str(folder), "--json", *flags), status=None)
    assert done.stdout, done.stderr
    return json.loads(done.stdout)


@contextlib.contextmanager
def followed(folder):
    """Follow the recordings during the block. That must count what a later check counts."""
    command = processes.kvpoll("validate", str(folder), "--follow", "--json")
    with processes.Process(command) as following:
        yield
        report = validated(folder)
        following.send_signal(signal.SIGINT)
        live = json.loads(following.finish(status=None).stdout.splitlines()[-1])

    def summary(report):
        groups = sorted((it["outcome"], it["cause"], it["count"]) for it in report["failures"])
        return report["requests"], groups, [it["cause"] for it in report["outages"]]

    assert summary(live) == summary(report)


@contextlib.contextmanager
def switched_on(path):
    path.touch()
    try:
        yield
    finally:
        path.unlink()


def under(pair, fault, patience_s):
    """Let three clients with a timeout ask for as long as a stall takes. Report on that time.

    fault: a context manager. The pair serves a request before it and after it.
    """
    numbers = itertools.count()
    since = datetime.now()

    def ask():
        return pair.answer(prompt(40, f"{since}{next(numbers)}"), 2)

    async def client(delay_s):
        await asyncio.sleep(delay_s)
        end_s = time.monotonic() + STALL_S + 4
        while time.monotonic() < end_s:
            with contextlib.suppress(TimeoutError, Refused):
                await asyncio.wait_for(ask(), patience_s)
            await asyncio.sleep(0.2)

    async def clients():
        await asyncio.gather(*map(client, (0, 0.7, 1.4)))

    asyncio.run(ask())
    with fault:
        asyncio.run(clients())
    asyncio.run(ask())
    report = validated(pair.recordings, since)
    print(report["requests"], report["outages"], report["transfers"], report["slow"], sep="\n")
    return report


def ended_outages(report):
    """Return the cause of each outage. The pair has served since."""
    assert all(outage["recovered"] for outage in report["outages"])
    return [outage["cause"] for outage in report["outages"]]


@contextlib.contextmanager
def slowed(server, step_s):
    server.slow_down(step_s)
    try:
        yield
    finally:
        server.slow_down(0)


@contextlib.contextmanager
def suspended(pair, side, during):
    """Suspend all processes of a server. during: gets the report from before it resumes."""
    since = datetime.now()
    getattr(pair, side).signal(signal.SIGSTOP)
    try:
        yield
        during.update(validated(pair.recordings, since))
        print(during["verdict"], during["requests"], during["outages"], during["missing"])
    finally:
        getattr(pair, side).signal(signal.SIGCONT)
        time.sleep(2 * FLUSH_S)


def after_shutdown(pair, side):
    """Return the report on a pair that has served, and of which a server was shut down long ago."""
    since = datetime.now()
    asyncio.run(pair.answer(prompt(40, since.isoformat()), 2))
    os.kill(getattr(pair, side).pid, signal.SIGTERM)
    until(getattr(pair, side).has_ended, limit_s=120)
    time.sleep(STALL_S)
    return validated(pair.recordings, since)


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
